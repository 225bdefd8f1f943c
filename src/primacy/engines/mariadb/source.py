"""The primary's operations: epoch rows, acknowledgements, enabling writes, markers and heartbeats.

A commit *waits* from when it is in the binary log until a replica acknowledges it. Nearly
everything that ends this wait also commits the transaction: a hard `KILL`, SIGTERM, and switching
semi-sync off. Its client could then be told of a write that a failover loses. `KILL SOFT` does not
commit it, and only SIGKILL followed by a truncation removes it (`recovery/truncation`). Hence these
rules:

- Semi-sync is not switched off while commits wait, unless the caller asks to release them.
  Otherwise the call raises `Conflict`, and the server must be killed.
- Writes are enabled only once a replica acknowledges. If an acknowledgement is lost, for example
  with a broken connection, the primary is killed. Nothing is lost, since the replica has the
  commit.
- `read_only = 1` waits for long statements and for waiting commits, and blocks all writes
  meanwhile. After `LOCK_TIMEOUT_S` the clients are disconnected, unless commits are waiting.

The server accepts an acknowledgement from any replica. A node whose acknowledgements must not count
is therefore *excluded*, by locking its account on this server only.

The *epoch row* is a primary's first write. A *marker* is a write whose position the members of a
new sync set must reach. `wait_switch` is the variable that makes commits wait, which shows as
`status.sends_semi_sync`, and `ack_switch` the one that makes a replica acknowledge.
"""

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial

from primacy.engines.mariadb.account_repair import nodes_with_accounts
from primacy.engines.mariadb.accounts import is_own_account, replication_account
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import LOCK_WAIT_S, Connection, rows, value
from primacy.engines.mariadb.data_checks import NAMES_SHOWN
from primacy.engines.mariadb.event_scheduler import Scheduler
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.heartbeat import Heartbeat
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import EpochRow, Status, semi_sync_counters
from primacy.engines.mariadb.sequences.advance import PROMOTION_S, advance_sequences
from primacy.engines.mariadb.sequences.catalog import catalog_of
from primacy.engines.mariadb.server import LocalServer, run_as_maintenance
from primacy.engines.mariadb.settings import STRICT_MODE, MariaDbSettings
from primacy.engines.mariadb.sites.identity import begin_own_writes
from primacy.errors import Conflict, InvariantBroken, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.runtime.wait import wait_until

ACKS_MAX = 1
"""MariaDB waits for one acknowledgement from any semi-synchronous replica, and never for more."""
MARKER_WAIT_S = 0.1
"""How long to wait for a marker row. If waiting commits block it, the end of the log is used."""
POLL_S = 0.005
GONE_WAIT_S = 5.0
"""How long to wait for a replica's killed connection to disappear."""
ACKNOWLEDGER_WAIT_S = 1.0
"""How long to wait for a newly recorded replica to start acknowledging. The caller retries."""
LOCK_TIMEOUT_S = 1.0
"""How long a session's locks may delay disabling writes before the session is killed."""
SKIPPED_AFTER_RESET = 1_000_000
"""More transactions than a primary commits between two health checks."""
WAITING_STATE = "Waiting for semi-sync ACK%"

INSERT_EPOCH = "INSERT INTO primacy.epochs (epoch, node, sequence) VALUES (%s, %s, %s)"
_MARK = "UPDATE primacy.marker SET n = n + 1 WHERE id = 1"
_LOG_END = "SELECT @@global.gtid_binlog_pos"
_BLOCKERS = (
    "SELECT ID AS id, USER AS name FROM information_schema.PROCESSLIST"
    " WHERE USER <> 'system user' AND COALESCE(STATE, '') NOT LIKE %s"
)
_HOSTS_OF = "SELECT Host AS host FROM {} WHERE User = %s"


