"""Keeps a record of a server's catalog that is known to be in its log, and uses it after a crash.

Statements such as `TRUNCATE` and `GRANT` do not take effect atomically with their log entry, so a
crash can leave one without the other. The `Catalog` summarises what they can change, and
`unlogged_changes.py` judges the result.

1. The primary reads its catalog twice a second, or less often if that takes more than 25 ms. It
   records the catalog with the log's position, unless one of those statements is running.
2. After a crash, `examine` compares the recovered data with that record, before any write.
3. A copy whose data may differ from its log is reported as damaged. Its log is still right, so it
   can serve the other nodes until it is replaced. A cluster with one node has no other copy, so
   its doubts go to `keep_alone`.

A replica's applier can begin a `TRUNCATE` or a `CREATE TABLE ... SELECT` before the relay log is
synced, and a power cut then leaves an empty table that neither log explains. So a replica records
its highest table ID, after syncing its relay log. It is examined only if its host has restarted.

The comparison of copies after a crash cannot replace this check. It needs another running node and
`verify.every_s`, comes after the node may have been promoted, and does not read the rows that a
`TRUNCATE` has removed.

`seals.notes` is the node's durable state. Its `starts` counts the server's starts, and `led_epoch`
is the epoch that it leads, or 0. A *doubt* describes a statement that may have taken effect without
its log entry, or the reverse.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import msgspec
import pymysql

from primacy.clock import Clock
from primacy.engines.damage import NodeDamage
from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.files import RelayLogSyncer, binary_logs, log_number
from primacy.engines.mariadb.binlog.transactions import Transaction, transactions
from primacy.engines.mariadb.connection import Connection, integer, rows, value
from primacy.engines.mariadb.gtid import DOMAIN, parse_list, sequence_of
from primacy.engines.mariadb.inexact_logging import tables_where
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.recovery.position_table import POSITION_TABLE
from primacy.engines.mariadb.recovery.unlogged_changes import (
    Catalog,
    Doubt,
    Kind,
    LogTail,
    doubts,
    kind_of,
    read_tail,
)
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.engines.seals import Seals
from primacy.errors import PrimacyError
from primacy.runtime.files import sync_directory
from primacy.runtime.processes import boot_id
from primacy.runtime.threads import to_its_end
from primacy.sqlwire.lexer import tokens
from primacy.sqlwire.table_names import TableName

NOTE_NAME = "logged-catalog.json"
EVERY_S = 0.5
REST_FACTOR = 20.0
"""With many tables, the pause is this many times as long as the reading."""
SAVE_EVERY_S = 10.0
"""Bounds the part of the log that is read after a crash."""
HEAD_CHARS = 4096
FOLLOWING = -1
"""The `epoch` of a replica's record."""

type KeepAlone = Callable[[list[Doubt]], Awaitable[None]]
"""Deals durably with the doubts of a node that must go on with its data."""

_TABLES = "information_schema.INNODB_SYS_TABLES WHERE NOT LOCATE('#sql', NAME)"
_LAST_TABLE_ID = f"SELECT MAX(TABLE_ID) FROM {_TABLES}"
_NOT_OWN = "WHERE LEFT(User, 8) <> 'primacy_'"
_OBJECTS = {
    "SCHEMA_NAME, DEFAULT_COLLATION_NAME": "information_schema.SCHEMATA",
    "db, name, body": "mysql.event",
    "Host, User, Priv": f"mysql.global_priv {_NOT_OWN}",
}
"""The columns of which a checksum is taken, each with its table."""
_EVENTS = """
SELECT db, name, CRC32(body), definer, execute_at, interval_value, interval_field, starts, ends,
  on_completion, sql_mode, CRC32(comment), UNIX_TIMESTAMP(modified) FROM mysql.event"""
_DATABASES = "SELECT SCHEMA_NAME, DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA"
_GRANTS = (
    f"SELECT * FROM mysql.db {_NOT_OWN}",
    "CHECKSUM TABLE mysql.tables_priv, mysql.columns_priv, mysql.procs_priv, mysql.proxies_priv,"
    " mysql.roles_mapping, mysql.proc",
)
_RUNNING = (
    f"SELECT LEFT(INFO, {HEAD_CHARS}) AS head FROM information_schema.PROCESSLIST"
    " WHERE INFO IS NOT NULL"
)
_FIRST_CLIENT_ERROR = 2000
"""Errors from this number on are taken for failures of the connection, not of the table."""


class Record(msgspec.Struct, frozen=True):
    """A catalog, with the data, the epoch and the place in the log to which it belongs.

    `finding` is the damage that `examine` has found, if any.
    """

    incarnation: str
    epoch: int
    starts: int
    """The run of the server in which the catalog was read."""
    log_number: int
    sequence: int
    """The log ended in this file or a later one, at this sequence, before the catalog was read."""
    catalog: Catalog
    finding: str = ""
    boot: str = ""
    position: str = ""
    """The end of the log in all domains. A site's clients do not write in that of `sequence`."""


