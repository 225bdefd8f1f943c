"""The agent's interface to the guard: start or reattach, extend the deadline, await the exit.

`exited` is set as soon as the guard or the database exits. `gone` returns only when the deadline
page is closed and every database process has exited, after which the lease may be released. Only
one agent may use a state directory.

Requests are not retried. They raise `Conflict` if the guard refuses and `OutcomeUnknown` if it does
not answer.

The guard starts the database, and kills it at the deadline. It writes the *deadline page*, on which
an epoch is first *armed* with a deadline, then *open* so that routers pass the database's replies,
and finally *closed*. Its *watchdog* kills the database if the guard itself dies. A `ProcessName` is
a process ID with its start time, and `Watched` a handle on such a process.
"""

import asyncio
import functools
import os
import sys
from contextlib import closing
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

import primacy
from primacy.clock import SystemClock
from primacy.engines.guard.child import GuardSpec, StartRefused, read_spec
from primacy.engines.guard.client import ANSWER_BYTES_MAX, Client, GuardState, confirmed_state
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Epoch
from primacy.runtime.files import replace_file
from primacy.runtime.page import PageReader, close_page
from primacy.runtime.process_tree import kill_together
from primacy.runtime.processes import ProcessName, Watched, boot_id, family, reap, watch
from primacy.runtime.spawn import Launch, launch
from primacy.runtime.threads import to_its_end

START_WITHIN_S = 10.0
KILL_ANSWER_WITHIN_S = 0.25
"""If the guard does not answer `kill` in time, it is killed. Its watchdog does the rest."""
GUARD_LEAVES_WITHIN_S = 1.0
"""How long a guard may outlive its database before it is killed, which is harmless by then."""
PAGE_POLL_S = 0.01
SPEC_NAME = "guard-spec.json"
SOCKET_NAME = "guard.sock"
STATUS_NAME = "guard.json"
LOG_NAME = "guard.log"


class _Status(msgspec.Struct, frozen=True):
    """The fields that are read from the guard's status file."""

    boot: str
    guard: ProcessName
    database: ProcessName


def guard_spec(
    argv: tuple[str, ...],
    *,
    state_dir: Path,
    page_path: Path,
    log_path: Path,
    user: str | None = None,
    environment: dict[str, str] | None = None,
) -> GuardSpec:
    """Build the specification of a guard with its files in `state_dir`, where `attach` looks."""
    return GuardSpec(
        argv=argv,
        page_path=page_path,
        socket_path=state_dir / SOCKET_NAME,
        status_path=state_dir / STATUS_NAME,
        log_path=log_path,
        user=user,
        environment={} if environment is None else environment,
    )


class GuardSupervisor:
    """The agent's handle on a guard and its database. Exiting the context leaves both running."""

    def __init__(
        self,
        *,
        guard: Watched,
        database: Watched,
        client: Client,
        page_path: Path,
    ) -> None:
        """Use `start_guard` or `attach`, from the event loop that should be notified of exits."""
        self.guard = guard
        self.database = database
        self.page_path = page_path
        self.exited = asyncio.Event()
        """Set as soon as the guard or the database exits."""
        self.exit_reason = ""
        self.notes: list[str] = []
        """The precautions that the guard could not take, as of its last answer."""
        self._client = client
        self._cleanup_lock = asyncio.Lock()
        self._is_gone = False
        loop = asyncio.get_running_loop()
        for watched, reason in (
            (guard, "the guard exited"),
            (database, "the database exited"),
        ):
            watched.exit_future(loop).add_done_callback(functools.partial(self._on_exit, reason))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.detach()

    def detach(self) -> None:
        """Disconnect. The guard and the database keep running, and the deadline still applies."""
        self._client.close()
        self.guard.close()
        self.database.close()

    # -- the deadline

    async def arm(self, epoch: Epoch, deadline_s: float) -> GuardState:
        """Set the first deadline of an epoch. `deadline_s` is on CLOCK_BOOTTIME."""
        return await self._request("arm", epoch=epoch, deadline_ns=int(deadline_s * 1e9))

    async def extend(self, epoch: Epoch, deadline_s: float) -> GuardState:
        """Raise the deadline of an armed or open epoch; a lower one changes nothing."""
        return await self._request("extend", epoch=epoch, deadline_ns=int(deadline_s * 1e9))

    async def open(self, epoch: Epoch) -> GuardState:
        """Open the page of an armed epoch. An epoch can be opened only once."""
        return await self._request("open", epoch=epoch)

    async def close(self, epoch: Epoch, *, keep_deadline: bool = False) -> GuardState:
        """Close the epoch permanently.

        With `keep_deadline`, the guard still kills the database at the deadline. Call again without
        it once the engine has confirmed that it is read-only.
        """
        return await self._request("close", epoch=epoch, keep_deadline=keep_deadline)

    async def status(self) -> GuardState:
        return await self._request("status")

    def silent_s(self) -> float:
        """Return how long the guard has left a request unanswered. Call it regularly."""
        return self._client.silent_s()

    # -- shutdown

    async def allow_shutdown(self) -> None:
        """Let a primary shut down cleanly."""
        await self._request("allow_shutdown")

    async def kill(self) -> None:
        """Close the page, kill the database and wait as `gone` does."""
        try:
            async with asyncio.timeout(KILL_ANSWER_WITHIN_S):
                await self._request("kill")
        except TimeoutError, OutcomeUnknown, Conflict:
            # The guard is frozen, dead or controlled by another agent. Its watchdog takes over.
            self.guard.kill()
        await self.gone()

    async def gone(self) -> None:
        """Wait until guard or database has exited, then until the page is closed and every
        process of the database has exited. Processes that are left over are killed.

        Any number of tasks may wait; the page of a successor is left alone.
        """
        await self.exited.wait()
        async with self._cleanup_lock:
            if self._is_gone:
                return
            if not await _exits(self.guard):
                self.guard.kill()
                await self.guard.exited()
            reap(self.guard.name.pid)
            self.close_page_of_dead_guard()
            await see_off(self.guard.name, self.database.name)
            await self.database.exited()
            self._is_gone = True

    def close_page_of_dead_guard(self) -> None:
        """Close the page. Raises `Conflict` if the guard, its only writer, is still running."""
        if not self.guard.has_exited():
            raise Conflict(
                f"the guard {self.guard.name.pid} is running, so only it may write its page",
                hint="Ask it to close the page, or kill it first.",
            )
        close_page(self.page_path)

    # -- internals

    async def _request(self, operation: str, **fields: int) -> GuardState:
        guard_state = await confirmed_state(self._client.send(operation, fields))
        self.notes = guard_state.notes
        return guard_state

    def _on_exit(self, reason: str, exit_future: asyncio.Future[None]) -> None:
        if not exit_future.cancelled():
            self.exit_reason = self.exit_reason or reason
            self.exited.set()


