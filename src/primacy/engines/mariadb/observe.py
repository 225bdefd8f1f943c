"""Reads the `Status` of a running server, which `planner_view.py` converts for the planner.

A *position* is an epoch and the GTID sequence in domain 0. The epoch is that of the newest row of
`primacy.epochs` at or below the sequence. The `applied` position is in the data, while `received`
also includes the relay log.

Elections compare these positions, so they must never overstate what the server has. The sequence is
therefore read before the epoch rows, and a replica's own transactions do not count. The agent also
syncs the relay log itself before it reports a position that is not applied yet.

Health checks never wait for a lock, since any administrator could otherwise cause a failover.
`read_status` blocks and runs in a session's thread.

The *receiver* and the *applier* are a replica's I/O and SQL threads. The *acknowledgement relay* is
a local proxy between the receiver and its upstream, and is not the relay log.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

import pymysql

from primacy.engines.mariadb.accounts import node_of_account
from primacy.engines.mariadb.connection import Connection, Row, is_mariadb, rows
from primacy.engines.mariadb.errant import Author, errant
from primacy.engines.mariadb.errors import (
    ACCESS_DENIED,
    EVENT_NOT_QUEUED,
    LOCKED,
    NO_SUCH_DATABASE,
    NO_SUCH_TABLE,
    POSITION_TABLE_CHANGED,
    RELAY_LOG_FAILED,
    UPSTREAM_UNREACHABLE,
    code_of,
    is_about_an_object,
)
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, parse_list, sequence_of
from primacy.model import Address, Epoch, NodeId, Position

_HEALTH = "UPDATE primacy.health SET n = n + 1 WHERE id = 1"
_POSITIONS = (
    "SELECT @@global.gtid_binlog_pos AS logged, @@global.gtid_slave_pos AS replicated,"
    " @@global.gtid_binlog_state AS state, @@global.server_id AS server_id,"
    " @@global.read_only AS is_read_only, @@global.version AS version,"
    " @@global.rpl_semi_sync_slave_enabled AS acknowledges_next"
)
_RECEIVERS = (
    "SELECT USER AS name, COUNT(*) AS count FROM information_schema.PROCESSLIST"
    " WHERE COMMAND LIKE 'Binlog Dump%' OR (COMMAND = 'Killed' AND USER LIKE 'primacy\\_repl\\_%')"
    " GROUP BY USER"
)
"""Includes killed connections, which can linger and acknowledge until they are gone."""
_HANDSHAKE_FAILED = "stops because a fatal error is encountered when it tr"
"""The last word is cut short, because the server's messages have "try", "tries" or "tried"."""
_EPOCHS = "SELECT epoch, node, sequence FROM primacy.epochs ORDER BY epoch"
_HEARTBEAT = "SELECT n FROM primacy.heartbeat WHERE id = 1"
_LOCKED_IN_MARIADB = (
    "SELECT User AS name FROM mysql.global_priv"
    " WHERE JSON_VALUE(Priv, '$.account_locked') = 1 AND User LIKE 'primacy\\_repl\\_%'"
)
_LOCKED_IN_MYSQL = "SELECT User AS name FROM mysql.user WHERE account_locked = 'Y'"


@dataclass(frozen=True, slots=True)
class EpochRow:
    """Where an epoch begins in this log."""

    epoch: Epoch
    node: NodeId
    sequence: int


