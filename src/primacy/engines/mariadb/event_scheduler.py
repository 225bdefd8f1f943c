"""Runs scheduled events (`CREATE EVENT`) on the primary and nowhere else.

The server knows nothing about failovers: a former primary would keep running events despite
`read_only`, and a new one would run none. So the agent stops the scheduler before it disables
writes. Before it enables writes, it restores each event's state through the log, which disables the
event on the other nodes.
"""

import math
from contextlib import suppress
from functools import partial
from typing import cast

import pymysql

from primacy.clock import SystemClock
from primacy.engines.mariadb.connection import (
    Connection,
    Query,
    Row,
    integer,
    is_mariadb,
    rows,
    value,
)
from primacy.engines.mariadb.event_states import ScheduledEvent, previous_states, read_events
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import read_identity
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.sqlwire.quoting import backquoted

LOADED_AFTER_S = 5.0
"""How long `mysql.proc` must be unchanged before it is converted to Aria.

A dump's rows are applied by then. Until they are, a parallel applier may have to roll them back.
"""

_CONTEXTS = (
    "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, CHARACTER_SET_CLIENT AS client,"
    " COLLATION_CONNECTION AS connection, DATABASE_COLLATION AS own,"
    " DEFAULT_COLLATION_NAME AS inherited FROM information_schema.EVENTS"
    " JOIN information_schema.SCHEMATA ON BINARY SCHEMA_NAME = BINARY EVENT_SCHEMA"
)
"""Each event's character set and collations. `own` is the database's collation as stored with the
event, and `inherited` is the one that the database has at present."""
_RESTORE = (
    "UPDATE mysql.event SET character_set_client = %s, db_collation = %s"
    " WHERE db = %s AND name = %s"
)
_OTHER_DEFAULT = (
    "SELECT 1 FROM information_schema.SCHEMATA"
    " WHERE SCHEMA_NAME = %s AND DEFAULT_COLLATION_NAME <> %s"
)
_NOTE = "mysql.primacy_collations"
"""Has a database's default collation while `_lend_collation` has replaced it."""


class Scheduler:
    """Controls the event scheduler of the local server."""

    def __init__(self, settings: MariaDbSettings, notices: Notices) -> None:
        self._settings = settings
        self._notices = notices

    async def start(self) -> None:
        """Give each event the state it had on the previous primary, and start the scheduler if the
        configuration asks for it."""
        await self.repair()
        with suppress(Conflict):  # A damaged table of events must not keep writes disabled.
            await self._restore_states()
        if self._settings.dialect.engine == "mysql":
            await self._run(_restore_collations)
        if self._settings.runs_events:
            await self.go_on()

    async def _restore_states(self) -> None:
        """Enable or disable each replicated event, as it was on the previous primary."""
        current, record = await self._run(read_events)
        # A replicated event is SLAVESIDE_DISABLED, or on MySQL REPLICA_SIDE_DISABLED. `record` has
        # the states that the previous primary stored.
        events = [each for each in current.events if each.status.endswith("SIDE_DISABLED")]
        # Only a linked site has an identity. Its replicated events run at the site that made them.
        if not events or read_identity(self._settings.layout.data):
            return
        states = await previous_states(self._settings, events, record)
        # `default` says whether to enable an event whose state is unknown. A primary of version 0.1
        # keeps no record, and that version enabled every event. Without an earlier primary, the
        # data is that of an outside replica, on which no event ran.
        default = record is None and await self._run(_has_earlier_epoch)
        if unknown_names := [".".join(each.key) for each in events if each.key not in states]:
            self._notices.add_event(
                "event-state-unknown",
                f"these events were {'enabled' if default else 'disabled'} because their state on"
                f" the previous primary is unknown: {', '.join(unknown_names)}",
                remedy="Check them, and use ALTER EVENT to enable or disable each.",
            )
        target_states = {each: states.get(each.key, default) for each in events}
        await self._run(lambda connection: set_states(connection, target_states))

    async def repair(self) -> None:
        """Convert two tables back to Aria if loading a full dump recreated them in InnoDB.

        Otherwise the server, even a replica, crashes with signal 11 when it updates `mysql.event`,
        and a dump in one transaction cannot read `mysql.proc`.
        """
        for table, unchanged_for_s in (("event", -math.inf), ("proc", LOADED_AFTER_S)):
            path = self._settings.layout.data / "mysql" / f"{table}.ibd"
            # A dump can lock the table or replace the accounts. The next call tries again.
            with suppress(FileNotFoundError, Unavailable, OutcomeUnknown, Rejected):
                if SystemClock().wall_s() - path.stat().st_mtime >= unchanged_for_s:
                    await self._run(partial(_repair_table, table=table))

    async def stop(self) -> bool:
        """Stop the scheduler and return whether it was on, which an operator may have caused."""

        def query(connection: Connection) -> bool:
            if value(connection, "SELECT @@global.event_scheduler") != "ON":
                return False
            rows(connection, "SET GLOBAL event_scheduler = OFF")
            return True

        return await self._run(query)

    async def go_on(self) -> None:
        """Switch the scheduler on."""
        await self._run(_switch_on)

    async def _run[T](self, query: Query[T]) -> T:
        """Use the maintenance account, because controlling the scheduler needs SUPER."""
        return await run_as_maintenance(self._settings, query)


