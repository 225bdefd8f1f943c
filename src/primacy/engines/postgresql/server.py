"""Starts, stops, reconfigures and samples one PostgreSQL server.

The server always starts as a standby without an upstream. Only a promotion under the lease makes
it writable, so a restart can never produce a second primary.
"""

import asyncio
import math
import os
import re
import shutil
import signal
from collections.abc import Callable

import msgspec

from primacy.clock import Clock
from primacy.engines.node_state import NodeStateFile
from primacy.engines.postgresql import backends
from primacy.engines.postgresql.config_file import Role, read_role, write_files, write_owned
from primacy.engines.postgresql.connection import QUERY_S, Pool, socket_login
from primacy.engines.postgresql.parameters import DEFAULTS, STANDBY_MINIMUMS
from primacy.engines.postgresql.programs import Programs, data_version
from primacy.engines.postgresql.sample import QUERY, Sample
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.wal import Wal
from primacy.engines.process import ServerProcess
from primacy.engines.seals import NO_EPOCH, Seals
from primacy.errors import Conflict, Unavailable
from primacy.runtime.files import make_open_folder
from primacy.runtime.threads import to_its_end

PROMOTING_NAME = "promoting"
START_S = 3600.0
STOP_S = 60.0
POLL_FIRST_S, POLL_MAX_S = 0.002, 0.05
SNAPSHOT_WAIT_S = 3.0
LOG_BYTES_MAX = 64 << 20
LOG_TAIL_BYTES = 64 << 10

_RELOAD_ERRORS = """
SELECT string_agg(problem, '; ') FROM (
  SELECT format('pg_hba.conf line %s: %s', line_number, coalesce(error, 'invalid rule'))
  FROM pg_hba_file_rules WHERE type IS NULL
  UNION ALL
  SELECT format('%s: %s', name, error) FROM pg_file_settings LEFT JOIN pg_settings USING (name)
  WHERE error IS NOT NULL AND name IS NOT NULL AND context IS DISTINCT FROM 'postmaster'
) AS found (problem)
"""


