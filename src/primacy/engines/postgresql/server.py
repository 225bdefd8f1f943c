"""Starts, stops, reconfigures and samples one PostgreSQL server.

The server always starts as a standby without an upstream. Only a promotion under the lease makes
it writable, so a restart can never produce a second primary. The one exception is a server that has
just been promoted, and restarts to lower its limits before it admits any client.

A `Role` (`config_file.py`) is what the server is configured to do. `configure` changes it by
rewriting the files and reloading. A `Sample` is one reading of the server, and `until` polls for a
condition on samples. A standby is *detached* while it has no upstream, so that its WAL stands
still. *Overrides* are the settings of ALTER SYSTEM. `Server` also holds the state that the engine's
other parts share.

`seals.notes` is the node's durable record of its epochs and starts. `notices` are messages for the
operator. A *tail* is the WAL beyond the *fork* at which a later timeline has left this server's
own. A role `is_repairing` while the server streams only to become consistent after pg_rewind.
"""

import asyncio
import math
import os
import shutil
import signal
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.engines.node_state import NodeStateFile
from primacy.engines.occupancy import Occupancy
from primacy.engines.postgresql import backends, sequences, slots, unlogged
from primacy.engines.postgresql.commit_log import check_commit_log
from primacy.engines.postgresql.config_file import (
    OVERRIDES_NAME,
    Role,
    overrides,
    owned_limits,
    read_role,
    synchronises_slots,
    write_files,
    write_owned,
)
from primacy.engines.postgresql.connection import QUERY_S, LockedOut, local_pool
from primacy.engines.postgresql.notices import Notices, listed
from primacy.engines.postgresql.parameters import DEFAULTS, FIXED, STANDBY_MINIMUMS
from primacy.engines.postgresql.programs import Programs
from primacy.engines.postgresql.sample import QUERY, Receiver, Sample, Stream
from primacy.engines.postgresql.server_log import ServerLog, is_about_data
from primacy.engines.postgresql.settings import DATABASES, PostgresSettings
from primacy.engines.postgresql.timelines import History, format_lsn
from primacy.engines.postgresql.wal import Wal
from primacy.engines.postgresql.wal_tail import WalTail, holds_wal, keep_segments
from primacy.engines.process import ServerProcess
from primacy.engines.seals import NO_EPOCH, Seals
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.net.names import known
from primacy.runtime.activity import ProgressWatch
from primacy.runtime.files import make_open_folder, replace_file
from primacy.runtime.threads import to_its_end
from primacy.runtime.wait import wait_until
from primacy.telemetry import Event, Sink, ignore

PROMOTING_NAME = "promoting"
START_S = 3600.0
STOP_S = 60.0
"""`START_S` and `STOP_S` limit the time without progress, not the whole start or stop."""
POLL_FIRST_S = 0.002
POLL_MAX_S = 0.05
SET_ASIDE_SHOWN_S = 86_400.0
"""For how long the operator is told of settings or WAL that were set aside."""
NO_SQL_QUERY_S = 0.5
"""The time limit of a sample's query while the server `lacks_sql`."""
NO_SQL_AFTER_S = 3.0
"""How long recovery must stand still before a server that refuses SQL counts as started."""
REPLAY_STUCK_S = 5.0
"""How long recovery may find no more WAL before the end that the files seemed to have."""

_RELOAD_ERRORS = """
SELECT string_agg(problem, '; ') FROM (
  SELECT format('pg_hba.conf line %s: %s', line_number, coalesce(error, 'invalid rule'))
  FROM pg_hba_file_rules WHERE type IS NULL
  UNION ALL
  SELECT format('%s: %s', name, error) FROM pg_file_settings LEFT JOIN pg_settings USING (name)
  WHERE error IS NOT NULL AND name IS NOT NULL AND context IS DISTINCT FROM 'postmaster'
) AS found (problem)
"""
_PENDING = """
SELECT json_agg(json_build_array(name, current_setting(name), boot_val)) FROM pg_settings
WHERE pending_restart OR name = ANY(%s)
"""


