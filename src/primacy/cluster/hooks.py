"""Runs the operator's `role_changed` command when this node's role changes.

Commands run one at a time, each in its own session, which is killed after `timeout_s`. Their output
and exit code are logged, but a failover never waits for them. If notifications pile up, the oldest
is dropped.
"""

import asyncio
import contextlib
import os
import signal
from collections import deque
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.cluster.roles import RoleSeen
from primacy.model import NodeId
from primacy.telemetry import Event, Sink, Value

WAITING_MAX = 8
"""The maximum number of queued role changes."""

OUTPUT_BYTES_MAX = 4096
"""The output kept per run. The rest is read and discarded, so that the command never blocks."""

REAPED_WITHIN_S = 2.0
"""How long to wait after SIGKILL. Only a process stuck in the kernel takes longer."""

SEARCH_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True, kw_only=True)
class HookSettings:
    cluster: str
    node: NodeId
    command: tuple[str, ...]
    """The program and its arguments, run without a shell. Empty if there is no hook."""
    timeout_s: float = 10.0


class Hooks:
    """A queue of role changes. The agent calls `notify`, and a separate task runs `run`."""

    def __init__(self, settings: HookSettings, *, clock: Clock, events: Sink) -> None:
        self._settings = settings
        self._clock = clock
        self._events = events
        self._waiting: deque[RoleSeen] = deque()
        self._wake = asyncio.Event()
        self._last_role: RoleSeen | None = None

    def notify(self, seen: RoleSeen) -> None:
        """Queue the hook if the role has changed.

        The first role is always reported, because a previous agent's hook may have set up another.
        """
        is_same_role = self._last_role is not None and seen.role == self._last_role.role
        if is_same_role or not self._settings.command:
            return
        self._last_role = seen
        if len(self._waiting) >= WAITING_MAX:
            dropped = self._waiting.popleft()
            self._events(Event("hook-dropped", {"role": dropped.role, "epoch": dropped.epoch}))
        self._waiting.append(seen)
        self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._waiting:
                await self._run_one(self._waiting.popleft())

    async def _run_one(self, seen: RoleSeen) -> None:
        began_s = self._clock.now_s()
        fields: dict[str, Value] = {"role": seen.role, "epoch": seen.epoch}
        try:
            process = await asyncio.create_subprocess_exec(
                *self._settings.command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,
                env=self._environment(seen),
            )
        except OSError as error:
            self._events(Event("hook-failed", fields | {"reason": str(error)}))
            return
        output = bytearray()
        outcome = "ended"
        try:
            async with asyncio.timeout(self._settings.timeout_s):
                await _read_output(process, output)
                await process.wait()
        except TimeoutError:
            outcome = "killed"
        finally:
            await _kill_group(process)
        for line in output.decode(errors="replace").splitlines():
            self._events(Event("hook-said", {"line": line}))
        code = -1 if process.returncode is None else process.returncode
        took_s = self._clock.now_s() - began_s
        self._events(Event("hook-ended", fields | {"how": outcome, "code": code, "took_s": took_s}))

    def _environment(self, seen: RoleSeen) -> dict[str, str]:
        """Return the command's complete environment. Nothing is inherited."""
        return {
            "PATH": SEARCH_PATH,
            "LC_ALL": "C.UTF-8",
            "PRIMACY_CLUSTER": self._settings.cluster,
            "PRIMACY_NODE": self._settings.node,
            "PRIMACY_ROLE": seen.role,
            "PRIMACY_EPOCH": str(seen.epoch),
            "PRIMACY_PRIMARY": seen.primary or "",
        }


async def _read_output(process: asyncio.subprocess.Process, output: bytearray) -> None:
    if process.stdout is None:
        return
    while chunk := await process.stdout.read(OUTPUT_BYTES_MAX):
        output.extend(chunk[: OUTPUT_BYTES_MAX - len(output)])


async def _kill_group(process: asyncio.subprocess.Process) -> None:
    """Kill the command's process group, even if the command itself has exited."""
    with contextlib.suppress(ProcessLookupError):  # The whole group has already exited.
        os.killpg(process.pid, signal.SIGKILL)
    try:
        async with asyncio.timeout(REAPED_WITHIN_S):
            await process.wait()
    except TimeoutError:
        return  # It is stuck in the kernel. The loop's child watcher will reap it.