def _has_earlier_epoch(connection: Connection) -> bool:
    return integer(connection, "SELECT COUNT(*) FROM primacy.epochs") > 1


def _repair_table(connection: Connection, table: str) -> None:
    rows(
        connection,
        "SET SESSION sql_log_bin = 0, enforce_storage_engine = NULL, lock_wait_timeout = 0",
    )
    rows(connection, f"ALTER TABLE mysql.{table} ENGINE = Aria")


def set_states(connection: Connection, enabled: dict[ScheduledEvent, bool]) -> None:
    """Enable or disable the events, and leave their definitions as they are."""
    _restore_collations(connection)
    contexts = {(row["db"], row["name"]): row for row in rows(connection, _CONTEXTS)}
    for each, is_enabled in enabled.items():
        if (context := contexts.get((each.schema, each.name))) is None:
            continue
        try:
            _set_state(connection, each, context, "ENABLE" if is_enabled else "DISABLE")
        except pymysql.MySQLError:
            if not connection.open:
                raise
            # One event that the server rejects must not keep writes disabled.
        if context["own"] != context["inherited"]:
            _restore_collations(connection)


def _lend_collation(connection: Connection, context: Row) -> None:
    """Give a MySQL database the collation of one of its events, unless the server refuses.

    The real default is noted through the log first, so that a successor can put it back too.
    """
    columns = "db VARCHAR(64) COLLATE utf8mb4_bin PRIMARY KEY, name VARCHAR(64)"
    with suppress(pymysql.MySQLError):  # The event must get its state in any case.
        rows(connection, f"CREATE TABLE IF NOT EXISTS {_NOTE} ({columns})")
        rows(connection, f"REPLACE {_NOTE} VALUES (%s, %s)", context["db"], context["inherited"])
        _set_collation(connection, context["db"], context["own"])


def _restore_collations(connection: Connection) -> None:
    noted = unless_missing(lambda: rows(connection, f"SELECT db, name FROM {_NOTE}"))
    for row in noted or ():
        _set_collation(connection, row["db"], row["name"])
    if noted is not None:
        rows(connection, f"DROP TABLE {_NOTE}")


def _set_collation(connection: Connection, database: object, collation: object) -> None:
    if rows(connection, _OTHER_DEFAULT, database, collation):
        rows(connection, "SET SESSION lock_wait_timeout = 1")
        rows(connection, f"ALTER DATABASE {backquoted(database)} COLLATE {backquoted(collation)}")


def _set_state(connection: Connection, event: ScheduledEvent, context: Row, state: str) -> None:
    """Run ALTER EVENT without changing the event's definer or character sets.

    That statement overwrites the event's character set and collations with those of the session and
    the database. It therefore runs under the event's own. On MariaDB, whatever still differs is put
    back directly in `mysql.event`.
    """
    user, _, host = event.definer.rpartition("@")
    # A role has no host.
    is_role = not host
    definer = backquoted(user) if is_role else f"{backquoted(user)}@{backquoted(host)}"
    statement = f"ALTER DEFINER = {definer} EVENT {backquoted(event.name)} {state}"
    if context["own"] != context["inherited"] and not is_mariadb(connection):
        _lend_collation(connection, context)
    connection.select_db(event.schema)
    has_own_charset = _run_in(connection, statement, context["client"], context["connection"])
    if not has_own_charset:
        _run_in(connection, statement, "utf8mb4", context["connection"])
    is_intact = has_own_charset and context["own"] == context["inherited"]
    if not is_intact and is_mariadb(connection):
        rows(connection, "SET SESSION binlog_format = STATEMENT")  # Replicas have another status.
        rows(connection, _RESTORE, context["client"], context["own"], event.schema, event.name)


def _run_in(connection: Connection, statement: str, charset: object, collation: object) -> bool:
    """Run a statement as a client with this character set would.

    Returns False if the character set cannot spell the statement, or the server refuses it.
    """
    converted = f"CONVERT(%s USING {backquoted(charset)})"
    if value(connection, f"SELECT CONVERT({converted} USING utf8mb4)", statement) != statement:
        return False
    encoded = cast(bytes, value(connection, f"SELECT CAST({converted} AS BINARY)", statement))
    rows(connection, "SET character_set_client = %s, collation_connection = %s", charset, collation)
    try:
        connection.query(encoded)
    except pymysql.MySQLError:
        if not connection.open:
            raise
        return False
    finally:
        if connection.open:
            rows(connection, "SET NAMES utf8mb4")
    return True


def _switch_on(connection: Connection) -> None:
    rows(connection, "SET GLOBAL event_scheduler = ON")
