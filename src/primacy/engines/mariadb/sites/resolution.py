"""Resolves conflicts so that all sites end with the same rows.

A site first catches up: it applies everything that its peers have, overwriting rows where it must,
while `detection.py` records what was overwritten. It then commits a repair, a transaction that
deletes each conflicting row and inserts the winning version. The repair replicates like any other
transaction, and a stopped site catches up when it sees that a peer has one.
Call these functions while holding `channels.exclusive`.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

import pymysql
from pymysql.constants import ER

from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.errors import DEADLOCK, LOCK_WAIT_TIMEOUT, code_of
from primacy.engines.mariadb.gtid import Gtid
from primacy.engines.mariadb.sites import catalog, channels, conflicts, detection
from primacy.engines.mariadb.sites.conflicts import RowConflict
from primacy.engines.mariadb.sites.identity import position_text
from primacy.engines.mariadb.sites.log_stream import Server, Transaction
from primacy.engines.mariadb.sites.row_events import DELETE, WRITE, Image, RowWriter, Table
from primacy.engines.mariadb.sites.versions import Versions, row_versions
from primacy.errors import Conflict, Unavailable

FOREIGN_KEY_ERRORS = (ER.ROW_IS_REFERENCED_2, ER.NO_REFERENCED_ROW_2)
ROW_ERRORS = (ER.DUP_ENTRY, ER.KEY_NOT_FOUND, *FOREIGN_KEY_ERRORS)


class Peer(NamedTuple):
    name: str
    server: Server
    start: Callable[[], None]
    """Creates the channel that reads from it."""


def resolve(own: Server, peers: Sequence[Peer], keep: str) -> str:
    """Settle this site's conflicts in favour of the site `keep`, and say what was done."""
    stopped = [each for each in channels.channels(own.sql).values() if each["Last_SQL_Errno"]]
    failed = [channels.failed_transaction(own.sql, each) for each in stopped]
    obstacles = [catch_up(own, peer) for peer in peers]
    if conflicts.describe_open(own.sql):
        channels.remove_all(own.sql)
        return f"conflicting rows that now have the version of site {keep}: {_repair(own, keep)}"
    for gtid in filter(None, failed):  # Skip only what the operator has been shown.
        if gtid in obstacles and not channels.is_applied(own.sql, gtid):
            return _skip(own.sql, gtid, keep)
    for gtid in filter(None, failed + obstacles):
        if not channels.is_applied(own.sql, gtid):
            hint = "See `primacy link status`, and try again."
            raise Unavailable(f"transaction {gtid} has not been applied", hint=hint)
    return "this site has no conflict to resolve"


def _skip(sql: Connection, gtid: Gtid, keep: str) -> str:
    """Leave out a transaction that cannot be resolved row by row."""
    what = f"transaction {gtid} of site {catalog.origin_name(sql, gtid.domain)}"
    if (own := catalog.local_origin(sql)) is None or own.name != keep:
        hint = "Remove the obstacle with sql_log_bin = 0, or name this site to skip it."
        raise Conflict(f"{what} cannot be applied here", hint=hint)
    channels.fill_log(sql, gtid)
    channels.mark_applied(sql, gtid)
    return f"skipped {what}; compare the sites with `primacy link verify`"


def has_new_repair(own: Connection, peer: Connection) -> bool:
    ours = conflicts.repair_counts(own)
    return any(n > ours.get(domain, 0) for domain, n in conflicts.repair_counts(peer).items())


def _can_overwrite(own: Server, peer: Peer, gtid: Gtid, error_code: object) -> bool:
    """Whether a transaction failed because of rows that a repair can replace."""
    if error_code not in ROW_ERRORS:
        return False
    with _transaction(peer.server, gtid) as sent, row_versions(own) as versions:
        changed = {each.table for each in sent.events() if each.kind != WRITE}
        have_keys = all(versions.shape(it) or it.database == catalog.DATABASE for it in changed)
        return have_keys and sent.has_whole_rows and any(versions.steps(sent))


def catch_up(own: Server, peer: Peer) -> Gtid | None:
    """Apply what the peer has now, or return the transaction that cannot be applied."""
    sql, goal, obstacle = own.sql, catalog.positions(peer.server.sql), None
    goal.pop(integer(sql, "SELECT @@global.gtid_domain_id"), None)
    channels.remove_all(sql)
    peer.start()
    while integer(sql, "SELECT MASTER_GTID_WAIT(%s, 0.05)", position_text(goal)):
        channel = channels.channels(sql).get(peer.name)
        if channel is None or channel["Last_IO_Errno"]:
            break
        if channel["Slave_SQL_Running"] == "No":
            gtid, code = channels.failed_transaction(sql, channel), channel["Last_SQL_Errno"]
            if gtid is None or code in (0, DEADLOCK, LOCK_WAIT_TIMEOUT):
                break
            if not _can_overwrite(own, peer, gtid, code):
                obstacle = gtid
                break
            channels.remove_all(sql)
            _overwrite(own, peer.server, gtid)
            if code in FOREIGN_KEY_ERRORS:
                _record_all_rows(own, gtid)
            peer.start()
    rows(sql, "STOP ALL SLAVES")
    while not detection.check(own, peer.server, peer.name):
        pass
    return obstacle


@contextmanager
def _transaction(server: Server, gtid: Gtid) -> Iterator[Transaction]:
    log = server.log_of(gtid.domain, gtid.sequence - 1)
    yield next(log)