async def start_guard(spec: GuardSpec, *, launcher: Path | None = None) -> GuardSupervisor:
    """Start a guard and its database, detached from this process, and take control of it.

    If `launcher` names a launcher's socket, the guard also runs outside this process's control
    group. Raises `Rejected` if the specification cannot be met, `Conflict` if a running guard holds
    the page, and `Unavailable` on a timeout. Nothing is left running after an error or a
    cancellation.
    """
    state_dir = spec.status_path.parent
    spec_path = state_dir / SPEC_NAME
    await to_its_end(replace_file, spec_path, [spec.encode()])
    guard, reader = await _spawned(spec_path, state_dir / LOG_NAME, launcher)
    # The processes that are killed, with all their descendants, if the start fails.
    leaders = [guard.name]
    try:
        guard_state = await _first_answer(reader)
        leaders.append(guard_state.database)
        return await _handshake(guard, spec)
    except BaseException:
        guard.kill()
        await asyncio.shield(guard.exited())
        reap(guard.name.pid)
        guard.close()
        await see_off(*leaders)
        raise


async def attach(state_dir: Path, page_path: Path | None = None) -> GuardSupervisor | None:
    """Take control of the guard left by an earlier agent, which disconnects that agent.

    If no guard is running, closes its page, kills any remaining database processes and returns
    None. With `page_path`, the guard is found even if its specification is damaged.
    """
    spec = await asyncio.to_thread(_known_spec, state_dir, page_path)
    if spec is None:
        return None
    guard = _page_owner(spec.page_path)
    if guard is None:
        await _clear(spec)
        return None
    try:
        return await _handshake(guard, spec)
    except OutcomeUnknown, Unavailable:
        if not await _exits(guard):
            guard.close()
            raise
        await _clear(spec)  # The guard was already exiting because its database had exited.
        guard.close()
        return None
    except BaseException:
        guard.close()
        raise


async def _exits(guard: Watched) -> bool:
    """Return whether the guard exits within `GUARD_LEAVES_WITHIN_S`."""
    try:
        async with asyncio.timeout(GUARD_LEAVES_WITHIN_S):
            await guard.exited()
    except TimeoutError:
        return False
    return True


async def _handshake(guard: Watched, spec: GuardSpec) -> GuardSupervisor:
    """Connect to a guard, become the agent that it obeys, and return its supervisor."""
    client = await Client.connect(spec.socket_path)
    try:
        guard_state = await confirmed_state(client.send("hello", {"pid": os.getpid()}))
        database = watch(guard_state.database.pid, started=guard_state.database.started)
        if database is None:
            raise Unavailable(
                "the database has exited, and its guard is about to",
                hint=f"Try again; its output is in {spec.log_path}.",
            )
    except BaseException:
        client.close()
        raise
    return GuardSupervisor(guard=guard, database=database, client=client, page_path=spec.page_path)


async def see_off(*leaders: ProcessName) -> None:
    """Kill the remaining processes of a guard and its database together, and wait for them."""

    def remaining() -> list[ProcessName]:
        return [name for leader in leaders for name in family(leader)]

    while names := await asyncio.to_thread(kill_together, remaining):
        for name in names:
            if (process := watch(name.pid, started=name.started)) is not None:
                with closing(process):
                    await process.exited()


