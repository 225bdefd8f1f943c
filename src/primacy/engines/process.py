"""Starts, stops and reattaches to a database server that runs under a guard.

At most one server runs per node. The guard and the server keep running when the agent exits, and
`attach` finds them again.
"""

import asyncio
import shutil
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.guard_supervisor import GuardSupervisor, attach, guard_spec, start_guard
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Address
from primacy.runtime.outgoing import cut_outgoing

SEARCH_PATH = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin"
"""Debian installs the server in a directory that is not on every user's PATH."""

READY_POLL_S = 0.01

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
    ) -> None:
        """`port` is the server's client port. If `launcher` is given, it starts the guard."""
        self._guard_dir = guard_dir
        self._page = page
        self._port = port
        self._launcher = launcher
        self._unix_user = unix_user
        self._guarded: GuardSupervisor | None = None

    @property
    def guarded(self) -> GuardSupervisor | None:
        """The guard's supervisor, or None unless both the guard and the server are running."""
        return self._guarded if self.is_alive() else None

    async def attach(self) -> bool:
        """Take over a server left by an earlier agent. Return False if none is running."""
        if not self.is_alive():
            await self._bury()
            self._guarded = await attach(self._guard_dir)
        return self._guarded is not None

    async def start(
        self, argv: Sequence[str], *, environment: Mapping[str, str] | None = None
    ) -> None:
        """Start the server without waiting for it. Raises `Rejected` if it cannot be executed."""
        if self.is_alive():
            raise Conflict("the server is already running", hint="Check its status.")
        await self._bury()
        spec = guard_spec(
            (program_path(argv[0]), *argv[1:]),
            state_dir=self._guard_dir,
            page_path=self._page,
            log_path=self._guard_dir / OUTPUT_NAME,
            user=self._unix_user,
            environment={**(environment or {}), "PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8"},
        )
        try:
            self._guarded = await start_guard(spec, launcher=self._launcher)
        except Conflict:
            await self._end_stray()
            raise

    async def _end_stray(self) -> None:
        """Kill an untracked guard and server that hold the page, so that the next start succeeds.

        A launcher that dies or answers too late can leave them behind.
        """
        stray = await attach(self._guard_dir)
        if stray is not None:
            await stray.kill()
            stray.detach()

    async def ready(
        self,
        ask: Callable[[], Awaitable[object]],
        *,
        within_s: float,
        clock: Clock,
        last_words: Callable[[], str],
        log: Path,
    ) -> None:
        """Wait until the server answers.

        Raises `Rejected` with its last error if it exits, and `Unavailable` on a timeout.
        """
        deadline_s = clock.now_s() + within_s
        while True:
            if not self.is_alive():
                words = last_words().rstrip(".")
                raise Rejected(
                    f"the server ended while it started: {words}", hint=f"Its log is {log}."
                )
            try:
                await ask()
            except (Unavailable, OutcomeUnknown) as error:
                if clock.now_s() >= deadline_s:
                    raise Unavailable(
                        f"no answer {within_s:.0f} s after the start",
                        hint="Crash recovery may still be running. Check the server log.",
                    ) from error
                await clock.sleep(READY_POLL_S)
            else:
                return

    def is_alive(self) -> bool:
        """Return whether a server was started and neither it nor its guard has exited."""
        return self._guarded is not None and not self._guarded.exited.is_set()

    async def kill(self) -> None:
        """Send SIGKILL and wait until every process has exited."""
        if self._guarded is not None:
            await self._guarded.kill()
            await self._bury()

    async def stop(self, *, within_s: float) -> None:
        """Shut down cleanly with SIGTERM, and send SIGKILL after `within_s`."""
        if self._guarded is not None and self.is_alive():
            self._guarded.database.kill(signal.SIGTERM)
        try:
            async with asyncio.timeout(within_s):
                await self._bury()
        except TimeoutError:
            await self.kill()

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

    async def _bury(self) -> None:
        """Wait, without a timeout, until the server has exited, then release its supervisor."""
        guarded = self._guarded
        if guarded is None:
            return
        await guarded.gone()
        if self._guarded is guarded:
            guarded.detach()
            self._guarded = None


def program_path(name: str) -> str:
    """Locate a program. Raises `Rejected` if it is not installed."""
    found = shutil.which(name, path=SEARCH_PATH) if "/" not in name else name
    if found is None or not Path(found).exists():
        raise Rejected(f"{name} is not installed", hint="Install the package that has it.")
    return found