class Server:
    """The server process of one node, with its files and the agent's connections to it."""

    def __init__(self, settings: PostgresSettings, clock: Clock) -> None:
        self.settings, self.clock, self.layout = settings, clock, settings.layout
        self.programs = Programs(settings)
        self.wal = Wal(settings, self.programs)
        self.seals = Seals(NodeStateFile(self.layout.notes))
        self.sql = Pool(lambda: socket_login(settings))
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
        self.lacks_snapshot = False
        """Recovery is consistent, but accepts no connections until it gets more WAL or is promoted.
        This happens if a transaction with many subtransactions spans the last checkpoint."""
        self._consistent_since_s: float | None = None
        self.settings_error = ""
        self._log_start = 0
        self._writing = asyncio.Lock()

    @property
    def version(self) -> int:
        return data_version(self.layout.pgdata)

    def require_running(self) -> None:
        if not self.process.is_alive():
            raise Conflict("the server is not running", hint="Start it first.")

    def make_directories(self) -> None:
        make_open_folder(self.layout.run)
        for path in (self.layout.guard, self.layout.sockets):
            path.mkdir(mode=0o700, exist_ok=True)
        if owner := self.settings.owner:
            os.chown(self.layout.sockets, *owner)
        if files := self.settings.tls_files:
            files.install()

    async def attach(self) -> bool:
        """Take over the server that a previous agent started, and return whether there is one."""
        if await self.process.attach():
            try:
                self.role = read_role(self.settings)
            except (OSError, IndexError, msgspec.DecodeError):
                await self.kill()  # A server in an unknown role cannot be managed.
                return False
            return True
        await backends.kill_backends(self.settings)
        return False

    async def start(self, role: Role | None = None, *, within_s: float = START_S) -> None:
        """Start the server unless it is running, and wait until it has replayed its WAL."""
        self.is_starting = True
        try:
            if not self.process.is_alive():
                await self._launch(role or Role())
            await self.process.ready(
                self._check_ready,
                within_s=within_s,
                clock=self.clock,
                last_words=self.last_error,
                log=self.layout.log,
            )
        finally:
            self.is_starting = False

    async def _launch(self, role: Role) -> None:
        await self.kill()
        pgdata = self.layout.pgdata
        self.wal_end = 0 if role.is_repairing else await self.wal.end()
        control = await self.programs.control_data(pgdata)
        wanted = {**DEFAULTS, **self.settings.parameters}
        minimums = {
            name: int(control[label])
            for name, (label, default) in STANDBY_MINIMUMS.items()
            if int(control[label]) > int(wanted.get(name, default))
        }
        self.role = msgspec.structs.replace(role, minimums=minimums)
        await to_its_end(self._prepare_files)
        self.is_detached, self._consistent_since_s = role.upstream is None, None
        config = f"--config-file={self.layout.config_file}"
        argv = [self.programs.path("postgres"), "-D", str(pgdata), config]
        await self.process.start(argv, has_death_pipe=True)

    def _prepare_files(self) -> None:
        layout = self.layout
        self.make_directories()
        # Every process of the previous server is gone, but its PID may be a zombie's or reused.
        stale = [layout.pgdata / "postmaster.pid", layout.pgdata / "promote"]
        stale += [layout.run / PROMOTING_NAME, *layout.sockets.glob(".s.PGSQL.*")]
        for path in stale + (self.wal.later_files(self.wal_end) if self.wal_end else []):
            path.unlink(missing_ok=True)
        self.wal.fill_histories(self.wal.history().timeline)
        write_owned(layout.pgdata / "standby.signal", "", self.settings.owner)
        write_files(self.settings, self.role, self.version)
        self._log_start = layout.log.stat().st_size if layout.log.exists() else 0
        self.seals.note(starts=self.seals.notes.starts + 1, following_epoch=NO_EPOCH)

    async def _check_ready(self) -> None:
        try:
            is_ready = (self.layout.pgdata / "postmaster.pid").read_bytes().split()[-1] == b"ready"
        except (OSError, IndexError):
            is_ready = False
        if not is_ready:
            now_s, log = self.clock.now_s(), self._log_tail()
            if "consistent recovery state reached" in log and "waiting for WAL" in log:
                self._consistent_since_s = self._consistent_since_s or now_s
            if (
                not self.is_detached
                or now_s < (self._consistent_since_s or now_s) + SNAPSHOT_WAIT_S
            ):
                raise Unavailable("the server is starting", hint="Wait for recovery to finish.")
            self.lacks_snapshot = True
        sample = await self.sample()
        is_replaying = sample.in_recovery and sample.startup.wait not in (
            "RecoveryPause",
            "RecoveryApplyDelay",
        )
        if is_replaying and sample.replayed < self.wal_end:
            raise Unavailable("the server is replaying WAL", hint="Wait for recovery to finish.")

    async def stop(self) -> None:
        """Shut down cleanly, or kill the server if that takes too long."""
        self.sql.close()
        self.signal(signal.SIGINT)
        await self.process.stop(within_s=STOP_S)
        await self.kill()

    async def kill(self) -> None:
        await self.process.kill()
        await backends.kill_backends(self.settings)
        self.sql.close()
        self.role, self.is_detached, self.lacks_snapshot = Role(), False, False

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
            try:
                await to_its_end(self._write_role, role)
            finally:
                self.signal(signal.SIGHUP)
        return await self.until(lambda s: s.role.generation >= generation, "reload its settings")

    def _write_role(self, role: Role) -> None:
        write_files(self.settings, role, self.version)
        self.role = role

    async def sample(self, within_s: float = QUERY_S) -> Sample:
        self.require_running()
        guarded = self.process.guarded
        if guarded and backends.is_suspended(guarded.database.name.pid):
            raise Unavailable("the postmaster is suspended", hint="Resume it with SIGCONT.")
        try:
            text = await self.sql.value(QUERY, within_s=within_s)
        except Unavailable:
            if self.lacks_snapshot:
                return Sample(role=self.role, replayed=self.wal_end)
            raise
        self.lacks_snapshot = False
        return msgspec.json.decode(text, type=Sample)

    async def until(
        self, holds: Callable[[Sample], object], what: str, within_s: float | None = QUERY_S
    ) -> Sample:
        """Poll until a sample satisfies `holds`. `what` completes "PostgreSQL did not ..."."""
        deadline_s, pause_s = self.clock.now_s() + (within_s or math.inf), POLL_FIRST_S
        while not holds(sample := await self.sample()):
            if self.clock.now_s() > deadline_s:
                raise Unavailable(
                    f"PostgreSQL did not {what} within {within_s} s", hint=f"See {self.layout.log}."
                )
            await self.clock.sleep(pause_s)
            pause_s = min(1.2 * pause_s, POLL_MAX_S)
        return sample

    async def check_reload(self) -> None:
        """Record why the configured settings could not be loaded. A reload only logs that."""
        self.settings_error = await self.sql.value(_RELOAD_ERRORS) or ""

    def rotate_log(self) -> None:
        log = self.layout.log
        if log.stat().st_size > LOG_BYTES_MAX:
            shutil.copy(log, log.with_suffix(".out.1"))
            os.truncate(log, 0)
            self._log_start = 0

    def _log_tail(self) -> str:
        with self.layout.log.open("rb") as file:
            file.seek(max(self._log_start, file.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            return file.read().decode(errors="replace")

    def last_error(self) -> str:
        log = self._log_tail()
        errors = re.findall(r"(?:FATAL|PANIC|DETAIL):  (?!the database system is)(.*)", log)
        return " ".join(dict.fromkeys(errors[-3:] or log.splitlines()[-3:]))