class Server:
    """The server process of one node, with its files and the agent's connections to it.

    Other modules of this package set these fields: `standby.py` clears `may_await_tail`,
    `handover.py` sets `has_handed_over`, `upgrade/upgrader.py` sets `donor_version`,
    `failover_slots.py` sets `unwanted_slots`, and `repairs.py` and `primary.py` keep
    `has_heartbeat_table`. `kill` resets the fields that describe one run of the server.
    """

    stream: Stream | None = None
    """This standby's positions as its upstream knows them. Used only while it `lacks_sql`."""
    may_await_tail = False
    """Recovery may not have noticed yet that the WAL beyond a fork was erased."""
    primary_pages = (0, 0)
    """The LSN up to which the sequences are exact, and the end of the WAL, for `sequences.find`.

    Both are 0 unless this agent has started the server on a primary's data.
    """

    donor_version = 0
    """The major version of the node that is cloned next, if known."""
    pending_settings: Sequence[str] = ()
    """What the server last answered about the settings that it does not run with."""
    limits_to_lower: Sequence[str] = ()
    """Those of them that only a restart as the primary can change."""
    latest_sample: Sample | None = None
    """What `sample` last read through SQL, or None if that has failed since."""
    occupancy: Occupancy | None = None

    def __init__(self, settings: PostgresSettings, clock: Clock, events: Sink = ignore) -> None:
        self.settings = settings
        self.clock = clock
        self.layout = settings.layout
        self.programs = Programs(settings)
        self.wal = Wal(settings, self.programs)
        self.seals = Seals(NodeStateFile(self.layout.notes))
        self.sql = local_pool(settings, lambda: self.version)
        self._health = local_pool(settings, lambda: self.version)
        """A pool for samples alone, so that they need not wait behind other statements."""
        self.log = ServerLog(self.layout)
        self.events = events
        self.notices = Notices(clock, events)
        self.process = ServerProcess(
            self.layout.guard,
            page=settings.page,
            port=settings.peer(settings.node).port,
            launcher=settings.launcher,
            unix_user=settings.unix_user if settings.owner else None,
        )
        self.role = Role()
        """The role that was written last. `Sample.role` is the one in effect."""
        self.wal_end = 0
        """The end of the last complete record when the WAL last stood still."""
        self.is_detached = False
        """Nothing has been received or written since `wal_end` was determined."""
        self.is_starting = False
        self.lacks_sql = False
        """Recovery has reached the end of the WAL, but the agent cannot log in until the server
        gets more WAL or is promoted. A transaction with many subtransactions across the last
        checkpoint has this effect, and so do a locked catalog and changes to the agent's roles."""
        self.is_locked_out = False
        """The last sample failed because the server refused all of the agent's logins."""
        self.has_handed_over = False
        """The server has been shut down for a switchover or upgrade, and may still be exiting."""
        self.has_heartbeat_table = True
        self.heartbeat_error = ""
        """Why that table cannot be updated, other than for a lock."""
        self.start_error = ""
        """Why the last start failed, if a new copy of the data would not help."""
        self.settings_error = ""
        self._owned_limits = owned_limits(settings)
        self.unwanted_slots: list[str] = []
        """The replication slots whose files the next start removes."""
        self._recovery: ProgressWatch | None = None
        self._out_of_wal: tuple[int, float] | None = None
        """The position at which recovery has run out of WAL, and since when."""
        self._writing = asyncio.Lock()

    @property
    def version(self) -> int:
        return self.layout.version

    @property
    def synchronises_slots(self) -> bool:
        return synchronises_slots(self.settings, self.version)

    @property
    def pid(self) -> int:
        """The postmaster's process ID, or 0 if it is not running."""
        return guarded.database.name.pid if (guarded := self.process.guarded) else 0

    def close_connections(self) -> None:
        self.sql.close()
        self._health.close()

    def prefer_database(self, name: str) -> None:
        self.sql.prefer(name)
        self._health.prefer(name)

    def record_login(self) -> None:
        """Tell this node's other processes which role and database work."""
        path = self.layout.login_file
        login = (self.sql.user, self.sql.database)
        if login == (self.settings.superuser, DATABASES[0]):
            path.unlink(missing_ok=True)
        elif not path.exists() or tuple(path.read_text().split()) != login:
            replace_file(path, [" ".join(login).encode()], mode=0o644)

    def require_running(self) -> None:
        if not self.process.is_alive():
            raise Conflict("the server is not running", hint="Start it first.")

    def make_directories(self) -> None:
        make_open_folder(self.layout.run)
        self.layout.guard.mkdir(mode=0o700, exist_ok=True)
        for path in (self.layout.sockets, self.layout.collected_logs):
            path.mkdir(mode=0o700, exist_ok=True)
            if owner := self.settings.owner:
                os.chown(path, *owner, follow_symlinks=False)
        if files := self.settings.tls_files:
            files.install()

    async def attach(self) -> bool:
        """Take over the server that a previous agent started, and return whether there is one."""
        if await self.process.attach():
            try:
                role = read_role(self.settings)
                self.role = msgspec.structs.replace(role, owned_limits=self._owned_limits)
            except OSError, IndexError, msgspec.DecodeError:
                await self.kill()  # A server in an unknown role cannot be managed.
                return False
            return True
        await backends.kill_backends(self.settings)
        return False

    async def start(self, role: Role | None = None) -> None:
        """Start the server unless it is running, and wait until it has replayed its WAL.

        If it fails for another reason than its data, it is tried again without ALTER SYSTEM's
        settings. Raises `Rejected` if that fails too.
        """
        self.is_starting = True
        try:
            try:
                await self._start(role)
            except Rejected as error:
                if is_about_data(error.what) or not await self._start_without_overrides(role):
                    self.start_error = "" if is_about_data(error.what) else error.what
                    raise
            self.start_error = ""
        finally:
            self.is_starting = False

    async def _start_without_overrides(self, role: Role | None) -> bool:
        """Try to start without ALTER SYSTEM's settings, and return whether that worked.

        A user could undo them only in a running server. If the start fails anyway or is
        interrupted, they are put back.
        """
        path = self.layout.pgdata / OVERRIDES_NAME
        if not (names := overrides(self.layout.pgdata)):
            return False
        reason = self.log.last_error()
        set_aside = path.rename(path.with_suffix(".failed"))
        try:
            await self._start(role)
        except BaseException as error:
            set_aside.rename(path)
            if isinstance(error, Rejected):
                return False
            raise
        self.notices.add(
            f"its server could not start ({reason}), and runs without ALTER SYSTEM's values for"
            f" {listed(names)}",
            f"They are in {set_aside}. Put those that you need in primacy.toml.",
            for_s=SET_ASIDE_SHOWN_S,
        )
        return True

    async def _start(self, role: Role | None) -> None:
        if not self.process.is_alive():
            await self._launch(role or Role())
        await self._until_ready()

    async def restart_as_primary(self, role: Role, *, lowering: Collection[str]) -> None:
        """Start a primary that is closed in `role`, with the configured values of some limits.

        If it cannot start with them, as with too many prepared transactions, it keeps the others.
        """
        kept = {name: value for name, value in role.minimums.items() if name not in lowering}
        self.is_starting = True
        try:
            try:
                await self._start_primary(msgspec.structs.replace(role, minimums=kept))
            except Rejected as error:
                self.notices.add(
                    f"{listed(lowering)} could not be lowered: {error.what}",
                    "Remove the cause and apply the file again, or choose a higher value.",
                )
                await self._start_primary(role)
        finally:
            self.is_starting = False

    async def _start_primary(self, role: Role) -> None:
        await self.kill()
        self.role = role
        await to_its_end(self._prepare_start)
        await self._run_postmaster()
        await self._until_ready()

    async def _until_ready(self) -> None:
        await self.process.ready(
            self._check_ready,
            within_s=START_S,
            clock=self.clock,
            last_output=self.log.last_error,
            log=self.layout.log,
        )
        # With this file, `pg_ctl restart` would start a writable server without a guard.
        (self.layout.pgdata / "postmaster.opts").unlink(missing_ok=True)

    async def _launch(self, role: Role) -> None:
        """Check and prepare the data directory, and start the postmaster as a standby in `role`."""
        await self.kill()
        pgdata = self.layout.pgdata
        self.wal_end = 0 if role.is_repairing else await self.wal.end()
        control = await self.programs.control_data(pgdata)
        if not role.is_repairing:
            await check_commit_log(self.wal, self.programs, control)
        configured = {**DEFAULTS, **overrides(pgdata), **self.settings.parameters}
        # A standby cannot start with lower limits than those in the control file, so raise them.
        # A value that is no plain number cannot be compared, and is replaced too.
        minimums = {}
        for name, (label, default) in STANDBY_MINIMUMS.items():
            value = str(configured.get(name, default))
            if not value.isdecimal() or int(value) < int(control[label]):
                minimums[name] = int(control[label])
        retention_mb = await asyncio.to_thread(slots.retention_mb, self.settings)
        bound_addresses = known(self.settings.listen_host).addresses
        self.role = msgspec.structs.replace(
            role,
            minimums=minimums,
            owned_limits=self._owned_limits,
            retention_mb=retention_mb,
            bound=bound_addresses,
        )
        if self.wal_end:
            await self._remove_later_timelines()
        notes = self.seals.notes
        # `led_epoch` is noted before a promotion, and `led_from` after it has advanced the
        # sequences. In between, the data is a primary's, but its sequences may still be behind.
        is_half_promoted = notes.led_epoch and not notes.led_from
        exact_lsn = 0 if is_half_promoted else sequences.exact_until(pgdata)
        self.primary_pages = (exact_lsn, self.wal_end if exact_lsn else 0)
        await to_its_end(self._prepare_standby)
        self.is_detached = role.upstream is None
        self._recovery = self._out_of_wal = None
        await self._run_postmaster()

    async def _run_postmaster(self) -> None:
        argv = [self.programs.path("postgres"), "-D", str(self.layout.pgdata)]
        argv.append(f"--config-file={self.layout.config_file}")
        # The command line takes precedence over ALTER SYSTEM.
        argv += [f"--{name}={value}" for name, value in (self.role.minimums | FIXED).items()]
        await self.process.start(argv, has_death_pipe=True)

    async def _remove_later_timelines(self) -> None:
        """Set aside the timelines that recovery cannot reach, which may have been abandoned."""
        wal, folder = self.wal, self.erased_wal_folder(self.wal_end)
        paths = wal.later_files(self.wal_end)
        size = wal.segment_bytes
        if segments := [path for path in paths if await asyncio.to_thread(holds_wal, path, size)]:
            await to_its_end(keep_segments, segments, folder)
            self._note_erased(self.wal_end, folder)
            if wal.hole(wal.history(), self.wal_end) is not None:
                self.notices.add(
                    f"it could not replay the WAL beyond a hole at {format_lsn(self.wal_end)}",
                    f"That WAL is kept in {folder}. If the primary that wrote it has failed since,"
                    " look there for lost commits with pg_waldump.",
                    for_s=SET_ASIDE_SHOWN_S,
                )
        for path in paths:
            await to_its_end(path.unlink, missing_ok=True)

    def erased_wal_folder(self, lsn: int) -> Path:
        return self.layout.diverged / f"wal-{lsn:016X}-{self.seals.notes.starts}"

    def _note_erased(self, lsn: int, folder: Path) -> None:
        self.events(Event("postgresql-wal-erased", {"lsn": format_lsn(lsn), "copy": str(folder)}))

    def _prepare_start(self) -> None:
        """Remove the previous server's leftovers, and write the configuration."""
        layout = self.layout
        self.make_directories()
        # Every process of the previous server is gone, but its PID may be a zombie's or reused.
        stale = [layout.pgdata / "postmaster.pid", layout.pgdata / "promote"]
        stale += [layout.run / PROMOTING_NAME, *layout.sockets.glob(".s.PGSQL.*")]
        for path in stale:
            path.unlink(missing_ok=True)
        write_files(self.settings, self.role, self.version)
        self.log.begin()
        self.seals.note(starts=self.seals.notes.starts + 1, following_epoch=NO_EPOCH)

    def _prepare_standby(self) -> None:
        layout = self.layout
        while self.unwanted_slots:
            slot = layout.pgdata / "pg_replslot" / self.unwanted_slots.pop()
            with suppress(FileNotFoundError):  # A start removes what an interruption leaves.
                shutil.rmtree(slot.rename(slot.with_suffix(".tmp")))
        self.wal.fill_histories(self.wal.history().timeline)
        write_owned(layout.pgdata / "standby.signal", "", self.settings.owner)
        # A standby empties unlogged tables, so keep those of a primary that stopped cleanly.
        if self.wal.is_shut_down:
            unlogged.set_aside(layout)
        else:
            unlogged.discard(layout)
        self._prepare_start()

    async def _check_ready(self) -> None:
        """Return if the start is complete, and otherwise raise `Unavailable`.

        It is complete once the WAL is replayed, or replay is paused or delayed. A detached server
        that refuses SQL also counts as started once its recovery stands still; see `lacks_sql`.
        """
        try:
            if self.layout.status != "ready":
                raise Unavailable("the server is starting", hint="Wait for recovery to finish.")
            sample = await self.sample(NO_SQL_AFTER_S)
        except Unavailable:
            if self.lacks_sql:
                return
            if not self.is_detached or self._recovery_idle_s() < NO_SQL_AFTER_S:
                raise
            self.lacks_sql = True
            return
        is_held_back = sample.startup.wait in ("RecoveryPause", "RecoveryApplyDelay")
        is_replaying = sample.in_recovery and not is_held_back
        if is_replaying and sample.replayed < self.wal_end:
            await self.check_replay(sample)
            raise Unavailable("the server is replaying WAL", hint="Wait for recovery to finish.")

    async def check_replay(self, sample: Sample) -> None:
        """If a detached server will never reach `wal_end`, stop it and raise `Rejected`."""
        if not sample.startup.is_out_of_wal:
            return
        self.signal(signal.SIGHUP, child=sample.startup.pid)  # It looks at the files again.
        if self._out_of_wal_s(sample.replayed) >= REPLAY_STUCK_S:
            reason = self.log.end_of_wal() or "a segment is missing"
            await self.kill()
            raise Rejected(
                f"recovery stops at {format_lsn(sample.replayed)}, but the WAL ends at"
                f" {format_lsn(self.wal_end)}: {reason}",
                hint="If this lasts, the node is copied again.",
            )

    def _out_of_wal_s(self, lsn: int) -> float:
        """Return how long recovery has been out of WAL at `lsn`, counting from the first call."""
        now_s = self.clock.now_s()
        if self._out_of_wal is None or self._out_of_wal[0] != lsn:
            self._out_of_wal = lsn, now_s
        _, since_s = self._out_of_wal
        return now_s - since_s

    def _recovery_idle_s(self) -> float:
        """Return for how long the startup process has had nothing to replay."""
        if self.log.end_of_wal():  # It reads a torn record again and again, which looks like work.
            return self._out_of_wal_s(self.wal_end)
        now_s = self.clock.now_s()
        pid = backends.startup_process(self.pid)
        if self._recovery is None or not backends.is_sleeping(pid):
            self._recovery = ProgressWatch(pid, now_s) if pid else None
        return self._recovery.idle_s(now_s) if self._recovery else 0.0

    async def stop(self) -> None:
        """Shut down cleanly, or kill the server if that makes no progress."""
        self.close_connections()
        self.signal(signal.SIGINT)
        await self.process.stop(within_s=STOP_S)
        await self.kill()

    async def kill(self) -> None:
        """Kill all of the server's processes, and reset what was known about it."""
        await self.process.kill()
        await backends.kill_backends(self.settings)
        self.prefer_database(DATABASES[0])
        self.role = Role()
        self.is_detached = self.lacks_sql = self.is_locked_out = self.has_handed_over = False
        self.stream = self.latest_sample = self.occupancy = None
        self.may_await_tail = False
        self.pending_settings = self.limits_to_lower = ()
        self.notices.conditions.clear()

    def signal(self, number: int, *, child: int | None = None) -> None:
        """Signal the postmaster, or one of its children."""
        if guarded := self.process.guarded:
            if child is None:
                guarded.database.kill(number)
            else:
                backends.signal_child(guarded.database.name.pid, child, number)

    async def configure(self, **changes: object) -> Sample:
        """Change fields of the role, and wait until the server has loaded them."""
        async with self._writing:
            self.require_running()
            generation = self.role.generation + 1
            role = msgspec.structs.replace(self.role, **changes, generation=generation)
            if role.upstream is not None or role.is_primary:
                self.is_detached = False
                self._out_of_wal = None
            try:
                await to_its_end(self._write_role, role)
            finally:
                self.signal(signal.SIGHUP)
        return await self.until(lambda s: s.role.generation >= generation, "reload its settings")

    async def choose_timeline(self, history: History, text: str, tail: WalTail | None) -> None:
        """Point a detached server's recovery at a later timeline, and erase the `tail` of its own.

        The history file is stored before the erasure. The server still believes that it has
        received the tail, and the file makes the agent restart it before it takes any other role.
        """
        async with self._writing:
            await to_its_end(self.wal.add_history, history, text)
            if tail is not None:
                folder = self.erased_wal_folder(tail.fork)
                await to_its_end(tail.keep, folder)
                self.may_await_tail = True
                self._note_erased(tail.fork, folder)
                await to_its_end(tail.erase, self.settings.owner)
            self.signal(signal.SIGHUP, child=backends.startup_process(self.pid))

    def _write_role(self, role: Role) -> None:
        if role.upstream is not None:
            unlogged.discard(self.layout)
        write_files(self.settings, role, self.version, is_running=True)
        self.role = role

    async def sample(self, within_s: float = QUERY_S) -> Sample:
        """Read the server's state. Raises `Unavailable` if it does not answer or is stopping."""
        self.require_running()
        # A suspended postmaster accepts no new clients, although its backends would still answer.
        if not await wait_until(
            lambda: not backends.is_suspended(self.pid),
            self.clock,
            within_s=min(within_s, self.settings.health_s),
            every_s=POLL_MAX_S,
        ):
            raise Unavailable("the postmaster is suspended", hint="Resume it with SIGCONT.")
        if self.layout.status == "stopping":  # A smart shutdown would wait for the agent for ever.
            self.close_connections()
            raise Unavailable("the server is shutting down", hint="It is started again.")
        try:
            sample = await self._read_sample(within_s)
        except Unavailable as error:
            self.latest_sample = None
            self.is_locked_out = isinstance(error, LockedOut)
            if self.lacks_sql:
                return self._sample_without_sql()
            raise
        self.lacks_sql = self.is_locked_out = False
        self.latest_sample = sample
        return sample

    def _sample_without_sql(self) -> Sample:
        """Make up a sample from the written role and from what the upstream knows."""
        if (stream := self.stream) is None:
            return Sample(role=self.role, replayed=self.wal_end)
        pid = backends.child_titled(self.pid, b"walreceiver")
        receiver = Receiver(pid, "streaming", conninfo=stream.name) if pid else None
        return Sample(
            role=self.role, replayed=self.wal_end, flushed=stream.flushed, receiver=receiver
        )

    async def _read_sample(self, within_s: float) -> Sample:
        """Run the sample's query, and again on a new connection if the role lost its rights."""
        within_s = min(within_s, NO_SQL_QUERY_S) if self.lacks_sql else within_s
        for _ in range(2):
            text = await self._health.value(QUERY, within_s=within_s)
            if (sample := msgspec.json.decode(text, type=Sample)).is_privileged:
                return sample
            self.close_connections()
        raise Unavailable("the agent's role has lost its rights", hint="It logs in again.")

    async def until(
        self,
        holds: Callable[[Sample], object],
        what: str,
        within_s: float | None = QUERY_S,
        *,
        otherwise: Callable[[Sample], Awaitable[None]] | None = None,
    ) -> Sample:
        """Poll until a sample satisfies `holds`. `what` completes "PostgreSQL did not ...".

        `otherwise` is called with each sample that does not.
        """
        deadline_s = self.clock.now_s() + (within_s or math.inf)
        pause_s = POLL_FIRST_S
        while not holds(sample := await self.sample()):
            if self.clock.now_s() > deadline_s:
                raise Unavailable(
                    f"PostgreSQL did not {what} within {within_s} s", hint=f"See {self.layout.log}."
                )
            if otherwise is not None:
                await otherwise(sample)
            await self.clock.sleep(pause_s)
            pause_s = min(1.2 * pause_s, POLL_MAX_S)
        return sample

    async def check_reload(self) -> None:
        """Record why the configured settings could not be loaded. A reload only logs that."""
        self.settings_error = await self.sql.value(_RELOAD_ERRORS) or ""

    async def ask_settings(self) -> None:
        """Ask the server which of the configured values it does not run with."""
        raised = self.role.minimums.keys() & self._owned_limits
        try:
            rows = [] if self.lacks_sql else await self.sql.value(_PENDING, list(raised)) or []
        except Unavailable as error:
            self.pending_settings = [f"its settings could not be read: {error.what}"]
            return
        configured, altered = DEFAULTS | {**self.settings.parameters}, overrides(self.layout.pgdata)
        pending, lower = [], []
        for name, value, default in rows:
            excess = int(value) - int(configured.get(name, default)) if name in raised else None
            if name not in altered and excess != 0:
                pending.append(f"{name} is still {value}, and not as configured")
                lower += [name] if excess and excess > 0 else []
        self.pending_settings, self.limits_to_lower = pending, lower
