"""Starts the side processes of `daemon/services.py` and restarts them when they exit or hang.

Like the router, they keep running while the agent restarts. The next agent finds them by their
command lines, and replaces those that have old settings or run another release. A service with a
port is replaced while it serves (`node/service_port.py`). A service that cannot start, for
example because its port is taken, is logged and retried; it never stops the agent.

A command line ends with the service's name and a digest of its settings and release. A process is
*current* if it has the digest that this agent would give it, and *outdated* otherwise.

A service with a `key` starts only once the store has that key. A service *on demand* starts only
when a client connects to its port. A process is *serving* if it still lends its listening socket.
"""

import asyncio
import errno
import signal
import socket
import sys
from contextlib import closing, suppress

from primacy.config.changes import digest
from primacy.config.loader import environment
from primacy.coordination.api import Store
from primacy.daemon.services import PROGRAM, SERVICES, Service, watchdog_socket
from primacy.daemon.watchdog import until_exit
from primacy.errors import PrimacyError
from primacy.model import Address, Revision
from primacy.net.listening import family_of, listens_on, wait_for_client
from primacy.net.network import BACKLOG
from primacy.net.threads import resolve
from primacy.node.components import Components
from primacy.node.service_port import REPLACED, borrow_listener, remove_sockets
from primacy.pauses import doubling
from primacy.runtime import kept_listeners
from primacy.runtime.files import make_open_folder
from primacy.runtime.hangs import HangLimits
from primacy.runtime.processes import (
    ProcessName,
    arguments_of,
    find_processes,
    process_start_time,
    reap,
    watch,
)
from primacy.runtime.release import RELEASE
from primacy.runtime.spawn import SOURCES, Launch, launch
from primacy.telemetry import Event

RESTART_MIN_S = 0.25
RESTART_MAX_S = 30.0
STOP_WITHIN_S = 10.0
SETTINGS_POLL_S = 1.0
# The sections of the configuration that change without a restart of the agent.
LIVE_SECTIONS = {"backup", "notify"}
LIVE_SERVICES = [name for name, service in SERVICES.items() if LIVE_SECTIONS & {*service.sections}]
SERVING_POLL_S = 0.05
# When a process counts as hung: `SERVING` for a service with a port, and `BACKGROUND` for others.
SERVING = HangLimits(blocked_checks=8, cpu_s=30.0)
BACKGROUND = HangLimits(blocked_checks=60, cpu_s=120.0)
"""No client waits for a service without a port, and killing it may discard long work."""


async def supervise_services(parts: Components, store: Store | None = None) -> None:
    """Supervise all services of this node until cancelled. Those with a `key` need `store`."""
    prefix = _command(parts)[1:]
    async with asyncio.TaskGroup() as tasks:
        supervisors = {}
        names = list(SERVICES)
        while True:
            backup, notify = parts.config.backup, parts.config.notify
            # Compare without the interpreter, and without the service's name and digest at the end.
            processes = await asyncio.to_thread(
                find_processes, lambda arguments: arguments[1:-2] == prefix
            )
            for name in names:
                running = [each for each in processes if arguments_of(each.pid)[-2:-1] == [name]]
                supervisor = _Supervisor(parts, name, SERVICES[name])
                supervisors[name] = tasks.create_task(supervisor.run(running, store), name=name)
            # These change without a restart of the agent.
            while parts.config.backup is backup and parts.config.notify is notify:
                await parts.clock.sleep(SETTINGS_POLL_S)
            names = LIVE_SERVICES
            for name in names:
                supervisors[name].cancel()
                await asyncio.wait([supervisors[name]])


