"""Attaches a replica to its upstream, after checking that its log is a prefix of the primary's.

Sequences alone cannot show this, because two servers may have written equally many different
transactions. But each epoch has one writer, whose first write is its *epoch row*. Two logs
therefore diverge exactly where their epoch rows differ, or where one continues past the start of
the other's next epoch.

A *peer* is any other data node. The *upstream* is the peer from which this node gets the log: the
primary, or another replica. The *receiver* and the *applier* are the server's I/O and SQL threads.
The *acknowledgement relay*, or just the relay, is a local proxy that syncs the relay log before it
passes an acknowledgement on.

1. Check that this server accepts no writes, has no waiting commit and has no errant transaction.
2. Stop the receiver and apply the relay log, which step 5 discards.
3. Compare the epoch rows with the primary's. A diverged node is not attached: the call raises
   `Conflict`, and `observe` reports the divergence.
4. Try a login through the acknowledgement relay. If only that fails, the replica connects directly,
   until `relay_watch` finds that the relay works. Meanwhile MySQL syncs each event itself. MariaDB
   would ignore a failure of that sync, so it does not acknowledge.
5. Point the server to its upstream, and start both threads.

The replication password has two *versions* (`accounts.py`). Old data has the first until its
server's agent changes it, so `history_of` tries both and remembers which worked.

Restarting the receiver, in `_point` or `_switch_acknowledging`, can meet a fault of the server that
this module does not handle. If the old connection is still open and silent, the primary hangs until
any acknowledging connection receives something or closes. Its error log then ends with
`Stop semi-sync binlog_dump`.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec
from pymysql.converters import escape_string

from primacy.engines.mariadb.accounts import (
    PASSWORD_VERSIONS,
    Login,
    login,
    replication_account,
)
from primacy.engines.mariadb.connection import Connection, Query, Session, Target, rows, value
from primacy.engines.mariadb.errors import (
    ACCESS_DENIED,
    LOG_REFUSED,
    UNREADABLE_REPLICA_FILES,
    server_code,
)
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.late_acknowledgement import acknowledge_received
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import EpochRow, Status, Upstream, available_epochs
from primacy.engines.mariadb.recovery.position_table import ensuring_table
from primacy.engines.mariadb.relay_watch import RelayWatch
from primacy.engines.mariadb.replica import Receiver, are_threads_down
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.tls import replication_tls
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import Address, Epoch, NodeId, Position
from primacy.net.names import is_literal
from primacy.net.threads import resolve
from primacy.replication.gtid import GtidSet

HEARTBEAT_S = 0.5
"""The replication heartbeat period of an idle primary: a quarter of `slave_net_timeout`."""
CATCH_UP_SYNC_EVENTS = 1000
"""A replica that does not acknowledge and has no relay syncs once in this many events. With a sync
for each, it would be no faster than the replica that paces the primary, and never catch up."""
CATCH_UP_WAIT_S = 2.0
"""The longest wait for a receiver to reach the primary's position before it acknowledges."""
UNTIL_POLL_S = 0.05
"""Polling is needed because no statement waits for a position and for both threads to stop."""
_FILTERS = (
    *("do_db", "ignore_db", "rewrite_db"),
    *("do_table", "ignore_table", "wild_do_table", "wild_ignore_table"),
)


@dataclass(frozen=True, slots=True)
class History:
    """The log of a primary: where its epochs begin, and how far it goes."""

    epochs: tuple[EpochRow, ...]
    end: int
    gtids: GtidSet = field(default_factory=GtidSet)
    """Its transactions, on MySQL."""

    def begins(self, epoch: Epoch) -> EpochRow | None:
        return next((row for row in self.epochs if row.epoch == epoch), None)

    def end_of(self, epoch: Epoch) -> int:
        """Return the last sequence of `epoch`. Epoch 0 covers what precedes the first epoch row."""
        later_starts = [row.sequence for row in self.epochs if row.epoch > epoch]
        return min(later_starts) - 1 if later_starts else self.end

    def position(self, sequence: int) -> Position:
        begun_epochs = [row.epoch for row in self.epochs if row.sequence <= sequence]
        return Position(max(begun_epochs, default=Epoch(0)), sequence)


