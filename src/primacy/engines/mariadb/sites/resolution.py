"""Resolves conflicts so that all sites end with the same rows.

A site first catches up: it applies everything that its peers have, overwriting rows where it must,
while `detection.py` records what was overwritten. It then commits a repair (`repair.py`), which
replicates like any other transaction. A stopped site catches up when it sees that a peer has one.
Call these functions while holding `channels.exclusive`.

A *peer* is another site, and a *channel* is the replication connection that reads from it.

A `Server` is one site's database, with a connection (`sql`) and access to its binary log. Each site
writes in its own GTID *domain*. A *version* of a row is its values after some transaction, and a
table's *shape* is what is needed to identify its rows.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from pymysql.constants import ER

from primacy.engines.mariadb.binlog.row_events import DELETE, DISPLACING, WRITE
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.errors import DEADLOCK, LOCK_WAIT_TIMEOUT
from primacy.engines.mariadb.gtid import Gtid
from primacy.engines.mariadb.sites import catalog, channels, conflicts, detection
from primacy.engines.mariadb.sites.conflicts import RowConflict
from primacy.engines.mariadb.sites.identity import position_text
from primacy.engines.mariadb.sites.log_stream import Server, Transaction
from primacy.engines.mariadb.sites.repair import repair
from primacy.engines.mariadb.sites.versions import row_versions
from primacy.errors import Conflict, Unavailable

FOREIGN_KEY_ERRORS = (ER.ROW_IS_REFERENCED_2, ER.NO_REFERENCED_ROW_2)
ROW_ERRORS = (ER.DUP_ENTRY, ER.KEY_NOT_FOUND, *FOREIGN_KEY_ERRORS)


class Peer(NamedTuple):
    name: str
    server: Server
    start: Callable[[], None]
    """Creates the channel that reads from it."""


def resolve(own: Server, peers: Sequence[Peer], keep: str) -> str:
    """Settle this site's conflicts in favour of the site `keep`, and say what was done.

    After catching up with all peers, the outcomes are, in order:

    - There are open conflicts: commit a repair.
    - A channel had stopped at a transaction that cannot be applied row by row: skip it if `keep` is
      this site, and otherwise raise `Conflict`.
    - Another failed transaction is still not applied: raise `Unavailable`.
    - There was nothing to do.
    """
    stopped = [each for each in channels.channels(own.sql).values() if each["Last_SQL_Errno"]]
    failed = [channels.failed_transaction(own.sql, each) for each in stopped]
    obstacles = [catch_up(own, peer) for peer in peers]
    conflicts.close_resolved(own.sql)
    if conflicts.describe_open(own.sql):
        channels.remove_all(own.sql)
        return repair(own, keep)
    for gtid in filter(None, failed):  # Skip only what the operator has been shown.
        if gtid in obstacles and not channels.is_applied(own.sql, gtid):
            return _skip(own.sql, gtid, keep)
    for gtid in filter(None, failed + obstacles):
        if not channels.is_applied(own.sql, gtid):
            hint = "See `primacy link status`, and try again."
            raise Unavailable(f"transaction {gtid} has not been applied", hint=hint)
    return "this site has no conflict to resolve; if another site has stopped, run this there"


def _skip(sql: Connection, gtid: Gtid, keep: str) -> str:
    """Leave out a transaction that cannot be resolved row by row."""
    what = f"transaction {gtid} of site {catalog.origin_name(sql, gtid.domain)}"
    if (own := catalog.local_origin(sql)) is None or own.name != keep:
        hint = "Remove the obstacle with sql_log_bin = 0, or name this site to skip it."
        raise Conflict(f"{what} cannot be applied here", hint=hint)
    channels.remove_all(sql)
    channels.fill_log(sql, gtid)
    channels.mark_applied(sql, gtid)
    return f"skipped {what}; compare the sites with `primacy link verify`"


def has_new_repair(own: Connection, peer: Connection) -> bool:
    """Whether the peer has a repair that this site has not applied."""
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
    """Apply what the peer has now, or return the transaction that cannot be applied.

    Each time that the channel stops at a conflicting row, that transaction is applied by force.
    None is also returned if the channel fails for a passing reason, such as a lost connection.
    """
    sql = own.sql
    goal = catalog.positions(peer.server.sql)
    obstacle = None
    goal.pop(integer(sql, "SELECT @@global.gtid_domain_id"), None)
    channels.remove_all(sql)
    peer.start()
    # The function returns 0 once the position is reached, and -1 after its timeout.
    while integer(sql, "SELECT MASTER_GTID_WAIT(%s, 0.05)", position_text(goal)):
        channel = channels.channels(sql).get(peer.name)
        if channel is None or channel["Last_IO_Errno"]:
            break
        if channel["Slave_SQL_Running"] == "No":
            gtid = channels.failed_transaction(sql, channel)
            code = channel["Last_SQL_Errno"]
            if gtid is None or code in (0, DEADLOCK, LOCK_WAIT_TIMEOUT):
                break
            if not _can_overwrite(own, peer, gtid, code):
                obstacle = gtid
                break
            channels.remove_all(sql)
            if code in FOREIGN_KEY_ERRORS:  # Provisionally, in case this process is interrupted.
                _record_all_rows(own, peer.server, gtid)
            _overwrite(own, peer.server, gtid)
            if code in FOREIGN_KEY_ERRORS:
                _record_all_rows(own, own, gtid)
            peer.start()
    rows(sql, "STOP ALL SLAVES")
    # Each call records the conflicts of a limited number of transactions. False means more remain.
    while not detection.check(own, peer.server, peer.name):
        pass
    return obstacle


@contextmanager
def _transaction(server: Server, gtid: Gtid) -> Iterator[Transaction]:
    log = server.log_of(gtid.domain, gtid.sequence - 1)
    yield next(log)


def _overwrite(own: Server, peer: Server, gtid: Gtid) -> None:
    """Apply a transaction under its GTID, so that the log has every row that it replaces.

    The applier's own IDEMPOTENT mode would drop some changes, and cascade when it replaces a row.
    """
    with (
        _transaction(peer, gtid) as sent,
        own.connect() as session,
        row_versions(own) as versions,
        channels.ignoring_conflicts(own.sql),
    ):
        channels.log_next_as(session, gtid)
        writer = own.writer(session)
        session.begin()
        for event in sent.events():
            # A table without a shape, such as one without a key, has no versions to track.
            if versions.shape(event.table) is None:
                writer.apply(event)
                continue
            old, new = zip(*event.changes(), strict=True)
            # A *displacing* insert is one that removes the rows that have its unique values.
            if event.is_displacing:  # The old rows were in the way at the peer, not at the origin.
                old = ()
            elif event.kind != WRITE:
                writer.apply(event)  # This cascades as it did at its origin.
            writer.write(event.table, DELETE, old + new)
            writer.write(event.table, WRITE, new, DISPLACING)
        session.commit()
        channels.mark_applied(own.sql, gtid)


def _record_all_rows(own: Server, source: Server, gtid: Gtid) -> None:
    """Record a conflict for every row of a transaction.

    The logs do not show which row broke a foreign key, so all of them win or lose together.
    """
    with _transaction(source, gtid) as logged, row_versions(own) as versions:
        place = logged.place if source is own else own.log_end()
        found = (
            RowConflict(row_id, gtid.domain, gtid.sequence, place, change)
            for row_id, change in versions.changes(logged).items()
        )
        conflicts.record(own.sql, versions, found)