async def wait_for_outdated_services(parts: Components) -> None:
    """Wait until `supervise_services` has stopped the `LIVE_SERVICES` that have earlier settings.

    Until then, such a process could write a requested backup or restore point to the old archive,
    with the old key, or send a notification to a channel that has been removed.
    """
    prefix = _command(parts)[1:]
    digests = {name: _Supervisor(parts, name, SERVICES[name]).digest for name in LIVE_SERVICES}

    def is_outdated(arguments: list[str]) -> bool:
        if arguments[1:-2] != prefix:
            return False
        name, its_digest = arguments[-2:]
        return name in digests and its_digest != digests[name]

    deadline_s = parts.clock.now_s() + SETTINGS_POLL_S + 2 * STOP_WITHIN_S
    while parts.clock.now_s() < deadline_s:
        outdated = await asyncio.to_thread(find_processes, is_outdated)
        if not outdated:
            return
        await parts.clock.sleep(SERVING_POLL_S)


def _command(parts: Components) -> list[str]:
    return [sys.executable, "-P", "-m", PROGRAM, "--config", str(parts.path), "--node", parts.node]


class _Supervisor:
    def __init__(self, parts: Components, name: str, service: Service) -> None:
        self._parts = parts
        self._name = name
        config = parts.config
        node = parts.config.node(parts.node)
        self._is_enabled = service.is_enabled(config, parts.node)
        self._is_on_demand = service.is_on_demand
        self._key = service.key
        self._address = None
        if self._is_enabled and service.port is not None:
            self._address = Address(node.listen or node.host, service.port(config, parts.node))
        settings = config.model_dump_json(include={"tls", *service.sections})
        self.digest = digest(
            f"{config.cluster.id}{self._address}{settings}{RELEASE}{config.lease_ttl_s}"
        )
        self._run_dir = config.state_dir(parts.node) / "run"
        self._previous: list[ProcessName] = []
        """Outdated processes with a port, which may still be serving."""

    async def run(self, running: list[ProcessName], store: Store | None) -> None:
        """Take over the service's `running` processes, and keep a current one running.

        - A current process is watched until it exits.
        - Outdated processes are stopped at once if the service has no port or is disabled.
          Otherwise `_start` replaces them.
        """
        running = sorted(running, key=lambda process: process.started)
        newest_digest = arguments_of(running[-1].pid)[-1:] if running and self._is_enabled else []
        current = running.pop() if newest_digest == [self.digest] else None
        # A socket that was kept open across the agent's restart is not needed in these cases.
        if self._address is None or current is not None:
            kept_listeners.release(self._name)
        self._previous = running
        if self._address is None:
            await self._stop_previous()
        async with asyncio.TaskGroup() as tasks:
            for process in self._previous:
                tasks.create_task(self._wait(process))
            if current is not None:
                await self._attend(current)
            await self._keep_running(store)

    async def _keep_running(self, store: Store | None) -> None:
        """Start the service whenever it is needed and has exited, with growing pauses."""
        clock = self._parts.clock
        pauses = doubling(RESTART_MIN_S, RESTART_MAX_S)
        reported = ""
        while self._is_enabled:
            if self._key:
                if store is None:
                    return
                await self._wait_for_key(store, self._key)
            began_s = clock.now_s()
            try:
                await self._attend(await self._start())
                reported = ""
            except (OSError, PrimacyError) as error:
                if str(error) != reported:
                    reported = str(error)
                    event = Event("service-failed", {"service": self._name, "reason": reported})
                    self._parts.events(event)
            if clock.now_s() - began_s > RESTART_MAX_S:
                pauses = doubling(RESTART_MIN_S, RESTART_MAX_S)
            await clock.sleep(next(pauses))

    async def _wait_for_key(self, store: Store, key: str) -> None:
        while True:
            try:
                if (found := await store.range(key)).items:
                    return
                following = Revision(found.revision + 1)
                async with store.watch(key, from_revision=following) as batches:
                    async for batch in batches:
                        if batch.changes:
                            break
            except PrimacyError:  # Other tasks report the store.
                await self._parts.clock.sleep(RESTART_MIN_S)

    async def _start(self) -> ProcessName:
        """Start a process, on the listening socket of an outdated one if possible.

        Otherwise the outdated ones are stopped first, and a service on demand waits for a client.
        """
        if self._address is None:
            return self._launch(None)
        if (borrowed := await self._borrow(self._address)) is not None:
            with borrowed:
                return self._launch(borrowed.fileno())
        await self._stop_previous()
        with await self._listen(self._address) as listener:
            if self._is_on_demand:
                kept_listeners.keep(self._name, listener)
                await wait_for_client(listener)
                kept_listeners.release(self._name)
            return self._launch(listener.fileno())

    async def _borrow(self, address: Address) -> socket.socket | None:
        """Return the listening socket of an outdated process, if it has the right address."""
        for process in self._previous:
            if listener := await asyncio.to_thread(borrow_listener, self._run_dir, process.pid):
                if await asyncio.to_thread(listens_on, listener, address):
                    return listener
                listener.close()
        return None

    async def _is_serving(self, process: ProcessName) -> bool:
        if listener := await asyncio.to_thread(borrow_listener, self._run_dir, process.pid):
            listener.close()
        return listener is not None

    async def _attend(self, process: ProcessName) -> None:
        """Wait until a current process exits. Once it serves, the outdated ones may finish."""
        while self._previous and _send(process, 0) and not await self._is_serving(process):
            await self._parts.clock.sleep(SERVING_POLL_S)
        if _send(process, 0):
            for previous in self._previous:
                if await self._is_serving(previous):
                    # This signal tells it that another process has taken over its port.
                    _send(previous, REPLACED)
            self._previous = []
        await self._wait(process)

    async def _stop_previous(self) -> None:
        while self._previous:
            await self._wait(self._previous.pop(), stop=True)

    async def _listen(self, address: Address) -> socket.socket:
        """Return the socket that was kept across the agent's restart, or else a new one."""
        if (listener := kept_listeners.take(self._name)) is not None:
            if await asyncio.to_thread(listens_on, listener, address):
                return listener
            listener.close()
        config = self._parts.config
        host = address.host
        port = address.port
        own_host = config.node(self._parts.node).host
        for name, node in config.nodes.items():
            if node.host == own_host and port in (node.api_port, *config.ports(name).values()):
                raise OSError(errno.EADDRINUSE, f"node {name} uses port {port} for something else")
        ip = min(await resolve(host), key=family_of)  # Prefers IPv4.
        return socket.create_server(
            (ip, port), family=family_of(ip), backlog=BACKLOG, dualstack_ipv6=host == "::"
        )

    def _launch(self, listener: int | None) -> ProcessName:
        with suppress(OSError):
            make_open_folder(self._run_dir)
        variables = environment()
        variables["PYTHONPATH"] = f"{SOURCES}:{variables.get('PYTHONPATH', '')}".rstrip(":")
        argv = [*_command(self._parts), self._name, self.digest]
        # The launcher can pass a socket only as standard output.
        what = Launch(argv=argv, environment=variables, stdout=listener)
        pid = launch(what, launcher=self._parts.launcher)
        return ProcessName(pid, process_start_time(pid) or 0)

    async def _wait(self, name: ProcessName, *, stop: bool = False) -> None:
        """Wait for a process to exit, and kill it if it hangs. With `stop`, terminate it first."""
        if (process := watch(name.pid, started=name.started)) is None:
            reap(name.pid)
            return
        with closing(process):
            exited = process.exit_future(asyncio.get_running_loop())
            if stop:
                process.kill(signal.SIGTERM)
                await asyncio.wait([exited], timeout=STOP_WITHIN_S)
                process.kill()  # SIGKILL, in case it has not ended in time.
            limits = BACKGROUND if self._address is None else SERVING
            path = watchdog_socket(self._run_dir, name.pid)
            await until_exit(process, f"{self._name} process", path, limits, self._parts.events)
            reap(name.pid)
        remove_sockets(self._run_dir, name.pid)
        self._parts.events(Event("service-exited", {"service": self._name}))


def _send(name: ProcessName, number: int) -> bool:
    """Signal a process, and return whether it is running. Signal 0 only tests that."""
    if (process := watch(name.pid, started=name.started)) is None:
        return False
    with closing(process):
        process.kill(number)
        return not process.has_exited()