@dataclass(frozen=True, slots=True)
class Attached:
    """The result of `Follower.attach`."""

    own: Position
    """The end of this node's log."""
    theirs: History
    """The primary's history. Empty if the node was already following it."""

    def still_published(self, published: Position) -> Position:
        """Return how much of the position that this node has published still binds it.

        The node may not seal while its log ends before that position. But it can never get back
        what the primary's history lacks, so that part is dropped. If the node has published
        sequence 30 of epoch 5, and epoch 7 begins at 28 on the primary, then 27 remains.
        """
        later_starts = [row.sequence for row in self.theirs.epochs if row.epoch > published.epoch]
        if not later_starts:  # The primary may just not have applied the rest yet.
            return published
        end = min(published.sequence, min(later_starts) - 1)
        return min(published, self.theirs.position(end))


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why this node could not follow `primary`: its log has diverged."""

    primary: NodeId
    why: str


def divergence(own_epochs: tuple[EpochRow, ...], own: Position, theirs: History) -> str | None:
    """Return why a log that ends at `own` is not a prefix of `theirs`, or None if it is."""
    for row in own_epochs:
        if row.sequence <= own.sequence and theirs.begins(row.epoch) != row:
            return f"epoch {row.epoch} of {row.node} at {row.sequence} is not in its history"
    end = theirs.end_of(own.epoch)
    if own.sequence > end:
        return f"epoch {own.epoch} ends at {end} there, and at {own.sequence} here"
    return None


class Follower:
    """Points the local server to a primary."""

    def __init__(
        self, settings: MariaDbSettings, server: LocalServer, receiver: Receiver, notices: Notices
    ) -> None:
        self._relay = receiver.relay
        self._settings = settings
        self._server = server
        self._receiver = receiver
        self.relay_watch = RelayWatch(settings, self._relay, server, notices, self._log_in)
        self._accepted_versions: dict[NodeId, int] = {}
        """The version of the password with which this node last logged in to each peer."""
        self.refusal: Refusal | None = None
        """Why the last `attach` was refused, or None."""
        self.primary: NodeId | None = None
        """The primary of the last `attach`."""
        self.unserved_by: NodeId | None = None
        """The replica that could not serve as the upstream in the last `attach`."""

    def upstream_node(self, upstream: Upstream | None) -> NodeId | None:
        """Return the node to report as the upstream. The cases are tested in this order:

        1. The last `attach` found that this log has diverged: the primary that it was to follow.
        2. The last `attach` could not use a replica as the upstream: that replica.
        3. The server has no upstream, or its receiver is due to return to the relay: None, so that
           the agent attaches it again.
        4. Otherwise: the peer to which the receiver connects, or None if that is no peer's address.
        """
        if self.refusal is not None:
            return self.refusal.primary
        if self.unserved_by is not None:
            return self.unserved_by
        if upstream is None or self.relay_watch.is_return_due:
            return None
        destination = self._relay.destination(upstream)
        return next((node for node, it in self._settings.peers.items() if it == destination), None)

    async def attach(
        self, primary: NodeId, epoch: Epoch, *, acknowledge: bool, via: NodeId | None = None
    ) -> Attached:
        """Follow `primary`, directly or through the replica `via`, with both threads started.

        `acknowledge` says whether the receiver is to acknowledge commits. If the node already
        follows that upstream, only this is switched, unless the receiver has bypassed the relay and
        is due to return to it. That takes all the steps of the introduction.

        Raises `Conflict` if the server is still a primary or has diverged, and `Unavailable` if the
        upstream does not answer or is not ready for this node yet. It also raises `Unavailable` if
        the node follows already, but cannot begin to acknowledge without its relay.
        """
        self.refusal = None
        self.unserved_by = None
        self.primary = primary
        source = via or primary
        await self._server.wait_for_receiver_start()
        status = await self._server.status()
        upstream = status.upstream
        is_to_begin = (
            acknowledge and not status.acknowledges and self._is_following(upstream, source)
        )
        if is_to_begin and upstream is not None and not self._may_acknowledge(upstream.address):
            raise self.relay_watch.demand_relay(source)
        must_return_to_relay = self.relay_watch.begin_attaching()
        was_following = self._is_following(upstream, source)
        if was_following and not must_return_to_relay:
            # Both the running receiver and the setting for its next connection must be as wanted.
            if {status.acknowledges, status.acknowledges_next} != {acknowledge}:
                if acknowledge and not self._relay.serves(upstream):
                    await self._catch_up(primary)
                await self._switch_acknowledging(source, status, acknowledge=acknowledge)
            return Attached(status.position_of(status.received_sequence), History((), 0))
        _require_writes_ended(status)
        self._refuse_errant(primary, status)  # Nothing can be applied after an errant transaction.
        await self._receiver.settle()
        status = await self._server.exact_status()
        if status.position_of(status.applied_sequence).epoch < epoch:
            # Repair damaged tables of the `primacy` database. A node that is already in the epoch
            # gets that repair from its primary, through the log.
            await self._server.restore_tables(status)
        primary_history = await self._check(primary, status, epoch)
        if source != primary:
            await self._wait_for_upstream_replica(source, status)
        await self._point(source, status, acknowledge=acknowledge)
        if was_following and acknowledge:  # A commit may have waited while it changed its route.
            await self._acknowledge_received(source, status)
        return Attached(status.position_of(status.received_sequence), primary_history)

    def _is_following(self, upstream: Upstream | None, source: NodeId) -> bool:
        """Whether both threads run for `source`, without a fault that only attaching cures."""
        return (
            upstream is not None
            and self.upstream_node(upstream) == source
            and not upstream.is_io_stopped
            and not upstream.is_sql_stopped
            and not upstream.is_denied  # It needs the other version of the password.
            and not upstream.partial_xa  # MySQL's applier has failed at half an XA transaction.
        )

    async def _catch_up(self, primary: NodeId) -> None:
        """Receive the backlog before the receiver slows down to a sync for each event."""
        with suppress(TimeoutError, PrimacyError):
            async with asyncio.timeout(CATCH_UP_WAIT_S):
                end = (await self.history_of(primary)).end
                while (await self._server.status()).received_sequence < end:
                    await self._server.clock.sleep(UNTIL_POLL_S / 5)

    async def _wait_for_upstream_replica(self, replica: NodeId, status: Status) -> None:
        """Wait until `replica` has all that this node has: it would refuse a node that is ahead."""
        try:
            async with asyncio.timeout(self._settings.timing.peer_s):
                while self._divergence(status, await self.history_of(replica)):
                    await self._server.clock.sleep(UNTIL_POLL_S)
        except (TimeoutError, PrimacyError) as error:
            self.unserved_by = replica
            raise Unavailable(
                f"{replica} is unreachable or behind this node", hint="Another upstream is tried."
            ) from error

    async def follow_until(self, primary: NodeId, gtid: str) -> None:
        """Replicate up to exactly `gtid` without acknowledging, and leave both threads stopped."""
        self.refusal = None
        clock = self._server.clock
        target = sequence_of(gtid)
        deadline_s = clock.now_s() + self._settings.timing.drain_s
        await self._wait_for_admission(primary, deadline_s)
        status = await self._server.status()
        await self._check(primary, status)
        await self._point(primary, status, acknowledge=False, until=gtid)
        while True:
            previous, status = status, await self._server.status()
            if status.applied_sequence > previous.applied_sequence:
                deadline_s = clock.now_s() + self._settings.timing.drain_s
            if sequence_of(status.replicated_text) >= target and are_threads_down(status.upstream):
                return
            upstream = status.upstream
            if upstream is not None and upstream.sql_error_code:
                raise Conflict(
                    f"{upstream.sql_error_code}: {upstream.sql_error}", hint="Clone the node."
                )
            if upstream is not None and upstream.io_error_code in LOG_REFUSED:
                raise Conflict(
                    f"{upstream.io_error_code}: {upstream.io_error}", hint="Clone the node."
                )
            if clock.now_s() >= deadline_s:
                cause = f": {upstream.io_error}" if upstream and upstream.io_error else ""
                raise Unavailable(
                    f"no progress towards {gtid} for {self._settings.timing.drain_s:.0f} s{cause}",
                    hint="The primary may be unreachable.",
                )
            await clock.sleep(UNTIL_POLL_S)

    async def _wait_for_admission(self, primary: NodeId, deadline_s: float) -> None:
        """Wait until a login works, because the primary may have locked this node's account.

        The primary locks out a node that leaves the sync set. Its agent unlocks the account only
        once this node's published status shows no replication error (`plan_sync_set.py`).
        """
        while True:
            try:
                await self.history_of(primary)
            except Unavailable:
                if self._server.clock.now_s() >= deadline_s:
                    raise
                await self._server.clock.sleep(UNTIL_POLL_S)
            else:
                return

    async def history_of(self, peer: NodeId) -> History:
        """Query a peer's history. Raises `Unavailable` if its server does not answer."""
        try:
            return await self._history_of(peer, self._version_for(peer))
        except Rejected as error:
            if server_code(error) != ACCESS_DENIED:
                raise
        (other,) = {*PASSWORD_VERSIONS} - {self._version_for(peer)}
        return await self._history_of(peer, other)

    def _version_for(self, peer: NodeId) -> int:
        """Return the version of the replication password to try first with `peer`."""
        return self._accepted_versions.get(peer) or PASSWORD_VERSIONS[0]

    def _login(self, version: int) -> Login:
        account = replication_account(self._settings.node)
        return login(self._settings.cluster_secret, account, version)

    async def _history_of(self, peer: NodeId, version: int) -> History:
        peer_history = await self._query_peer(peer, version, "history", self._read_history)
        self._accepted_versions[peer] = version
        return peer_history

    async def _query_peer[T](
        self,
        peer: NodeId,
        version: int,
        purpose: str,
        query: Query[T],
        relay: Address | None = None,
    ) -> T:
        """Run `query` on a new connection to a peer, under this node's replication account.

        The connection goes through the address `relay`, if one is given.
        """
        timing = self._settings.timing
        tls = self._settings.network.client_tls
        address = relay or self._settings.peer(peer)
        session = Session(
            f"{purpose} of {peer}",
            Target(
                login=self._login(version),
                where=address,
                connect_s=timing.peer_s,
                read_s=timing.peer_s,
                tls=tls and msgspec.structs.replace(tls, server_name=address.host),
            ),
        )
        host = self._settings.peer(peer).host
        other_hosts = {each.host for each in self._settings.peers.values()} - {host}

        def query_if_right_host(connection: Connection) -> T:
            """Run `query`, unless another node's server has answered.

            A cached IP address may be another node's by now, and there may be no certificate
            to show that.
            """
            actual = host if is_literal(host) else value(connection, "SELECT @@global.report_host")
            if actual in other_hosts:
                raise Unavailable(f"{actual} answers at the address of {host}", hint="Try again.")
            return query(connection)

        try:
            return await session.run(query_if_right_host, within_s=timing.peer_s)
        finally:
            session.reset()

    async def _check(self, primary: NodeId, status: Status, epoch: Epoch | None = None) -> History:
        """Return the primary's history, or raise if this node's log is not a prefix of it."""
        self._refuse_errant(primary, status)
        theirs = await self.history_of(primary)
        if status.position_of(status.applied_sequence).epoch == epoch:
            # The logs are equal up to this epoch's row, whatever the primary's table says.
            theirs = replace(theirs, epochs=status.epochs)
        reason = self._divergence(status, theirs)
        if reason is not None and epoch is not None and theirs.begins(epoch) is None:
            raise Unavailable(  # It may still be applying what this node has.
                f"{primary} has not begun epoch {epoch} yet", hint="The node tries again."
            )
        if reason is not None:
            self.refusal = Refusal(primary, f"this log has diverged from {primary}'s: {reason}")
            raise Conflict(self.refusal.why, hint="The node will be rewound or cloned.")
        return theirs

    def _read_history(self, connection: Connection) -> History:
        """Read a peer's history. This is a method so that MySQL's subclass can override it."""
        return _read_history(connection)

    def _divergence(self, status: Status, theirs: History) -> str | None:
        """Return why this log is not a prefix of `theirs`, or None. Raises if that is unknown."""
        if not theirs.epochs and theirs.end:
            raise Unavailable(
                "the table primacy.epochs of the upstream is locked or damaged",
                hint="The node tries again.",
            )
        return divergence(status.epochs, status.position_of(status.applied_sequence), theirs)

    async def _route_to(self, upstream: NodeId) -> Address:
        """Return the relay's address if a login through it works, and otherwise the upstream's.

        The receiver must be stopped, and the upstream's history must have been checked.
        """
        address, relay = self._settings.peer(upstream), self._relay.address
        if relay is None:
            return address

        async def try_address(ip: str) -> None:
            await self._relay.point_to(address, ip)
            await self._log_in(upstream, relay)

        try:
            *preferred, last = await resolve(address.host)
            for ip in preferred:
                with suppress(PrimacyError):
                    await try_address(ip)
                    return relay
            await try_address(last)
        except (PrimacyError, OSError) as error:
            await self.history_of(upstream)  # This raises if the relay is not to blame.
            reason = error.what if isinstance(error, PrimacyError) else str(error)
            self.relay_watch.report_bypass(upstream, reason)
            return address
        return relay

    async def _log_in(self, peer: NodeId, relay: Address | None) -> None:
        """Raise unless a login to `peer` works, through `relay` if one is given."""
        await self._query_peer(peer, self._version_for(peer), "relay", lambda _: None, relay)

    def _connection_clauses(self, upstream: NodeId, address: Address) -> str:
        prefix = self._settings.dialect.source.upper()
        user, password = replication_account(self._settings.node), self._stored_password(upstream)
        return (
            f"{prefix}_HOST = '{escape_string(address.host)}', {prefix}_PORT = {address.port},"
            f" {prefix}_USER = '{user}', {prefix}_PASSWORD = '{password}',"
            f" {prefix}_CONNECT_RETRY = 1, {prefix}_HEARTBEAT_PERIOD = {HEARTBEAT_S},"
            f" {prefix}_DELAY = {self._settings.delay_s}, {replication_tls(self._settings)}"
        )

    def _stored_password(self, upstream: NodeId) -> str:
        """Return the password that the server keeps with the upstream's address."""
        return self._login(self._version_for(upstream)).password

    def _start_options(self, upstream: NodeId) -> str:
        """Return the clauses that follow a statement that starts the receiver. MariaDB has none."""
        del upstream
        return ""

    def _refuse_errant(self, primary: NodeId, status: Status) -> None:
        """Raise `Conflict` if this node has an errant transaction."""
        if status.errant:
            reason = status.errant_message
            self.refusal = Refusal(primary, reason)
            raise Conflict(reason, hint="The node will be rewound or cloned.")

    async def _point(
        self, upstream: NodeId, status: Status, *, acknowledge: bool, until: str = ""
    ) -> None:
        """Point the server to its upstream, and start both threads.

        With a GTID in `until`, they stop once they have reached it.
        """
        has_logged_more = sequence_of(status.logged_text) > sequence_of(status.replicated_text)
        address = await self._route_to(upstream)
        # Stopping both threads discards the relay log, which `settle` has already applied.
        statements = ["STOP SLAVE"] if status.upstream is not None else []
        statements += ensuring_table(self._settings)
        # A former primary has logged more than it has replicated, and continues from its log's end.
        if has_logged_more:
            statements.append(f"SET GLOBAL gtid_slave_pos = '{status.logged_text}'")
        if status.sends_semi_sync:
            statements.append("SET GLOBAL rpl_semi_sync_master_enabled = 0")
        log_level = self._settings.further.get("log_warnings", "")
        statements += unlocking(status.excluded.intersection(self._settings.peers))
        statements += [
            *(f"SET GLOBAL replicate_{each} = ''" for each in _FILTERS),
            "SET GLOBAL read_only = 1",
            # A primary's router has raised it, which would log every retry of the applier.
            f"SET GLOBAL log_warnings = {log_level if log_level.isdigit() else 'DEFAULT'}",
            *self._acknowledging(address, is_on=acknowledge),
            f"CHANGE MASTER TO {self._connection_clauses(upstream, address)},"
            " MASTER_USE_GTID = slave_pos,"
            " IGNORE_SERVER_IDS = (), DO_DOMAIN_IDS = (), IGNORE_DOMAIN_IDS = ()",
        ]
        try:
            await self._server.execute(*statements)
        except Conflict as error:
            if server_code(error) not in UNREADABLE_REPLICA_FILES:
                raise
            await self._server.execute("RESET SLAVE ALL", *statements)
        await self._server.start_receiver(
            f"START SLAVE UNTIL master_gtid_pos = '{until}'" if until else "START SLAVE"
        )

    def _may_acknowledge(self, address: Address | None) -> bool:
        """Whether a receiver that connects to `address` would notice a failed sync."""
        is_relayed = address is not None and address == self._relay.address
        return is_relayed or self._settings.dialect.engine == "mysql"

    def _acknowledging(self, address: Address | None, *, is_on: bool) -> list[str]:
        """Return the statements for a stopped receiver that connects to `address`.

        Either the relay or the server itself syncs before each acknowledgement.
        """
        is_on = is_on and self._may_acknowledge(address)
        switch = f"SET GLOBAL {self._settings.dialect.ack_switch} = {int(is_on)}"
        if address is not None and address == self._relay.address:
            return ["SET GLOBAL sync_relay_log = 0", switch]
        if is_on:
            return ["SET GLOBAL sync_relay_log = 1", switch]
        return [switch, f"SET GLOBAL sync_relay_log = {CATCH_UP_SYNC_EVENTS}"]

    async def _switch_acknowledging(
        self, source: NodeId, earlier_status: Status, *, acknowledge: bool
    ) -> None:
        """Restart the receiver, which reads the switch when it starts. The applier keeps running,
        and reading the status syncs what was received so far."""
        await self._receiver.stop_receiving()
        await self._server.finish_health_check()  # It might report "receiving and acknowledging".
        address = earlier_status.upstream.address if earlier_status.upstream else None
        await self._server.execute(*self._acknowledging(address, is_on=acknowledge))
        status = await self._server.status()
        if are_threads_down(status.upstream):
            raise Conflict(
                "the applier stopped meanwhile: starting a thread would lose the relay log",
                hint="The agent replays the relay log and tries again.",
            )
        replica = self._settings.dialect.replica
        await self._server.start_receiver(f"START {replica} IO_THREAD{self._start_options(source)}")
        if acknowledge:
            await self._acknowledge_received(source, status)

    async def _acknowledge_received(self, source: NodeId, stopped: Status) -> None:
        """Acknowledge, on a connection of its own, what had arrived when the receiver was stopped.

        The restarted receiver acknowledges only new transactions, so a commit could go on waiting.
        """
        query = partial(
            acknowledge_received,
            stopped=stopped,
            dialect=self._settings.dialect,
            server_id=self._acknowledging_id(),
        )
        with suppress(PrimacyError):  # A primary whose commits then stay blocked steps down.
            await self._query_peer(source, self._version_for(source), "acknowledgement", query)

    def _acknowledging_id(self) -> int:
        """Return the server ID for the connection that sends a late acknowledgement.

        It is 0, for none, because MariaDB would end the receiver's connection if a second one had
        the same server ID.
        """
        return 0


