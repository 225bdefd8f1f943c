"""Starts, stops and reattaches to a database server that runs under a guard.

At most one server runs per node. The guard and the server keep running when the agent exits, and
`attach` finds them again.

The *guard* is the server's parent process, which kills a primary when its lease ends. A
`GuardSupervisor` is the agent's connection to it. A *launcher* is a separate process that starts
the guard on the agent's behalf.
"""

import asyncio
import shutil
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.guard.supervisor import GuardSupervisor, attach, guard_spec, start_guard
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Address, Finding
from primacy.runtime.activity import ProgressWatch, activity
from primacy.runtime.outgoing import cut_outgoing
from primacy.runtime.release import installed_release, note_release

SEARCH_PATH = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin"
"""Debian installs the server in a directory that is not on every user's PATH."""

READY_POLL_S = 0.01
READY_POLL_MAX_S = 0.25
START_SHOWN_AFTER_S = 10.0
"""A start that takes longer than this gets a finding."""
START_STUCK_AFTER_S = 60.0
"""A starting server counts as stuck once it has been idle for this long."""
START_WORK_WITHIN_S = 5.0
"""A server that only retries or refuses connections takes longer to do noticeable work."""

# Files in the guard's directory: the release of primacy that the guard runs, and the server's
# process ID with the `file_stamp` of its program.
RELEASE_NAME = "guard.release"
STAMP_NAME = "program.stamp"
STARTING_NAME = "starting"
"""A file in the guard's directory, from the launch until the server first answers."""

OUTPUT_NAME = "server.out"
"""The file in the guard's directory that receives the server's standard output and error."""


