"""Reads the status of a MySQL server, and starts and stops it."""

from dataclasses import dataclass

import pymysql

from primacy.engines.mariadb.accounts import node_of_account
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.errant import Author
from primacy.engines.mariadb.errors import code_of
from primacy.engines.mariadb.gtid import DOMAIN, Gtid
from primacy.engines.mariadb.lifecycle import Lifecycle
from primacy.engines.mariadb.observe import (
    Status,
    Upstream,
    read_own,
    read_receivers,
    semi_sync_counters,
    upstream_of,
)
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of, written_by
from primacy.replication.gtid import GtidSet
from primacy.runtime.threads import to_its_end

_VARIABLES = (
    "SELECT @@global.server_id AS server_id, @@global.read_only AS is_read_only,"
    " @@global.rpl_semi_sync_replica_enabled AS acknowledges_next, @@global.version AS version,"
    " @@global.rpl_semi_sync_source_wait_for_replica_count AS wait_count"
)
QUERY_TIMEOUT = 3024
_LOCK_PROBE = "SELECT /*+ MAX_EXECUTION_TIME(100) */ n FROM primacy.health FOR UPDATE"
_LOCKED = "SELECT User AS name FROM mysql.user WHERE account_locked = 'Y'"


@dataclass(frozen=True, slots=True, kw_only=True)
class MySqlStatus(Status):
    """One reading of a running server, with its sequences computed from GTID sets."""

    logged: GtidSet
    unshared: GtidSet

    @property
    def errant_set(self) -> GtidSet:
        newest = self.newest_row
        return GtidSet() if newest is None or newest.node == self.author.node else self.unshared

    @property
    def log_end(self) -> int:
        return sequence_of(self.logged)

    @property
    def errant(self) -> tuple[Gtid, ...]:
        """One entry that changes with every errant transaction. `errant_set` has their GTIDs."""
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
    return upstream_of({**row, "Gtid_IO_Pos": row["Retrieved_Gtid_Set"]})


def read_status(connection: Connection, settings: MariaDbSettings) -> MySqlStatus:
    """Read the positions before the epoch rows, so that a position is never overstated."""
    upstream, logged = read_upstream(connection), read_logged(connection)
    history = read_own(connection)
    variables, counters = rows(connection, _VARIABLES)[0], semi_sync_counters(connection)
    receivers, strangers = read_receivers(connection)
    locked = [node_of_account(str(row["name"])) for row in rows(connection, _LOCKED)]
    return MySqlStatus(
        logged=logged,
        unshared=GtidNotes.load(settings.layout).unshared(logged),
        logged_text=str(logged),
        replicated_text="",
        author=Author.of(settings.node, int(str(variables["server_id"]))),
        written=(),
        is_read_only=bool(variables["is_read_only"]),
        epochs=() if history is None else history[0],
        lacks_tables=history is None,
        heartbeat=0 if history is None else history[1],
        upstream=upstream,
        receivers=receivers,
        strangers=strangers,
        excluded=frozenset(filter(None, locked)),
        sends_semi_sync=counters.get("source_status") == "ON",
        wait_count=int(str(variables["wait_count"])),
        acknowledging_count=int(counters.get("source_clients", 0)),
        waiting_commits=int(counters.get("source_wait_sessions", 0)),
        acknowledges=counters.get("replica_status") == "ON",
        acknowledges_next=bool(variables["acknowledges_next"]),
        version=str(variables["version"]),
    )


class MySqlServer(LocalServer):
    """The agent's connections to the local MySQL server."""

    def _read_status(self, connection: Connection) -> Status:
        return read_status(connection, self._settings)

    def _check_health(self, connection: Connection) -> None:
        """MySQL waits at least a second for a lock, which would make a backup look like a hang."""
        try:
            rows(connection, _LOCK_PROBE)
        except pymysql.MySQLError as error:
            if code_of(error) == QUERY_TIMEOUT:
                return
        super()._check_health(connection)


class MySqlLifecycle(Lifecycle):
    """Starts and stops the server. Crash recovery commits everything in the binary log."""

    def _recovery_options(self, *, is_to_be_cut: bool) -> list[str]:
        del is_to_be_cut
        return []

    def _must_be_killed(self, status: Status) -> bool:
        """A clean shutdown reports waiting commits as successful, and one can begin at any time."""
        return status.sends_semi_sync

    async def _take_clone_position(self) -> None:
        """Forget the donor's upstream, and record where the copy's binary log begins."""
        if not self._directory.is_clone_pending:
            return
        await self._server.execute("RESET REPLICA ALL")
        status = await self._server.status()
        await to_its_end(GtidNotes.update, self._settings.layout, base=status.logged_text)
        await to_its_end(self._directory.note_base, status.position_of(status.log_end))