PartialXa = Literal["ahead", "reached"]
"""A partly received XA transaction is "ahead" of the applier until all earlier ones are applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Upstream:
    """The relevant columns of SHOW SLAVE STATUS."""

    host: str
    port: int
    user: str
    io_running: str
    sql_running: str
    io_state: str
    """Slave_IO_State: what the receiver is doing."""
    read_to: str
    """The file and offset in the primary's log up to which the receiver has read."""
    received_text: str
    """Gtid_IO_Pos: empty after a restart, until a thread has started."""
    io_error_code: int
    io_error: str
    sql_error_code: int
    sql_error: str
    delay_s: int = 0
    filters: frozenset[str] = frozenset()
    """The names in all replication filters."""
    relay_file: str = ""
    relay_offset: int = 0
    """The place in the relay log after the last applied transaction."""
    partial_xa: PartialXa | None = None
    """Set if MySQL's applier has failed at a partly received XA transaction.

    Attaching the replica again cures that.
    """
    is_stopped_by_dump: bool = False
    """A loaded dump has replaced MariaDB's `gtid_slave_pos`, and so stopped the applier.

    Attaching the replica again cures that, so `sql_error_code` is reported as 0.
    """

    @property
    def address(self) -> Address:
        """Where the receiver connects, which is normally the acknowledgement relay."""
        return Address(self.host, self.port)

    @property
    def is_io_stopped(self) -> bool:
        return self.io_running == "No"

    @property
    def is_unreachable(self) -> bool:
        """Whether the receiver's error concerns the upstream, so that no new copy would help.

        MariaDB has no code of its own for an upstream that fails a query just after the login.
        """
        code = self.io_error_code
        is_in_handshake = _HANDSHAKE_FAILED in self.io_error or self.has_lost_session
        # Codes from 2000 to 2999 are the client library's, such as a lost connection.
        return code in UPSTREAM_UNREACHABLE or 2000 <= code < 3000 or is_in_handshake

    @property
    def has_lost_session(self) -> bool:
        """Whether MariaDB's receiver has refused the first event after it was attached.

        If the connection closes during the handshake, the receiver reconnects silently, and loses
        the variable that asks for checksums. It then refuses the upstream's first event, with the
        same error as for a failed write. That event names the upstream's file, so no name means
        that nothing has been written to the relay log.

        After a later reconnection, only the server's log tells the two errors apart. Clients can
        get text into that log, so the error then counts as a failed write, which costs a restart.
        """
        return self.io_error_code == EVENT_NOT_QUEUED and self.read_to.startswith(":")

    @property
    def has_failed_to_write(self) -> bool:
        return self.io_error_code in RELAY_LOG_FAILED and not self.has_lost_session

    @property
    def is_denied(self) -> bool:
        """Whether the upstream refuses the receiver's password, which retrying does not change."""
        return self.io_running != "Yes" and self.io_error_code == ACCESS_DENIED

    @property
    def is_sql_stopped(self) -> bool:
        return self.sql_running == "No"


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """One reading of a running server."""

    logged_text: str
    """gtid_binlog_pos"""
    replicated_text: str
    """gtid_slave_pos"""
    author: Author
    """This node, with the number by which its own transactions are recognised."""
    written: tuple[Gtid, ...]
    """gtid_binlog_state: the last logged transaction of each server ID."""
    is_read_only: bool
    epochs: tuple[EpochRow, ...]
    lacks_tables: bool
    """Whether a table of the `primacy` database is missing or altered. See `table_repair.py`."""
    heartbeat: int
    """0 if its table cannot be read."""
    upstream: Upstream | None
    receivers: Mapping[NodeId, int]
    """How many connections each node has."""
    unknown_replicas: frozenset[str]
    """Accounts that read the log and belong to no node."""
    excluded: frozenset[NodeId]
    """The nodes whose replication accounts are locked here."""
    sends_semi_sync: bool
    acknowledging_count: int
    waiting_commits: int
    acknowledges: bool
    """Whether the receiver was started as semi-synchronous and is running or reconnecting."""
    acknowledges_next: bool
    """Whether the receiver will acknowledge after its next reconnection, which is automatic."""
    version: str = ""
    wait_count: int = 1
    """The acknowledgements that a commit waits for, if `sends_semi_sync`."""
    acknowledged_commits: int = 0
    has_read_accounts: bool = True
    """If not, their table is locked or missing, and `excluded` is empty."""

    @property
    def log_end(self) -> int:
        """The last sequence that this server has used."""
        return max(sequence_of(self.logged_text), sequence_of(self.replicated_text))

    @property
    def newest_row(self) -> EpochRow | None:
        """The newest epoch row up to `log_end`, ignoring any written since that was read."""
        begun = [row for row in self.epochs if row.sequence <= self.log_end]
        return max(begun, key=lambda row: row.epoch, default=None)

    @property
    def errant(self) -> tuple[Gtid, ...]:
        """The last transactions that this server originated during another node's epoch."""
        newest = self.newest_row
        if newest is None:
            return ()
        found = errant(self.written, self.author, newest.node, newest.sequence)
        return tuple(sorted(found, key=lambda each: each.sequence))

    @property
    def may_end_falsely(self) -> bool:
        """Whether the log goes beyond what the stopped applier has recorded as applied.

        Its last entries may then be false ones that a crash or a rollback has left.
        """
        is_stopped = bool(self.errant) if self.upstream is None else self.upstream.is_sql_stopped
        return is_stopped and self.log_end > sequence_of(self.replicated_text)

    @property
    def errant_text(self) -> str:
        return str(self.errant[-1])

    @property
    def errant_message(self) -> str:
        return f"{self.errant_text} was written on this replica itself"

    @property
    def applied_sequence(self) -> int:
        """The last sequence written or applied here, not counting errant transactions."""
        own = self.errant
        if not own:
            return self.log_end
        shared = [each for each in self.written if each.domain == DOMAIN and each not in own]
        last = max((each.sequence for each in shared), default=0)
        # The primary's transaction with the errant sequence is missing, even if later ones are not.
        return min(last, own[0].sequence - 1)

    @property
    def received_sequence(self) -> int:
        upstream = self.upstream
        received = 0 if upstream is None else sequence_of(upstream.received_text)
        return max(received, self.applied_sequence)

    def position_of(self, sequence: int) -> Position:
        """Pair `sequence` with the epoch of the newest applied row at or below it."""
        begun = [row.epoch for row in self.epochs if row.sequence <= sequence]
        return Position(max(begun, default=Epoch(0)), sequence)