class ServerProcess:
    """A database server under its guard. Use it from one event loop."""

    def __init__(
        self,
        guard_dir: Path,
        *,
        page: Path,
        port: int,
        launcher: Path | None,
        unix_user: str | None = None,
        relay_log: str = "",
    ) -> None:
        """`port` is the server's client port. If `launcher` is given, it starts the guard.

        `relay_log` is the base path of a MariaDB or MySQL relay log, if the guard is to hold back
        acknowledgements until that is synced (`guard/ack_relay.py`). `page` is the deadline page.
        """
        self._relay_log = relay_log
        self._guard_dir = guard_dir
        self._page = page
        self._port = port
        self._launcher = launcher
        self._unix_user = unix_user
        self._guarded: GuardSupervisor | None = None
        self._is_starting = False
        self._progress: ProgressWatch | None = None
        # Reads the server's last output. It is set only while an exit would be unexpected.
        self._last_output: Callable[[], str] | None = None
        self._exit_error = ""
        self._stuck_output = ""  # The server's last output at the time when its start got stuck.
        self.deleted_at_shutdown = ""
        """A file that the server deletes when it begins to shut down.

        If set before a start, the guard has a primary killed at that moment
        (`guard/shutdown_trap.py`).
        """
        self.program_stamp = ""
        """Identifies the file that was started. Empty if that could not be recorded."""

    def exit_error(self) -> str:
        """Return the last output of a server that had started and has then exited by itself."""
        if self._last_output is not None and not self.is_alive():
            with suppress(OSError):
                self._exit_error = self._last_output()
            self._last_output = None
        return self._exit_error

    def forget_exit(self) -> None:
        self._last_output = None
        self._exit_error = ""

    @property
    def is_starting(self) -> bool:
        """Whether the server is alive and has never answered, under this agent or an earlier one.

        Such a server may be recovering, so it never counts as hung.
        """
        return self._is_starting and self.is_alive()

    def answered(self) -> None:
        """Record that the server has answered, so that it no longer counts as starting."""
        if self._is_starting:
            self._is_starting = False
            self._progress = None
            with suppress(OSError):
                (self._guard_dir / STARTING_NAME).unlink()

    def idle_s(self, now_s: float) -> float:
        """Return for how long a starting server has done no noticeable work."""
        if self._guarded is None:
            return 0.0
        pid = self._guarded.database.name.pid
        self._progress = self._progress or ProgressWatch(pid, now_s, within_s=START_WORK_WITHIN_S)
        return self._progress.idle_s(now_s)

    def start_findings(self, now_s: float) -> tuple[Finding, ...]:
        """Describe the progress of a long start."""
        if not self.is_starting or self._guarded is None:
            return ()
        idle_s = self.idle_s(now_s)
        progress = self._progress
        if progress is None or (spent_s := now_s - progress.began_s) < START_SHOWN_AFTER_S:
            return ()
        message = (  # Coarse figures, because each change is written to the store.
            f"its server has been starting for {spent_s // 10 * 10:.0f} s, and has read and written"
            f" {progress.done.io_bytes >> 20} MB"
        )
        remedy = "Wait: recovery is not interrupted while it makes progress."
        if idle_s >= START_STUCK_AFTER_S:
            message += f", but almost nothing for {idle_s // 60:.0f} min"
            message += f". Its log says: {self._stuck_output}" if self._stuck_output else ""
            pid = self._guarded.database.name.pid
            remedy = (
                f"Check its disk and its log. To start it anew, kill process {pid} on its host."
            )
        return (Finding("database", "warning", message, remedy),)

    @property
    def guarded(self) -> GuardSupervisor | None:
        """The guard's supervisor, or None unless both the guard and the server are running."""
        return self._guarded if self.is_alive() else None

    async def attach(self) -> bool:
        """Take over a server left by an earlier agent. Return False if none is running."""
        if not self.is_alive():
            await self._reap()
            self._guarded = await attach(self._guard_dir, self._page)
            self._is_starting = (self._guard_dir / STARTING_NAME).exists()
            with suppress(OSError, ValueError):
                pid, _, stamp = (self._guard_dir / STAMP_NAME).read_text().partition(" ")
                is_current = self._guarded and self._guarded.database.name.pid == int(pid)
                self.program_stamp = stamp if is_current else ""
        return self._guarded is not None

    async def start(
        self,
        argv: Sequence[str],
        *,
        environment: Mapping[str, str] | None = None,
        has_death_pipe: bool = False,
    ) -> None:
        """Start the server without waiting for it. Raises `Rejected` if it cannot be executed."""
        if self.is_alive():
            raise Conflict("the server is already running", hint="Check its status.")
        await self._reap()
        spec = guard_spec(
            (program_path(argv[0]), *argv[1:]),
            state_dir=self._guard_dir,
            page_path=self._page,
            log_path=self._guard_dir / OUTPUT_NAME,
            user=self._unix_user,
            environment={**(environment or {}), "PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8"},
        )
        self._is_starting = True
        self.forget_exit()
        self._progress = None
        with suppress(OSError):  # Only a later agent needs the file.
            (self._guard_dir / STARTING_NAME).touch()
        note_release(self._guard_dir / RELEASE_NAME, installed_release())
        spec = replace(
            spec,
            has_death_pipe=has_death_pipe,
            relay_log=self._relay_log,
            deleted_at_shutdown=self.deleted_at_shutdown,
        )
        self.program_stamp = file_stamp(program_path(argv[0]))
        try:
            self._guarded = await start_guard(spec, launcher=self._launcher)
        except Conflict:
            await self._end_stray()
            raise
        with suppress(OSError):  # Without the file, a later agent compares only versions.
            pid = self._guarded.database.name.pid
            (self._guard_dir / STAMP_NAME).write_text(f"{pid} {self.program_stamp}")

    async def _end_stray(self) -> None:
        """Kill an untracked guard and server that hold the page, so that the next start succeeds.

        A launcher that dies or answers too late can leave them behind.
        """
        stray = await attach(self._guard_dir, self._page)
        if stray is not None:
            await stray.kill()
            stray.detach()

    async def ready(
        self,
        probe: Callable[[], Awaitable[object]],
        *,
        within_s: float,
        clock: Clock,
        last_output: Callable[[], str],
        log: Path,
    ) -> None:
        """Wait until the server answers.

        Raises `Rejected` with its last error if it exits, and `Unavailable` once it has made no
        progress for `within_s`. The server then still counts as starting, and can be awaited again.
        """
        began_s = clock.now_s()
        while True:
            if not self.is_alive():
                output_tail = last_output().rstrip(".")
                raise Rejected(
                    f"the server ended while it started: {output_tail}", hint=f"Its log is {log}."
                )
            try:
                await probe()
            except (Unavailable, OutcomeUnknown) as error:
                now_s = clock.now_s()
                idle_s = self.idle_s(now_s)
                is_stuck = idle_s >= START_STUCK_AFTER_S
                self._stuck_output = (self._stuck_output or last_output()) if is_stuck else ""
                if min(idle_s, now_s - began_s) >= within_s:
                    raise Unavailable(
                        f"the starting server has made no progress for {within_s:.0f} s",
                        hint=f"It keeps running. Check its disk and its log, {log}.",
                    ) from error
                # Poll less often as the start takes longer.
                await clock.sleep(min(READY_POLL_S + (now_s - began_s) / 100, READY_POLL_MAX_S))
            else:
                self.answered()
                self._last_output = last_output
                return

    def is_alive(self) -> bool:
        """Return whether a server was started and neither it nor its guard has exited."""
        return self._guarded is not None and not self._guarded.exited.is_set()

    async def kill(self) -> None:
        """Send SIGKILL and wait until every process has exited."""
        self.forget_exit()
        if self._guarded is not None:
            await self._guarded.kill()
            await self._reap()

    def abort(self, reason: str) -> None:
        """Send SIGKILL without waiting, from any thread. `exit_error` then returns `reason`."""
        if (guarded := self._guarded) is not None:
            self._last_output = lambda: reason
            guarded.database.kill()

    async def stop(self, *, within_s: float) -> None:
        """Shut down cleanly with SIGTERM, and send SIGKILL after `within_s` without progress."""
        self.forget_exit()
        pid = 0
        if self._guarded is not None and self.is_alive():
            self._guarded.database.kill(signal.SIGTERM)
            pid = self._guarded.database.name.pid
        while True:
            before = activity(pid)
            with suppress(TimeoutError):
                async with asyncio.timeout(within_s):
                    return await self._reap()
            if not activity(pid).has_advanced(before):
                return await self.kill()

    def cut_outgoing(self, to: Address, *, only_undelivered: bool = False) -> int:
        """Shut down the server's outgoing connections to an address and return their number.

        `only_undelivered` selects those whose sent data is stuck. Blocks for milliseconds. Raises
        `OSError` if this process lacks the permission.
        """
        if self._guarded is None or not self.is_alive():
            return 0
        return cut_outgoing(
            self._guarded.database,
            to,
            own_port=self._port,
            only_undelivered=only_undelivered,
        )

    async def _reap(self) -> None:
        """Wait, without a timeout, until the server has exited, then release its supervisor."""
        guarded = self._guarded
        if guarded is None:
            return
        await guarded.gone()
        if self._guarded is guarded:
            guarded.detach()
            self._guarded = None


def file_stamp(path: str) -> str:
    """Return a file's size and modification time, which tell two builds of a program apart.

    Installing the same package again keeps the stamp. It is empty if the file cannot be read.
    """
    try:
        info = Path(path).stat()
    except OSError:
        return ""
    return f"{info.st_size}:{info.st_mtime_ns}"


def program_path(name: str) -> str:
    """Locate a program. Raises `Rejected` if it is not installed."""
    path = shutil.which(name, path=SEARCH_PATH) if "/" not in name else name
    if path is None or not Path(path).exists():
        raise Rejected(f"{name} is not installed", hint="Install the package that has it.")
    return path