@contextmanager
def _ignoring_conflicts(sql: Connection) -> Iterator[None]:
    """Let inserts replace rows, and deletes miss them. No channel may be running."""
    rows(sql, "SET GLOBAL slave_exec_mode = IDEMPOTENT")
    try:
        yield
    finally:
        rows(sql, "SET GLOBAL slave_exec_mode = STRICT")


def _overwrite(own: Server, peer: Server, gtid: Gtid) -> None:
    """Apply a transaction under its GTID, so that the log has every row that it replaces.

    The applier's own IDEMPOTENT mode would drop some changes, and cascade when it replaces a row.
    """
    with (
        _transaction(peer, gtid) as sent,
        own.connect() as session,
        row_versions(own) as versions,
        _ignoring_conflicts(own.sql),
    ):
        channels.log_next_as(session, gtid)
        writer = own.writer(session)
        session.begin()
        for event in sent.events():
            has_key = versions.shape(event.table) is not None
            if event.kind != WRITE or not has_key:
                writer.apply(event)  # This cascades as it did at its origin.
            if has_key:
                old, new = zip(*event.changes(), strict=True)
                writer.write(event.table, DELETE, old + new)
                writer.write(event.table, WRITE, new)
        session.commit()
        channels.mark_applied(own.sql, gtid)


def _record_all_rows(own: Server, gtid: Gtid) -> None:
    """The logs do not show which row broke a foreign key, so all of them win or lose together."""
    with _transaction(own, gtid) as logged, row_versions(own) as versions:
        for row_id, change in versions.changes(logged).items():
            conflict = RowConflict(row_id, gtid.domain, gtid.sequence, logged.place, change)
            conflicts.record(own.sql, versions, conflict)


@dataclass(slots=True)
class _Row:
    """The competing versions of one row."""

    first: RowConflict
    latest: dict[int, tuple[int, Image | None]] = field(default_factory=dict)
    """The sequence and result of each domain's last write since the first conflict."""

    @property
    def table(self) -> Table:
        return self.first.change.table

    def note(self, domain: int, sequence: int, image: Image | None) -> None:
        if sequence >= self.latest.get(domain, (0, None))[0]:
            self.latest[domain] = sequence, image

    def winner(self, domains: set[int]) -> Image | None:
        """If these domains have not written since, their version is the one first overwritten."""
        written = [image for domain, (_, image) in self.latest.items() if domain in domains]
        return written[-1] if written else self.first.change.before

    def losers(self, winner: Image | None) -> list[Image | None]:
        images = [self.first.change.before, *(image for _, image in self.latest.values())]
        return [each for each in dict.fromkeys(images) if each != winner]


def _repair(own: Server, keep: str) -> int:
    """Give each conflicting row the version of the site `keep`. Return the number of rows."""
    domains = {each.domain for each in catalog.origins(own.sql) if each.name == keep}
    with own.connect() as session, row_versions(own) as versions:
        disputed = _disputed_rows(own.sql, versions)
        existing = [row for row in disputed.values() if versions.shape(row.table)]
        rows(session, "SET sql_log_bin = 1")
        writer = own.writer(session)
        session.begin()
        with _ignoring_conflicts(own.sql):  # Deleting first locks the rows against local writes.
            for row in existing:
                writer.write(row.table, DELETE, [row.first.change.sample])
        position = json.dumps(catalog.positions(own.sql))
        _note_later_writes(own, versions, disputed)
        for row in existing:
            if row.winner(domains) is None:
                _log_delete(session, writer, row)
        for row in existing:
            writer.write(row.table, WRITE, [row.winner(domains)])
        for row in disputed.values():
            winner = row.winner(domains)
            losing = [versions.readable(row.table, each) for each in row.losers(winner)]
            shown = {"winning": versions.readable(row.table, winner), "losing": losing}
            conflicts.record_resolved(session, row.first, position, keep, shown)
        conflicts.record_repair(session, position)
        session.commit()
    conflicts.close_resolved(own.sql)
    return len(disputed)


def _disputed_rows(sql: Connection, versions: Versions) -> dict[str, _Row]:
    found: dict[str, _Row] = {}
    conflicts.close_resolved(sql)
    for each in sorted(conflicts.open_conflicts(sql), key=lambda it: (it.place, it.sequence)):
        table, _, received, _ = each.change
        if (shape := versions.shape(table)) and shape.width != table.width:
            raise Conflict(
                f"the columns of {table.label} have changed since its conflict",
                hint="Correct its rows by hand, as the guide to MariaDB sites describes.",
            )
        found.setdefault(each.row_id, _Row(each)).note(each.domain, each.sequence, received)
    return found


def _note_later_writes(own: Server, versions: Versions, disputed: Mapping[str, _Row]) -> None:
    if not disputed:
        return
    for transaction in own.log_from(min(row.first.place for row in disputed.values())):
        for row_id, step in versions.steps(transaction):
            if (row := disputed.get(row_id)) and transaction.place >= row.first.place:
                row.note(transaction.gtid.domain, transaction.gtid.sequence, step.after)


def _log_delete(session: Connection, writer: RowWriter, row: _Row) -> None:
    """Another site may still have the row, but a delete is logged only if it finds one here."""
    try:
        writer.write(row.table, WRITE, [row.first.change.sample])
    except pymysql.MySQLError as error:
        # If another row has taken one of its unique values, no site can keep it unnoticed.
        if code_of(error) != ER.DUP_ENTRY or not integer(session, "SELECT @@in_transaction"):
            raise
    else:
        writer.write(row.table, DELETE, [row.first.change.sample])