class CatalogWatch:
    """Keeps the node's `Record`, which is in one of four states.

    | State      | Recognised by      | What follows                                            |
    | ---------- | ------------------ | ------------------------------------------------------- |
    | Absent     | `_current is None` | `renew` makes a record.                                 |
    | Damaged    | `finding`          | `renew` removes it once the store has the mark.         |
    | Unexamined | `is_unexamined()`  | `examine` makes it current or damaged.                  |
    | Current    | None of the above  | `renew` replaces it, and `note_clean_stop` removes it.  |

    Only an absent or a current record may be renewed. A new catalog would overwrite the finding of
    a damaged one, or the catalog with which an unexamined one has yet to be compared.
    """

    def __init__(
        self,
        settings: MariaDbSettings,
        seals: Seals,
        keep_alone: KeepAlone,
        damage: NodeDamage,
        relay_logs: RelayLogSyncer,
    ) -> None:
        self._relay_logs = relay_logs
        self._settings = settings
        self._seals = seals
        self._keep_alone = keep_alone
        self._damage = damage
        self._has_reported = False
        """Whether this agent has passed the record's finding on."""
        self._path = settings.layout.notes / NOTE_NAME
        self._session = maintenance_session(settings, "catalog", read_s=settings.timing.start_s)
        self._lock = asyncio.Lock()
        self._record: Record | None = None
        with suppress(OSError, msgspec.DecodeError):
            self._record = msgspec.json.decode(self._path.read_bytes(), type=Record)

    @property
    def _current(self) -> Record | None:
        """The record, if it still applies.

        A finding applies to this copy of the data, and a catalog only to the node's present role.
        """
        record, notes = self._record, self._seals.notes
        if record is None or record.incarnation != notes.incarnation:
            return None
        return record if record.finding or record.epoch == (notes.led_epoch or FOLLOWING) else None

    @property
    def finding(self) -> str:
        """The description of the damage, or an empty string if none has been found."""
        return self._current.finding if self._current else ""

    def report_finding(self) -> None:
        """Pass the record's finding on, if there is one."""
        self._damage.report(self.finding)
        self._has_reported = bool(self.finding)

    async def note_clean_stop(self) -> None:
        """Remove the record after a clean shutdown, unless an earlier crash still matters."""
        async with self._lock:
            if self._current is not None and not (self.finding or self.is_unexamined()):
                await self._remove()

    async def examine(self, next_to_apply: Transaction | None) -> None:
        """Judge the data if the server has crashed since the last record. Nothing may write yet."""
        async with self._lock:
            if (record := self._current) is None or not self.is_unexamined():
                return
            # An applier begins nothing after a schema change until it has logged that one.
            is_in_relay_log = next_to_apply is not None and bool(
                next_to_apply.statement and next_to_apply.flags & events.DDL
            )
            found = []
            if record.epoch != FOLLOWING or not (is_in_relay_log or record.boot == boot_id().hex()):
                tail = await asyncio.to_thread(self._read_tail, record)
                judge = partial(_doubts, record=record, tail=tail)
                found = await self._session.run(judge, within_s=self._settings.timing.start_s)
            if found and len(self._settings.peers) > 1:
                await self._save(msgspec.structs.replace(record, finding=found[0].finding))
                self.report_finding()
                return
            if found:
                await self._keep_alone(found)
            # This start of the server now counts as examined.
            starts = self._seals.notes.starts
            await self._save(msgspec.structs.replace(record, starts=starts, boot=boot_id().hex()))

    def is_unexamined(self) -> bool:
        """Whether the server has been started again since the record was made."""
        record = self._current
        return bool(record and not record.finding and record.starts != self._seals.notes.starts)

    def _read_tail(self, record: Record) -> LogTail:
        files = binary_logs(self._settings.layout.data)
        newer = [each for each in files if log_number(each) >= record.log_number]
        after = {each.domain: each.sequence for each in parse_list(record.position)}
        return read_tail(transactions(newer, after=after | {DOMAIN: record.sequence}))

    async def renew(self, *, even_if_equal: bool = False) -> None:
        """Record the catalog, unless a statement is running that could leave the log behind."""
        async with self._lock:
            # The agent clears the finding once the store has the mark. A record that outlived it
            # would undo an operator's dismissal, and no later crash would be examined.
            if self.finding and self._has_reported and not self._damage.finding:
                with suppress(OSError):
                    await self._remove()
            notes = self._seals.notes
            if self.finding or self.is_unexamined():
                return
            with suppress(PrimacyError, OSError):  # An older record only makes a doubt more likely.
                known = self._current
                files = await asyncio.to_thread(binary_logs, self._settings.layout.data)
                within_s = self._settings.timing.health_s
                read = _read_logged if notes.led_epoch else _read_applied
                if (logged := await self._session.run(read, within_s=within_s)) is None:
                    return
                position, catalog = logged
                if even_if_equal or known is None or known.catalog != catalog:
                    if notes.led_epoch:
                        await self._session.run(_sync_sequences, within_s=within_s)
                    else:
                        await to_its_end(self._relay_logs.sync)
                    run = (notes.incarnation, notes.led_epoch or FOLLOWING, notes.starts)
                    number = max(map(log_number, files), default=0)
                    place = number, sequence_of(position)
                    boot = boot_id().hex()
                    await self._save(Record(*run, *place, catalog, boot=boot, position=position))

    async def _save(self, record: Record) -> None:
        await to_its_end(replace_durably, self._path, msgspec.json.encode(record))
        self._record = record

    async def _remove(self) -> None:
        self._record = None
        await to_its_end(self._path.unlink)
        await to_its_end(sync_directory, self._path.parent)

    async def run(self, clock: Clock) -> None:
        save_at_s = clock.now_s()
        while True:
            began_s = clock.now_s()
            if is_due := began_s >= save_at_s:
                save_at_s = began_s + SAVE_EVERY_S
            await self.renew(even_if_equal=is_due)
            rest_s = REST_FACTOR * (clock.now_s() - began_s)
            await clock.sleep(min(max(EVERY_S, rest_s), SAVE_EVERY_S))


