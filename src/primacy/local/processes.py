"""Find and stop the processes of a node on this machine.

Process ids are reused, so a pid file is trusted only if the process also has the expected start
time or command line. Processes that have not written a pid file yet are found by their arguments.
"""

import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.engines.postgresql.shutdown import shut_down as shut_down_postgresql
from primacy.errors import Unavailable
from primacy.node.lifecycle import read_pid_file
from primacy.runtime.process_tree import kill_together, signal_each
from primacy.runtime.processes import ProcessName, arguments_of, family, find_processes, watch
lazy from primacy.engines.mariadb.shutdown import prepare_without_agent

EXIT_WITHIN_S = 30.0
POLL_S = 0.05


class _GuardStatus(msgspec.Struct, frozen=True):
    """The part of the guard's status file that identifies its own process and the database's."""

    guard: ProcessName
    database: ProcessName


def node_parts(state_dir: Path, node: str) -> dict[str, ProcessName]:
    """Return those of the node's agent, router, guard and database that are running."""
    parts = {}
    for part, command in (("agent", "run"), ("router", "router")):
        found = read_pid_file(state_dir / "run" / f"{part}.pid", _runs(command, node))
        if found is not None:
            parts[part] = ProcessName(found.pid, found.started)
    try:
        raw = (state_dir / "guard" / "guard.json").read_bytes()
        status = msgspec.json.decode(raw, type=_GuardStatus)
    except FileNotFoundError, msgspec.DecodeError, UnicodeError:
        return parts
    if is_running(status.guard) and _is_ours(arguments_of(status.guard.pid), state_dir):
        parts["guard"] = status.guard
        if is_running(status.database):
            parts["database"] = status.database
    return parts


def node_processes(state_dir: Path, node: str, config: Path) -> list[ProcessName]:
    """Return every process of a node, including helpers and children, with the agent first."""

    def belongs(arguments: list[str]) -> bool:
        # An agent or router names the configuration and the node. The other processes name a path
        # in the state directory.
        is_named = {str(config), "--node", node} <= {*arguments}
        return _is_ours(arguments, config if is_named else state_dir)

    return _families([*node_parts(state_dir, node).values(), *find_processes(belongs)])


def processes_under(directory: Path) -> list[ProcessName]:
    """Return the primacy daemons that were started with a path in `directory`, and children."""
    return _families(find_processes(lambda arguments: _is_ours(arguments, directory)))


def _runs(command: str, node: str) -> Callable[[list[str]], bool]:
    """Return a test for the arguments of `primacy COMMAND` for this node."""
    spellings = {node, f"--node={node}", f"-n{node}"}
    return lambda arguments: command in arguments and not spellings.isdisjoint(arguments)


def _is_ours(arguments: list[str], path: Path) -> bool:
    """Whether this is a primacy daemon using `path`, as opposed to a user's command or editor."""
    if "-m" not in arguments[:-2]:
        return False
    module, *rest = arguments[arguments.index("-m") + 1 :]
    if module == "primacy.cli.main" and rest[0] not in ("run", "router"):
        return False
    return module.startswith("primacy.") and any(
        each.startswith("/") and Path(each).resolve().is_relative_to(path.resolve())
        for each in rest
    )


def _families(leaders: Iterable[ProcessName]) -> list[ProcessName]:
    """Return the processes with their sessions and descendants, in order, except this one."""
    found: dict[ProcessName, None] = {}
    for leader in leaders:
        if leader not in found:
            found |= dict.fromkeys([leader, *family(leader)])
    return [each for each in found if each.pid != os.getpid()]


def is_running(process: ProcessName) -> bool:
    """Whether the process exists and has not exited."""
    watched = watch(process.pid, started=process.started)
    if watched is None:
        return False
    try:
        return not watched.has_exited()
    finally:
        watched.close()


def send(processes: Iterable[ProcessName], number: signal.Signals) -> None:
    """Signal the processes in order, skipping those that have exited."""
    signal_each(processes, number)


async def terminate(processes: list[ProcessName], clock: Clock, within_s: float) -> None:
    """Ask the processes to exit, and wait until they have or the time is up."""
    send(processes, signal.SIGTERM)
    send(processes, signal.SIGCONT)  # A suspended process would not act on SIGTERM.
    await _exited(processes, clock, clock.now_s() + within_s)


async def kill_all(find: Callable[[], list[ProcessName]], clock: Clock) -> None:
    """Kill what `find` returns, and repeat in case one of them had just started a child."""
    deadline_s = clock.now_s() + EXIT_WITHIN_S
    while processes := find():
        if clock.now_s() > deadline_s:
            raise Unavailable(
                f"processes {', '.join(str(each.pid) for each in processes)} are still running",
                hint="Check whether a service manager restarts them or a disk is hanging.",
            )
        kill_together(processes.copy)
        await _exited(processes, clock, deadline_s)


async def _exited(processes: list[ProcessName], clock: Clock, deadline_s: float) -> None:
    while any(map(is_running, processes)) and clock.now_s() < deadline_s:
        await clock.sleep(POLL_S)


async def stop_node(state_dir: Path, node: str, config: Path, clock: Clock) -> None:
    """Shut a node down cleanly. The agent goes first, or it would restart the others."""
    before = node_processes(state_dir, node, config)
    for part in ("agent", "router", "database"):
        if part == "database":
            await shut_down_postgresql(state_dir, clock)
            await _prepare_mysql(state_dir)
        if process := node_parts(state_dir, node).get(part):
            await terminate([process], clock, EXIT_WITHIN_S)
    await kill_all(
        lambda: [*filter(is_running, before), *node_processes(state_dir, node, config)], clock
    )


async def _prepare_mysql(state_dir: Path) -> None:
    if (state_dir / "data" / "mysql").is_dir():  # Only MariaDB and MySQL have this directory.
        await prepare_without_agent(state_dir)
