"""Reads the status of a MySQL server, and starts and stops it.

The shared code expects MariaDB's `Status`, with one sequence number for each position. Here a
sequence is the size of a GTID set (`gtids.py`), and the columns of `SHOW REPLICA STATUS` are
renamed to MariaDB's.
"""

from dataclasses import dataclass, replace

from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.errant import Author
from primacy.engines.mariadb.gtid import DOMAIN, Gtid
from primacy.engines.mariadb.lifecycle import Lifecycle
from primacy.engines.mariadb.observe import (
    Status,
    Upstream,
    read_receivers,
    read_tables,
    semi_sync_counters,
    upstream_of,
)
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of, written_by
from primacy.engines.mysql.partial_xa import partial_xa_of
from primacy.engines.mysql.relay_log import close_relay_log
from primacy.replication.gtid import GtidSet
from primacy.runtime.threads import to_its_end

_VARIABLES = (
    "SELECT @@global.server_id AS server_id, @@global.read_only AS is_read_only,"
    " @@global.rpl_semi_sync_replica_enabled AS acknowledges_next, @@global.version AS version,"
    " @@global.rpl_semi_sync_source_wait_for_replica_count AS wait_count"
)

EARLIER_WORKER_FAILED = 3030
"""A worker has stopped because of another one's error. The status shows only the latest error."""
_FIRST_WORKER_ERROR = (
    "SELECT LAST_ERROR_NUMBER AS Last_SQL_Errno, LAST_ERROR_MESSAGE AS Last_SQL_Error"
    " FROM performance_schema.replication_applier_status_by_worker"
    f" WHERE CHANNEL_NAME = '' AND LAST_ERROR_NUMBER NOT IN (0, {EARLIER_WORKER_FAILED})"
    " ORDER BY LAST_ERROR_TIMESTAMP LIMIT 1"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MySqlStatus(Status):
    """One reading of a running server, with its sequences computed from GTID sets.

    Two names come from `Status`. `author` is this node, and `newest_row` is the log's latest epoch
    row, which names the primary of that epoch.
    """

    logged: GtidSet
    unshared: GtidSet
    """What this server has written itself since it last attached to a primary."""

    @property
    def errant_set(self) -> GtidSet:
        """The unshared transactions, unless this node is the primary of the log's last epoch."""
        newest = self.newest_row
        return GtidSet() if newest is None or newest.node == self.author.node else self.unshared

    @property
    def log_end(self) -> int:
        return sequence_of(self.logged)

    @property
    def errant(self) -> tuple[Gtid, ...]:
        """A stand-in with the number of errant transactions as its sequence, or () if none exist.

        It is not a real GTID; those are in `errant_set`. The code that is shared with MariaDB tests
        whether it is empty, and `harmless_writes.py` compares two readings to notice a new write.
        """
        count = self.errant_set.count
        return (Gtid(DOMAIN, self.author.number, count),) if count else ()

    @property
    def errant_text(self) -> str:
        return str(self.errant_set)

    @property
    def applied_sequence(self) -> int:
        return self.log_end - self.errant_set.count

    @property
    def received_sequence(self) -> int:
        retrieved = parse_set(self.upstream.received_text if self.upstream else "")
        return sequence_of(self.logged | retrieved) - self.errant_set.count


def read_logged(connection: Connection) -> GtidSet:
    """Return the transactions in the server's log. A commit that waits for its acknowledgement is
    in `gtid_owned`, and moves to `gtid_executed` later, so they are read in this order."""
    own = rows(connection, "SELECT @@global.gtid_owned AS owned, @@server_uuid AS uuid")[0]
    waiting = written_by(parse_set(own["owned"]), str(own["uuid"]))
    return waiting | parse_set(value(connection, "SELECT @@global.gtid_executed"))


def read_upstream(connection: Connection) -> Upstream | None:
    """Return the state of replication, or None if no upstream is configured."""
    found = [each for each in rows(connection, "SHOW REPLICA STATUS") if not each["Channel_Name"]]
    if not found:
        return None
    row = {
        name.replace("Source", "Master").replace("Replica_", "Slave_"): each
        for name, each in found[0].items()
    }
    if row["Last_SQL_Errno"] == EARLIER_WORKER_FAILED:
        # Show the error that came first. The query returns one row, or none, which changes nothing.
        row.update(*rows(connection, _FIRST_WORKER_ERROR))
    upstream = upstream_of({**row, "Gtid_IO_Pos": row["Retrieved_Gtid_Set"]})
    partial_xa = partial_xa_of(
        upstream.sql_error_code,
        upstream.sql_error,
        received=upstream.received_text,
        executed=str(row["Executed_Gtid_Set"]),
    )
    return replace(upstream, partial_xa=partial_xa)


def read_status(
    connection: Connection, settings: MariaDbSettings, *, waits: bool = True
) -> MySqlStatus:
    """Read the positions before the epoch rows, so that a position is never overstated.

    With `waits`, it waits for a locked table and raises if that times out. Without it, a locked
    table is left out of the status.
    """
    upstream = read_upstream(connection)
    logged = read_logged(connection)
    tables = read_tables(connection, waits=waits)
    variables = rows(connection, _VARIABLES)[0]
    counters = semi_sync_counters(connection)
    receivers, unknown_replicas = read_receivers(connection)
    return MySqlStatus(
        logged=logged,
        unshared=GtidNotes.load(settings.layout).unshared(logged),
        logged_text=str(logged),
        # These two hold MariaDB's `gtid_slave_pos` and `gtid_binlog_state`, which MySQL lacks.
        replicated_text="",
        written=(),
        author=Author.of(settings.node, int(str(variables["server_id"]))),
        is_read_only=bool(variables["is_read_only"]),
        epochs=tables.epochs,
        lacks_tables=tables.is_damaged,
        heartbeat=tables.heartbeat,
        upstream=upstream,
        receivers=receivers,
        unknown_replicas=unknown_replicas,
        excluded=tables.excluded or frozenset(),
        has_read_accounts=tables.excluded is not None,
        sends_semi_sync=counters.get("source_status") == "ON",
        wait_count=int(str(variables["wait_count"])),
        acknowledging_count=int(counters.get("source_clients", 0)),
        waiting_commits=int(counters.get("source_wait_sessions", 0)),
        acknowledged_commits=int(counters.get("source_yes_tx", 0)),
        acknowledges=counters.get("replica_status") == "ON",
        # The setting may differ from that state, and takes effect when the receiver next connects.
        acknowledges_next=bool(variables["acknowledges_next"]),
        version=str(variables["version"]),
    )


class MySqlServer(LocalServer):
    """The agent's connections to the local MySQL server."""

    def read_upstream(self, connection: Connection) -> Upstream | None:
        return read_upstream(connection)

    def _read_status(self, connection: Connection, *, waits: bool) -> Status:
        return read_status(connection, self._settings, waits=waits)


class MySqlLifecycle(Lifecycle):
    """Starts and stops the server. Crash recovery commits everything in the binary log."""

    async def _launch(self, settings: MariaDbSettings, *, as_primary: bool) -> None:
        await to_its_end(close_relay_log, settings.layout, settings.owner)
        await super()._launch(settings, as_primary=as_primary)

    def _recovery_options(self, *, is_to_be_cut: bool) -> list[str]:
        """Return none, since MySQL cannot truncate its log during recovery."""
        del is_to_be_cut
        return []

    async def _upgrade_tables(self) -> None:
        """Nothing is needed, because MySQL upgrades its tables while it starts."""

    async def _take_clone_position(self) -> None:
        """Forget the donor's upstream, and record where the copy's binary log begins."""
        if not self._directory.is_clone_pending:
            return
        await self._server.execute("RESET REPLICA ALL")
        status = await self._server.exact_status()
        await to_its_end(GtidNotes.update, self._settings.layout, base=status.logged_text)
        await to_its_end(self._directory.note_base, status.position_of(status.log_end))