class Source:
    """The local server in its role as a replication source."""

    def __init__(
        self, settings: MariaDbSettings, server: LocalServer, scheduler: Scheduler, notices: Notices
    ) -> None:
        self._settings = settings
        self._server = server
        self._scheduler = scheduler
        self._closed_at: int | None = None
        """The end of the log at the last `disable_writes`. None while writes may be enabled."""
        self._is_disabling_writes = False
        self._writing = threading.Lock()
        self._heartbeat = Heartbeat(settings, server, notices)
        self._notices = notices

    async def write_epoch_row(self, epoch: Epoch, status: Status) -> int:
        """Write the epoch row and return its sequence.

        The row contains its own sequence and the statement requests that sequence, so the server
        refuses it if anything was written since `status`.
        """
        if self._settings.dialect.engine == "mariadb":
            await self._advance_sequences(status.log_end)
        sequence = status.log_end + 1
        node = self._settings.node
        row = EpochRow(epoch, node, sequence)
        written = await self._server.run(lambda c: self._insert_epoch_row(c, row))
        if written != sequence:
            raise InvariantBroken(
                "epoch-row-names-its-place", f"epoch {epoch} begins at {written}, not {sequence}"
            )
        await self._server.exact_status()  # The history now has the row.
        return written

    async def _advance_sequences(self, log_end: int) -> None:
        self._heartbeat.sequences.begin_epoch()
        advance = partial(
            advance_sequences,
            catalog=catalog_of(self._settings.layout.data),
            clock=self._server.clock,
            log_end=log_end,
            within_s=PROMOTION_S,
        )
        if unproven := await run_as_maintenance(self._settings, advance):
            self._notices.add_event(
                "sequences-unchecked",
                "these sequences may repeat values, because the promotion had no time to search"
                f" their columns: {', '.join(map(str, unproven[:NAMES_SHOWN]))}",
                remedy="Advance each past its columns with SETVAL, and index those columns.",
                check="writers",
            )

    def _insert_epoch_row(self, connection: Connection, row: EpochRow) -> int:
        """Log the row under the sequence that it contains, which fails if a write came first."""
        rows(connection, "SET SESSION gtid_domain_id = 0")
        rows(connection, f"SET SESSION binlog_format = ROW, gtid_seq_no = {row.sequence}")
        rows(connection, INSERT_EPOCH, row.epoch, row.node, row.sequence)
        return sequence_of(str(value(connection, "SELECT @@last_gtid")))

    async def be_silent(self, status: Status) -> None:
        """Disable writes, and stop both waiting for and sending acknowledgements."""
        if status.sends_semi_sync and status.waiting_commits:
            raise Conflict(
                f"{status.waiting_commits} commits of an earlier epoch still wait",
                hint="Kill the server: ending the wait would report them as committed.",
            )
        await self._server.execute(
            "SET GLOBAL read_only = 1",
            f"SET GLOBAL {self._settings.dialect.wait_switch} = 0",
            f"SET GLOBAL {self._settings.dialect.ack_switch} = 0",
        )
        self._closed_at = None
        self._is_disabling_writes = False
        self._server.locked_nodes = frozenset()

    def _check_acks(self, acks: int) -> None:
        if not 0 <= acks <= ACKS_MAX:
            raise Rejected(
                f"acks = {acks}: MariaDB waits for at most {ACKS_MAX} acknowledgement",
                hint="The sqlite engine supports any number.",
            )

    async def set_acks(self, acks: int, *, may_release: bool) -> None:
        """Set the number of acknowledgements that a commit needs.

        Raises `Conflict` if that would end the wait of any commit, unless `may_release` is set.
        """
        self._check_acks(acks)
        if not may_release:
            status = await self._server.status()
            if status.sends_semi_sync and status.waiting_commits and acks < status.wait_count:
                raise Conflict(
                    f"{status.waiting_commits} commits wait for an acknowledgement",
                    hint="Ending the wait would report them as committed.",
                )
        await self._set_waiting(acks)

    async def _set_waiting(self, acks: int) -> None:
        """Turn semi-sync on if `acks` is not 0, and otherwise off.

        After a timeout that was set by hand, the switch is on although commits do not wait. Only
        switching it off and on again makes them wait at once.
        """
        switch = self._settings.dialect.wait_switch
        if not acks or not (await self._server.status()).sends_semi_sync:
            await self._server.execute(f"SET GLOBAL {switch} = 0")
        if acks:
            await self._server.execute(f"SET GLOBAL {switch} = 1")

    async def enable_writes(self) -> None:
        """Enable writes. Raises `Unavailable` if commits would wait and no replica acknowledges.

        The first commit would block the log, and with it the copy that a replica may need.
        """
        await self._has_acknowledger()
        self._closed_at = None
        self._is_disabling_writes = False
        await self._scheduler.start()
        strict = f"SET GLOBAL {STRICT_MODE} = {self._settings.is_strict:d}"
        await self._server.execute(strict, "SET GLOBAL read_only = 0")

    async def _has_acknowledger(self) -> None:
        """Wait briefly for an acknowledging replica if one is needed, or raise `Unavailable`."""
        probe = partial(self._server.run, _is_acknowledged)
        clock = self._server.clock
        found: bool = await wait_until(probe, clock, within_s=ACKNOWLEDGER_WAIT_S, every_s=POLL_S)
        if not found:
            raise Unavailable(
                "no replica acknowledges yet, so the first write would block",
                hint="Writes are enabled when one does.",
            )

    async def disable_writes(self) -> int:
        """Disable writes, and return the sequence at which the log ends.

        This takes at most `disable_writes_s` plus the lock timeout of the last attempt.
        """
        self._is_disabling_writes = True
        try:
            end = await self._disable_writes()
        except BaseException:
            self._is_disabling_writes = False
            raise
        self._closed_at = end
        return end

    async def _disable_writes(self) -> int:
        """Stop scheduled events and set `read_only`, killing client sessions between attempts.

        If time runs out or commits are waiting, writes and events are enabled again, and
        `Unavailable` is raised.
        """
        await self._own_writes_end()
        clock = self._server.clock
        deadline_s = clock.now_s() + self._settings.timing.disable_writes_s
        had_events = await self._scheduler.stop()
        attempt = 0
        while True:
            attempt += 1
            try:
                await self._server.execute(
                    f"SET SESSION lock_wait_timeout = {LOCK_TIMEOUT_S:.0f}",
                    "SET GLOBAL read_only = 1",
                    f"SET SESSION lock_wait_timeout = {LOCK_WAIT_S}",
                )
                if self._closed_at is None and await self._server.run(_is_acknowledged):
                    await self._heartbeat.write_final_record()
                return await self._settled_log_end()
            except Unavailable as error:
                if clock.now_s() >= deadline_s or not await self._may_kill_blockers():
                    await self._server.execute("SET GLOBAL read_only = 0")
                    if had_events:
                        await self._scheduler.go_on()
                    raise Unavailable(
                        f"writes could not be disabled in {attempt} attempts: {error.what}",
                        hint="Writes are still enabled. Look for long statements or waiting"
                        " commits.",
                    ) from error
                await self._server.run_on_second_session(_kill_blockers)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """In any thread, let the agent commit, unless `disable_writes` has begun."""
        with self._writing:
            if self._is_disabling_writes:
                raise Conflict("writes are disabled", hint="Try again.")
            yield

    async def _own_writes_end(self) -> None:
        """Wait for a heartbeat, a marker or a check in flight.

        If it is not waiting for an acknowledgement, it is waiting for a lock such as FLUSH TABLES
        WITH READ LOCK, so client sessions are killed.
        """
        clock = self._server.clock
        begun_s = clock.now_s()
        timeout_s = LOCK_TIMEOUT_S
        sessions = self._server.heartbeat_session, self._server.marker_session
        while self._writing.locked() or any(each.is_busy for each in sessions):
            waited_s = clock.now_s() - begun_s
            if waited_s >= self._settings.timing.disable_writes_s:
                raise Unavailable(
                    "a heartbeat of this primary still waits for its acknowledgement",
                    hint="No replica acknowledges. Check the replicas in `primacy status`.",
                )
            if waited_s >= timeout_s and await self._may_kill_blockers():
                await self._server.run_on_second_session(_kill_blockers)
                timeout_s += LOCK_TIMEOUT_S
            await clock.sleep(POLL_S)

    async def _settled_log_end(self) -> int:
        """Return the end of the log, after checking that it is stable and that no commit waits."""
        first = await self._server.status()
        second = await self._server.status()
        is_quiet = (
            second.is_read_only
            and not second.waiting_commits
            and first.logged_text == second.logged_text
        )
        if not is_quiet:
            raise Unavailable(
                "the log still grows although writes are disabled",
                hint="An account with READ ONLY ADMIN is writing. Revoke that privilege.",
            )
        return second.applied_sequence

    async def _may_kill_blockers(self) -> bool:
        """Whether killing sessions can help. A waiting commit would keep its locks anyway."""
        status = await self._server.health()
        return not status.waiting_commits

    async def demote(self) -> None:
        """Stop waiting for replicas, so that the server can become one without a restart.

        Raises `Conflict` if writes are enabled, if a commit waits, if the log has grown since
        writes were disabled, or if an XA transaction is prepared.
        """
        status = await self._server.status()
        if self._closed_at is None or not status.is_read_only:
            raise Conflict("writes are still enabled", hint="Disable writes before demoting.")
        if status.waiting_commits or status.applied_sequence != self._closed_at:
            raise Conflict(
                f"the log moved from {self._closed_at} to {status.applied_sequence},"
                f" {status.waiting_commits} commits wait",
                hint="Kill the server: ending the wait would report them as committed.",
            )
        if await self._server.run(lambda c: rows(c, "XA RECOVER")):
            raise Conflict(
                "a prepared XA transaction may hold read locks that the next primary lacks",
                hint="Restart the server, or they could block its replication for good.",
            )
        await self._server.execute(f"SET GLOBAL {self._settings.dialect.wait_switch} = 0")

    async def write_marker(self) -> int:
        """Write a marker and return the end of the log. The row may not be acknowledged yet."""
        before = await self._log_end()
        try:
            await self._server.marker_session.run(_mark, within_s=MARKER_WAIT_S)
        except Unavailable, OutcomeUnknown, Conflict:  # Its table may also be damaged.
            return max(before, await self._log_end())
        return await self._log_end()

    async def beat(self) -> None:
        if self._is_disabling_writes:
            raise Conflict("writes are disabled", hint="Heartbeats resume with writes.")
        await self._heartbeat.write()

    async def skip_past(self, before: Status) -> None:
        """After the log was reset, continue beyond every position that it may have had.

        The gap makes replicas and the archive take a new copy.
        """

        def query(connection: Connection) -> None:
            begin_own_writes(connection)
            following = before.log_end + SKIPPED_AFTER_RESET
            rows(connection, f"SET SESSION sql_log_bin = 1, gtid_seq_no = {following}")
            rows(connection, _MARK)

        await run_as_maintenance(self._settings, query)

    async def exclude(self, node: NodeId) -> None:
        """Lock a node's account and end its connections, so that it cannot acknowledge."""
        await self._check_account(node)
        account = replication_account(node)
        await self._set_lock(account, "LOCK")
        self._server.excluded |= {node}
        self._server.locked_nodes |= {node}
        await self._end_sessions(account)

    async def _check_account(self, node: NodeId) -> None:
        """Raise `Rejected` for an unknown name. A removed node can still be excluded."""
        is_peer = node in self._settings.peers
        if not is_peer and node not in await run_as_maintenance(
            self._settings, nodes_with_accounts
        ):
            # This raises the error.
            self._settings.peer(node)

    async def _end_sessions(self, account: str) -> None:
        """Kill all sessions of an account and wait until they are gone."""
        clock = self._server.clock
        deadline_s = clock.now_s() + GONE_WAIT_S
        while await self._server.run(lambda connection: _cut(connection, account)):
            if clock.now_s() >= deadline_s:
                raise Unavailable(
                    f"a connection of {account} is still there after {GONE_WAIT_S:.0f} s",
                    hint="It was killed. Try again.",
                )
            await clock.sleep(POLL_S)

    async def admit(self, node: NodeId) -> None:
        """Undo `exclude`."""
        await self._check_account(node)
        self._server.locked_nodes -= {node}
        await self._set_lock(replication_account(node), "UNLOCK")
        self._server.excluded -= {node}

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        """Lock out the unknown accounts that acknowledge commits, and return their names.

        The server counts acknowledging connections, also while it does not wait, but does not name
        them. The accounts are therefore locked and disconnected one at a time. Those that did not
        lower the count only read the log and are unlocked again, unless none has lowered it.

        primacy's own accounts are disconnected but not locked. A client that has their passwords
        controls the cluster anyway.
        """
        # An account is loud if disconnecting it has lowered the count.
        loud: set[str] = set()
        quiet: set[str] = set()
        for account in sorted(accounts):
            before = await self._server.run(_acknowledging_count)
            if not is_own_account(account):
                await self._lock_unknown_account(account, "LOCK")
            await self._end_sessions(account)
            after = await self._server.run(_acknowledging_count)
            (loud if after < before else quiet).add(account)
        if not loud:  # The acknowledging client may have been briefly away, so keep all locked.
            return frozenset(quiet)
        for account in sorted(quiet):
            await self._lock_unknown_account(account, "UNLOCK")
        return frozenset(loud)

    async def _lock_unknown_account(self, account: str, lock: str) -> None:
        """Lock or unlock an account for all of its hosts, on this server only."""
        hosts = _HOSTS_OF.format(self._settings.dialect.accounts_table)

        def query(connection: Connection) -> None:
            rows(connection, "SET SESSION sql_log_bin = 0")
            try:
                for row in rows(connection, hosts, account):
                    rows(connection, f"ALTER USER %s@%s ACCOUNT {lock}", account, row["host"])
            finally:
                rows(connection, "SET SESSION sql_log_bin = 1")

        await self._server.run(query)

    async def _set_lock(self, account: str, lock: str) -> None:
        """Lock or unlock an account without logging it, so that replicas are not affected."""
        await self._server.execute(
            "SET SESSION sql_log_bin = 0",
            f"ALTER USER '{account}'@'%' ACCOUNT {lock}",
            "SET SESSION sql_log_bin = 1",
        )

    async def _log_end(self) -> int:
        return await self._server.run(self._read_log_end)

    def _read_log_end(self, connection: Connection) -> int:
        return sequence_of(str(value(connection, _LOG_END) or ""))


def _mark(connection: Connection) -> None:
    begin_own_writes(connection)
    rows(connection, _MARK)


def _kill_blockers(connection: Connection) -> None:
    for row in rows(connection, _BLOCKERS, WAITING_STATE):
        if not is_own_account(str(row["name"])):
            kill(connection, row["id"])


def _cut(connection: Connection, account: str) -> int:
    """Kill every connection of an account. Returns how many there still were."""
    found = rows(
        connection, "SELECT ID AS id FROM information_schema.PROCESSLIST WHERE USER = %s", account
    )
    for row in found:
        kill(connection, row["id"])
    return len(found)


def _is_acknowledged(connection: Connection) -> bool:
    """Return whether some replica acknowledges, or commits do not wait at all."""
    is_off = semi_sync_counters(connection).get("source_status") != "ON"
    return is_off or _acknowledging_count(connection) > 0


def _acknowledging_count(connection: Connection) -> int:
    return int(semi_sync_counters(connection).get("source_clients", "0"))