@dataclass(frozen=True, slots=True)
class Tables:
    """The part of a status that comes from tables, which any administrator can lock or alter."""

    epochs: tuple[EpochRow, ...] = ()
    heartbeat: int = 0
    # The nodes whose replication accounts are locked, or None if that could not be read.
    excluded: frozenset[NodeId] | None = None
    is_damaged: bool = False


def check_health(connection: Connection) -> None:
    """Make a durable write that is not replicated and waits for no acknowledgement.

    A server that promptly reports a lock, or a missing or altered table, is healthy.
    """
    waits = "lock_wait_timeout = 0, innodb_lock_wait_timeout = 0"  # MySQL makes it 1 s.
    rows(connection, f"SET SESSION sql_log_bin = 0, {waits}")
    try:
        if not is_mariadb(connection):
            rows(
                connection,
                _without_lock_wait(connection, "SELECT n FROM primacy.health FOR UPDATE"),
            )
        rows(connection, _HEALTH)
    except pymysql.MySQLError as error:
        if not is_about_an_object(error):
            raise


def read_status(connection: Connection, node: NodeId, *, waits: bool = True) -> Status:
    """Read the status of the server of `node`. Unless it `waits`, locked tables are left out."""
    upstream = read_upstream(connection)  # Read first; received is then raised to at least applied.
    positions = rows(connection, _POSITIONS)[0]
    tables = read_tables(connection, waits=waits)
    counters = semi_sync_counters(connection)
    receivers, unknown_replicas = read_receivers(connection)
    return Status(
        logged_text=str(positions["logged"] or ""),
        replicated_text=str(positions["replicated"] or ""),
        author=Author.of(node, _number(positions, "server_id")),
        written=tuple(parse_list(str(positions["state"] or ""))),
        is_read_only=is_read_only(positions["is_read_only"]),
        epochs=tables.epochs,
        lacks_tables=tables.is_damaged,
        heartbeat=tables.heartbeat,
        upstream=upstream,
        receivers=receivers,
        unknown_replicas=unknown_replicas,
        excluded=tables.excluded or frozenset(),
        has_read_accounts=tables.excluded is not None,
        sends_semi_sync=counters.get("source_status") == "ON",
        acknowledging_count=int(counters.get("source_clients", "0")),
        waiting_commits=int(counters.get("source_wait_sessions", "0")),
        acknowledged_commits=int(counters.get("source_yes_tx", "0")),
        acknowledges=counters.get("replica_status") == "ON",
        version=str(positions["version"]),
        acknowledges_next=bool(positions["acknowledges_next"]),
    )


def semi_sync_counters(connection: Connection) -> dict[str, str]:
    """Return the semi-synchronous status variables under names such as `source_clients`."""
    counters = {}
    for row in rows(connection, "SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_%'"):
        name = str(row["Variable_name"]).removeprefix("Rpl_semi_sync_")
        counters[name.replace("master", "source").replace("slave", "replica")] = str(row["Value"])
    return counters


def read_receivers(connection: Connection) -> tuple[dict[NodeId, int], frozenset[str]]:
    """Return the replication connections of each node, and the other accounts that read the log."""
    attached = {str(row["name"]): _number(row, "count") for row in rows(connection, _RECEIVERS)}
    nodes = {account: node_of_account(account) for account in attached}
    receivers = {node: attached[name] for name, node in nodes.items() if node is not None}
    return receivers, frozenset(name for name, node in nodes.items() if node is None)


def is_read_only(variable: object) -> bool:
    """Interpret `@@read_only`: a number up to MariaDB 11, and one of several words from 12."""
    return str(variable) not in ("0", "OFF")