async def _first_answer(reader_fd: int) -> GuardState:
    """Read the guard's startup line, and raise if it is missing or reports a failure."""
    try:
        async with asyncio.timeout(START_WITHIN_S):
            line = await _read_line(reader_fd)
    except TimeoutError as error:
        raise Unavailable("the guard did not start in time", hint="Look at guard.log.") from error
    finally:
        os.close(reader_fd)
    if not line.endswith(b"\n"):
        raise Unavailable("the guard died while it started", hint="Look at guard.log.")
    guard_state = msgspec.json.decode(line, type=GuardState)
    if guard_state.ok:
        return guard_state
    error_type = {"rejected": Rejected, "conflict": Conflict}.get(guard_state.kind, Unavailable)
    raise error_type(
        f"the guard did not start: {guard_state.reason}", hint="The database was not started."
    )


async def _read_line(fd: int) -> bytes:
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    line = bytearray()

    def read() -> None:
        chunk = os.read(fd, ANSWER_BYTES_MAX)
        line.extend(chunk)
        if (not chunk or line.endswith(b"\n")) and not done.done():
            done.set_result(None)

    loop.add_reader(fd, read)
    try:
        await done
    finally:
        loop.remove_reader(fd)
    return bytes(line)


async def _spawned(spec_path: Path, log_path: Path, launcher: Path | None) -> tuple[Watched, int]:
    """Run `_spawn` in a thread, as a launcher may be slow. Cancellation kills the new guard."""
    spawning = asyncio.get_running_loop().run_in_executor(
        None, _spawn, spec_path, log_path, launcher
    )
    try:
        return await asyncio.shield(spawning)
    except asyncio.CancelledError:
        guard, reader = await spawning  # If this raises, nothing was started.
        os.close(reader)
        guard.kill()
        await guard.exited()
        reap(guard.name.pid)
        guard.close()
        raise


def _spawn(spec_path: Path, log_path: Path, launcher: Path | None) -> tuple[Watched, int]:
    """Start the guard in its own session, and return it with a pipe from its standard output."""
    reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    log = os.open(log_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    root = str(Path(primacy.__file__).resolve().parent.parent)
    argv = [sys.executable, "-S", "-P", "-m", "primacy.engines.guard", str(spec_path)]
    what = Launch(argv=argv, environment={"PYTHONPATH": root}, stdout=writer, stderr=log)
    try:
        pid = launch(what, launcher=launcher)
    except BaseException:
        os.close(reader)
        raise
    finally:
        os.close(writer)
        os.close(log)
    guard = watch(pid)
    if guard is None:
        os.close(reader)
        raise Unavailable("the guard exited at once", hint=f"Look at {log_path}.")
    return guard, reader


def _known_spec(state_dir: Path, page_path: Path | None) -> GuardSpec | None:
    """Return the specification of an earlier guard, or None if none was started here.

    With `page_path`, only the paths in the result are meaningful, and its command is empty. That is
    enough to find the guard, even if the file is damaged.
    """
    path = state_dir / SPEC_NAME
    if not path.exists():
        return None
    try:
        recorded = read_spec(path)
    except StartRefused as error:
        if page_path is None:
            hint = "Stop the database by hand and remove the file."
            raise Rejected(str(error), hint=hint) from error
        return guard_spec((), state_dir=state_dir, page_path=page_path, log_path=state_dir)
    if page_path is None:
        return recorded
    if os.path.exists(recorded.page_path):  # noqa: PTH110 - a damaged path must not raise.
        page_path = recorded.page_path
    return guard_spec((), state_dir=state_dir, page_path=page_path, log_path=recorded.log_path)


def _page_owner(page_path: Path) -> Watched | None:
    """Return the guard that the page names, or None if it is not running in this boot."""
    if not page_path.exists():
        return None
    try:
        reader = PageReader(page_path)
    except Unavailable:
        return None  # The guard died after creating the page but before writing it.
    try:
        page = reader.read()
    finally:
        reader.close()
    if page.boot != boot_id():
        return None
    guard = watch(page.guard.pid, started=page.guard.started)
    if guard is not None and guard.has_exited():
        guard.close()
        return None
    return guard


async def _clear(spec: GuardSpec) -> None:
    """Clean up after a dead guard: close the page, then kill any database processes."""
    await _close_page(spec.page_path)
    try:
        status = msgspec.json.decode(
            await asyncio.to_thread(spec.status_path.read_bytes), type=_Status
        )
    except FileNotFoundError, msgspec.DecodeError, UnicodeError:
        return  # No guard recorded a database. If one was forked, it died with its guard.
    if status.boot == boot_id().hex():
        await see_off(status.guard, status.database)


async def _close_page(path: Path) -> None:
    """Close the page, with retries: a newly forked child can briefly hold a dead guard's lock."""
    clock = SystemClock()
    give_up_at_s = clock.now_s() + GUARD_LEAVES_WITHIN_S
    while True:
        try:
            close_page(path)
        except Conflict:
            if clock.now_s() >= give_up_at_s:
                raise
            await clock.sleep(PAGE_POLL_S)
        else:
            return