def _read_logged(connection: Connection) -> tuple[str, Catalog] | None:
    """Return a position, and a catalog that has all changes up to it and none that is not logged.

    A logged change has taken effect unless its statement is running before the catalog is read. A
    change in the catalog has been logged unless its statement is running afterwards.
    """
    rows(connection, "SET SESSION lock_wait_timeout = 0")
    position = str(value(connection, "SELECT @@gtid_binlog_pos"))
    if _may_be_changing(connection):
        return None
    catalog = _read_catalog(connection)
    return None if _may_be_changing(connection) else (position, catalog)


def _read_applied(connection: Connection) -> tuple[str, Catalog]:
    position = str(value(connection, "SELECT @@gtid_binlog_pos"))
    return position, Catalog(integer(connection, _LAST_TABLE_ID), partitions="", objects="")


def _sync_sequences(connection: Connection) -> None:
    """Make any `ALTER SEQUENCE` durable, since the log before a record is never examined.

    The sequences here are SQL objects. Elsewhere in this module, a sequence is a GTID's number.
    """
    rows(connection, "FLUSH LOCAL ENGINE LOGS")


def _may_be_changing(connection: Connection) -> bool:
    """Whether a statement is running that is not atomic, or too long to be recognised."""
    for row in rows(connection, _RUNNING):
        head = str(row["head"])
        kind = kind_of(tokens(head, "mariadb"))
        if kind is None:
            # No word names a change, as in COMMIT. If the text was cut, such a word may follow.
            if len(head) >= HEAD_CHARS:
                return True
        elif kind is not Kind.ATOMIC:
            return True
    return False


def _read_catalog(connection: Connection) -> Catalog:
    def checksum(*queries: str) -> str:
        results = (unless_missing(partial(rows, connection, each)) or () for each in queries)
        lines = sorted(repr(row) for result in results for row in result)
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()

    def summed(columns: str, source: str) -> str:
        return f"SELECT SUM(CRC32(CONCAT_WS(0x00, {columns}))) FROM {source}"

    return Catalog(
        last_table_id=integer(connection, _LAST_TABLE_ID),
        partitions=checksum(summed("NAME, TABLE_ID", f"{_TABLES} AND LOCATE('#P#', NAME)")),
        objects=checksum(*(summed(*each) for each in _OBJECTS.items()), *_GRANTS),
        events=checksum(_EVENTS),
        databases={
            str(row["SCHEMA_NAME"]): str(row["DEFAULT_COLLATION_NAME"])
            for row in rows(connection, _DATABASES)
        },
        default_collation=str(value(connection, "SELECT @@global.collation_server")),
    )


def _doubts(connection: Connection, record: Record, tail: LogTail) -> list[Doubt]:
    """Return the doubts about the recovered data.

    `TRUNCATE` gives a table a new InnoDB ID. An empty table with a higher ID than any recorded
    may therefore have been truncated, and `doubts` checks whether the log explains it.
    """
    rows(connection, "SET SESSION lock_wait_timeout = DEFAULT")
    new = tables_where(connection, f"TABLE_ID > {record.catalog.last_table_id}")
    # Setting the position truncates its table.
    empty = (each for each in new if each != POSITION_TABLE and _is_empty(connection, each))
    if record.epoch == FOLLOWING:
        unexplained = (each for each in empty if each not in tail.empty_tables)
        return [Doubt.about(f"a TRUNCATE or CREATE TABLE of {each}") for each in unexplained]
    return list(doubts(record.catalog, _read_catalog(connection), tail, empty))


def _is_empty(connection: Connection, table: TableName) -> bool:
    """Whether a table has no rows. False for one that cannot be read, such as InnoDB's own."""
    try:
        with held_table(connection, table.quoted) as is_table:
            return is_table and not rows(connection, f"SELECT 1 FROM {table.quoted} LIMIT 1")
    except pymysql.MySQLError as error:
        if error.args[0] >= _FIRST_CLIENT_ERROR:
            raise
        return False