def unless_missing[T](query: Callable[[], T]) -> T | None:
    """Call `query`, and return None if a table is missing.

    Loading a dump drops and recreates tables, including the server's system tables.
    """
    try:
        return query()
    except pymysql.MySQLError as error:
        if code_of(error) not in {NO_SUCH_TABLE, NO_SUCH_DATABASE}:
            raise
        return None


def read_tables(connection: Connection, *, waits: bool) -> Tables:
    """Read whatever can be read. If it `waits`, a lock timeout is raised."""
    damaged: list[str] = []

    def read[T](query: str, convert: Callable[[list[Row]], T]) -> T | None:
        try:
            return convert(
                rows(connection, query if waits else _without_lock_wait(connection, query))
            )
        except pymysql.MySQLError as error:
            is_locked = code_of(error) in LOCKED
            if not is_about_an_object(error) or (is_locked and waits):
                raise
            if is_locked:
                return None
        except ValueError:
            pass  # A column has another type.
        damaged.append(query)
        return None

    epochs = read(_EPOCHS, _epoch_rows)
    heartbeat = read(_HEARTBEAT, lambda found: sum(_number(row, "n") for row in found))
    # Only the two tables above count, since the accounts are not in the `primacy` database.
    is_damaged = bool(damaged)
    locked = read(
        _LOCKED_IN_MARIADB if is_mariadb(connection) else _LOCKED_IN_MYSQL,
        lambda found: frozenset(filter(None, (node_of_account(str(it["name"])) for it in found))),
    )
    return Tables(epochs or (), heartbeat or 0, locked, is_damaged)


def read_epochs(connection: Connection) -> tuple[EpochRow, ...]:
    """Return the rows of the table as they are.

    Anyone may have changed them by hand. `EpochHistory` knows which of them are genuine.
    """
    return _epoch_rows(rows(connection, _EPOCHS))


def available_epochs(connection: Connection) -> tuple[EpochRow, ...]:
    """Like `read_epochs`, but return none if the table is locked or damaged."""
    try:
        return _epoch_rows(rows(connection, _without_lock_wait(connection, _EPOCHS)))
    except ValueError:
        return ()
    except pymysql.MySQLError as error:
        if not is_about_an_object(error):
            raise
        return ()


def _epoch_rows(found: list[Row]) -> tuple[EpochRow, ...]:
    return tuple(
        EpochRow(Epoch(_number(row, "epoch")), NodeId(str(row["node"])), _number(row, "sequence"))
        for row in found
    )


def _without_lock_wait(connection: Connection, select: str) -> str:
    """Make a query fail instead of waiting for a lock. MySQL's least lock timeout is a second."""
    if is_mariadb(connection):
        return f"SET STATEMENT lock_wait_timeout = 0 FOR {select}"
    return select.replace("SELECT", "SELECT /*+ MAX_EXECUTION_TIME(50) */", 1)


def read_upstream(connection: Connection) -> Upstream | None:
    """Return the state of replication, or None if no upstream is configured."""
    found = rows(connection, "SHOW SLAVE STATUS")
    return upstream_of(found[0]) if found else None


def upstream_of(row: Row) -> Upstream:
    """Convert a row of SHOW SLAVE STATUS."""
    sql_error = str(row["Last_SQL_Error"] or "")
    is_stopped_by_dump = POSITION_TABLE_CHANGED.match(sql_error) is not None
    return Upstream(
        host=str(row["Master_Host"]),
        port=_number(row, "Master_Port"),
        user=str(row["Master_User"]),
        io_running=str(row["Slave_IO_Running"]),
        sql_running=str(row["Slave_SQL_Running"]),
        io_state=str(row["Slave_IO_State"] or ""),
        read_to=f"{row['Master_Log_File']}:{row['Read_Master_Log_Pos']}",
        received_text=str(row["Gtid_IO_Pos"] or ""),
        io_error_code=_number(row, "Last_IO_Errno"),
        io_error=str(row["Last_IO_Error"] or ""),
        sql_error_code=0 if is_stopped_by_dump else _number(row, "Last_SQL_Errno"),
        sql_error=sql_error,
        is_stopped_by_dump=is_stopped_by_dump,
        delay_s=_number(row, "SQL_Delay"),
        relay_file=str(row["Relay_Log_File"] or ""),
        relay_offset=_number(row, "Relay_Log_Pos"),
        filters=frozenset(
            name
            for column, names in row.items()
            if column.startswith("Replicate_")
            for name in str(names or "").split(",")
            if name
        ),
    )


def _number(row: Row, name: str) -> int:
    return int(str(row[name] or 0))