def _require_writes_ended(status: Status) -> None:
    """Raise `Conflict` unless writes are disabled and no commit is waiting.

    With semi-synchronous replication off, a new commit would be confirmed and then lost. A waiting
    commit would block `SET GLOBAL read_only` indefinitely.
    """
    if status.is_read_only and not (status.sends_semi_sync and status.waiting_commits):
        return
    waiting = f", and {status.waiting_commits} commit(s) wait" if status.waiting_commits else ""
    writes = "disabled" if status.is_read_only else "enabled"
    raise Conflict(
        f"this server cannot become a replica: writes are {writes}{waiting}",
        hint="The server must be demoted or killed first.",
    )


def unlocking(excluded: frozenset[NodeId]) -> list[str]:
    """Return unlogged statements that unlock the nodes that this server excluded as primary.

    The locks are local, and would delay those nodes if this server were promoted again.
    """
    if not excluded:
        return []
    accounts = [replication_account(node) for node in sorted(excluded)]
    return [
        "SET SESSION sql_log_bin = 0",
        *(f"ALTER USER '{account}'@'%' ACCOUNT UNLOCK" for account in accounts),
        "SET SESSION sql_log_bin = 1",
    ]


def _read_history(connection: Connection) -> History:
    # Read the end first, so that an epoch row written meanwhile lies beyond it.
    found = rows(
        connection,
        "SELECT @@global.gtid_binlog_pos AS logged, @@global.gtid_slave_pos AS replicated",
    )[0]
    end = max(sequence_of(str(found["logged"] or "")), sequence_of(str(found["replicated"] or "")))
    return History(available_epochs(connection), end)
