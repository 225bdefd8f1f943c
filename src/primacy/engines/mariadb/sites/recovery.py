"""Repairs a crashed site's log and data for the transactions that its links were applying.

When MariaDB's crash recovery finishes an interrupted schema change, it logs the statement as a new
local transaction, even if it came from another site (`recovery/log_correction.py`). The other sites
would then receive it as a second change, so the log is corrected first.

The server does not sync the files of a channel, so they are removed before each start, and each
link creates its channel again. The relay logs are set aside until the start has ended, because they
show which of the statements that recovery logs belong to another site. All functions block.

A site never truncates its binary log after a crash, because a link may have read the transactions.
A local change that the log may lack is logged, or else stops the links (`settle_doubts`).

A *site* is one of several linked clusters that all accept writes. A *link* applies another site's
changes through a replication *channel*. Each site writes in its own GTID domain, and `DOMAIN` is
that of primacy's own rows, which links leave out. `PARTIAL` is the text with which recovery marks a
statement that it could complete only in part. A `Correction` replaces the end of the binary log
from a given place.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import pymysql

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.engines.mariadb.binlog.spans import BinlogFile
from primacy.engines.mariadb.binlog.statements import LoggedStatement
from primacy.engines.mariadb.binlog.transactions import Transaction, transactions
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.gtid import DOMAIN
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.recovery.log_correction import (
    PARTIAL,
    Correction,
    ending_from_recovery,
)
from primacy.engines.mariadb.recovery.salvage import forget_channels
from primacy.engines.mariadb.recovery.unfinished_table import creation_in
from primacy.engines.mariadb.recovery.unlogged_changes import Doubt
from primacy.engines.mariadb.sites import catalog, conflicts
from primacy.engines.mariadb.sites.channels import PREFIX, log_next_as
from primacy.engines.programs import Owner
from primacy.runtime.files import sync_directory
from primacy.sqlwire.table_names import TableName, leading_name

_RELAY, _FORMER = f"relay-{PREFIX}", f"former-{PREFIX}"
_DROP = re.compile(r"\s*(DROP\s+(?:TABLE|VIEW|SEQUENCE))\s+(?!IF\s)", re.IGNORECASE)


def set_channels_aside(data: Path, owner: Owner) -> None:
    """Remove the channels of a stopped server, and rename their relay logs to `former-...`."""
    forget_channels(data, PREFIX, owner)
    for path in data.glob(f"{_RELAY}*"):
        path.rename(path.with_name(path.name.replace(_RELAY, _FORMER, 1)))
    for path in data.glob(f"*-{PREFIX}*.info"):
        path.unlink()
    sync_directory(data)


def remove_former_logs(data: Path) -> None:
    if paths := list(data.glob(f"{_FORMER}*")):
        for path in paths:
            path.unlink()
        sync_directory(data)


def find_site_correction(data: Path) -> Correction | None:
    """Return the correction for what recovery has logged for other sites, or None if none is.

    The entries for local clients are kept and renumbered. Another site's statement that recovery
    has completed is logged under its own GTID instead, and a partial one is removed.
    """
    if not any(data.glob(f"{_FORMER}*")) or not (entries := ending_from_recovery(data)):
        return None
    with entries[0].place.path.open("rb") as file:
        before = BinlogFile(file).previous
    received = list(_next_ones(data, _FORMER, lambda it: events.listed_sequence(before, it) or 0))
    local, completed = [], {}
    for entry in entries:
        cause = next((each for each in received if _explains(each, entry)), None)
        if cause is None:
            local.append(entry)
        elif entry.statement is not None and PARTIAL not in entry.statement.text:
            completed[cause.gtid] = cause
    if len(local) == len(entries):
        return None
    numbered = zip(local, count(entries[0].gtid.sequence))
    kept = [replace(each, gtid=each.gtid._replace(sequence=number)) for each, number in numbered]
    return Correction(entries[0].place, (*kept, *completed.values()))


def interrupted_transactions(sql: Connection, data: Path) -> list[Transaction]:
    """Return what each link was to apply next when the server stopped."""
    positions = catalog.positions(sql)
    return list(_next_ones(data, _FORMER, lambda domain: positions.get(domain, 0)))


def complete_drop(sql: Connection, transaction: Transaction) -> None:
    """Finish an interrupted `DROP` of several tables, and log it under its original GTID.

    A link would stop at a `DROP` whose first table is already gone.
    """
    if (statement := transaction.statement) is None or not transaction.is_standalone:
        return
    text = statement.text.decode(errors="replace")
    if (found := _DROP.match(text)) is None:
        return
    first = leading_name(statement.head()[2:]).within(statement.schema)
    with suppress(pymysql.OperationalError, pymysql.ProgrammingError):  # The link reports it.
        if unless_missing(lambda: rows(sql, f"SELECT 1 FROM {first.quoted} LIMIT 0")) is None:
            if statement.schema:
                sql.select_db(statement.schema)
            rows(sql, "SET SESSION foreign_key_checks = 0")
            log_next_as(sql, transaction.gtid)
            rows(sql, f"{found[1]} IF EXISTS {text[found.end() :]}")


def settle_doubts(data: Path, doubts: list[Doubt], sql: Connection) -> list[Doubt]:
    """Log each `TRUNCATE` that is certain, and return the other doubts, which stop the links.

    Nothing has written since the crash, so the table is still empty. A mere suspicion is not
    logged, because it would remove the rows that other sites have written meanwhile.
    """
    if (own := catalog.local_origin(sql)) is None:
        return doubts
    # A link will empty or create these tables again, and log that.
    repeated = set[TableName]()
    for each in interrupted_transactions(sql, data):
        if each.statement:
            repeated.update(each.statement.removed_tables())
        if creation := creation_in(each):
            repeated.add(creation.table)
    remaining = []
    for doubt in doubts:
        table = doubt.table
        if table and (table in repeated or table.schema == catalog.DATABASE):
            continue
        if table and doubt.is_truncated:
            rows(
                sql, "SET sql_log_bin = 1, foreign_key_checks = 0, gtid_domain_id = %s", own.domain
            )
            with suppress(pymysql.OperationalError):  # A versioned table cannot be truncated.
                rows(sql, f"TRUNCATE {table.quoted}")
                continue
        rows(sql, "SET sql_log_bin = 0")
        source = own.domain, catalog.positions(sql).get(own.domain, 0)
        problem = f"site {own.name}: {doubt.finding}"
        conflicts.record_table(sql, conflicts.TableConflict(str(table or ""), *source, problem))
        remaining.append(doubt)
    return remaining


def drop_unfinished_table(sql: Connection, site: str) -> bool:
    """Remove the empty table of a `CREATE TABLE ... SELECT` that a stopped channel had begun.

    Returns whether it has dropped one.
    """
    creation = creation_in(_next_of_channel(sql, site))
    return creation is not None and _drop_if_empty(sql, creation.table)


def is_replacing(sql: Connection, site: str) -> bool:
    """Whether a channel waits for the rest of a `CREATE OR REPLACE TABLE ... SELECT`."""
    creation = creation_in(transaction := _next_of_channel(sql, site))
    return bool(creation and creation.replaces and transaction and not transaction.is_complete)


def _next_of_channel(sql: Connection, site: str) -> Transaction | None:
    data, positions = Path(str(value(sql, "SELECT @@datadir"))), catalog.positions(sql)
    return next(_next_ones(data, f"{_RELAY}{site.lower()}.", lambda it: positions.get(it, 0)), None)


def _drop_if_empty(sql: Connection, table: TableName) -> bool:
    rows(sql, f"LOCK TABLES {table.quoted} WRITE")
    try:
        if is_empty := not rows(sql, f"SELECT 1 FROM {table.quoted} LIMIT 1"):
            rows(sql, f"DROP TABLE {table.quoted}")
    finally:
        rows(sql, "UNLOCK TABLES")
    return is_empty


def _next_ones(data: Path, prefix: str, last_logged: Callable[[int], int]) -> Iterator[Transaction]:
    """Yield the first transaction of each channel that the binary log lacks.

    `prefix` selects the relay logs, and `last_logged` gives the last sequence of a GTID domain.
    """
    for stem in sorted({path.stem for path in data.glob(f"{prefix}*")}):
        for each in transactions(relay_logs(data, stem)):
            if each.gtid.domain != DOMAIN and each.gtid.sequence > last_logged(each.gtid.domain):
                yield each
                break


def _explains(received: Transaction, entry: Transaction) -> bool:
    """Whether recovery has logged `entry` because the crash interrupted `received`.

    A completed statement has the same text. A partial one names only objects of the original.
    """
    if received.statement is None or entry.statement is None:
        return False
    if PARTIAL not in entry.statement.text:
        return received.is_standalone and entry.statement.text == received.statement.text
    logged_names, received_names = _names(entry.statement), _names(received.statement)
    return None in received_names or all(
        name and (name in received_names or (name[0], "") in received_names)
        for name in logged_names
    )


def _names(statement: LoggedStatement) -> set[tuple[str, str] | None]:
    """None stands for names that cannot be read, and an empty name for a whole database."""
    return {it.named and (it.named.schema, it.named.name) for it in statement.schema_changes()}
