"""Keeps the router of a host running, beside its agent."""

import asyncio
import json
import signal
import sys
from contextlib import suppress

from primacy.daemon.watchdog import until_exit
from primacy.engines.process import SEARCH_PATH
from primacy.errors import PrimacyError
from primacy.node.components import (
    Components,
    router_digest,
    router_hang_file,
    router_hang_limits,
    router_pid_file,
    router_socket,
)
from primacy.node.lifecycle import find_by_arguments, read_pid_file
from primacy.routing.status_socket import read_router_status
from primacy.runtime.processes import Watched, reap, watch
from primacy.runtime.spawn import SOURCES, Launch, launch
from primacy.telemetry import Event

RESTART_DELAY_S = 0.5
"""A router that exits is started again after this long."""


class RouterSupervisor:
    """Keeps this host's router running and answering.

    A router started by an earlier agent is adopted. If its settings differ, it is restarted and its
    clients must reconnect. The `note` in its pid file is the digest of those settings.
    """

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._pid_file = router_pid_file(parts.config, parts.node)

    async def run(self) -> None:
        parts = self._parts
        path = router_socket(parts.config, parts.node)
        limits = router_hang_limits(parts.config)
        while True:
            watched = self._running() or self._start()
            if watched is not None:
                await until_exit(watched, "router", path, limits, parts.events)
                reap(watched.name.pid)
                watched.close()
                self._report_hang()
                self._parts.events(Event("router-exited", {"node": self._parts.node}))
            await self._parts.clock.sleep(RESTART_DELAY_S)

    async def is_current(self) -> bool:
        """Whether a router with the agent's settings is listening."""
        config, node = self._parts.config, self._parts.node
        router = await asyncio.to_thread(read_pid_file, self._pid_file, {"router", node}.issubset)
        if router is None or router.note != router_digest(config):
            return False
        status = await read_router_status(router_socket(config, node))
        return status is not None and status.is_listening

    def _report_hang(self) -> None:
        """Log the hang that the router's first process has noted about another of its processes."""
        path = router_hang_file(self._parts.config, self._parts.node)
        with suppress(OSError, ValueError):
            text = path.read_bytes()
            path.unlink()
            self._parts.events(Event("process-hung", json.loads(text)))

    def replace_if_outdated(self) -> None:
        """Terminate the router if its settings are outdated. `run` then starts another.

        `_running` sends the signal, so only its handle has to be closed here.
        """
        if (watched := self._running()) is not None:
            watched.close()

    def _running(self) -> Watched | None:
        """Find this node's router, and terminate it if its settings are outdated or unknown.

        A process that reuses the pid is left alone. A router without a pid file still holds the
        ports.
        """
        parts = self._parts
        arguments = {"router", parts.node}
        router = read_pid_file(self._pid_file, arguments.issubset)
        router = router or find_by_arguments({*arguments, str(parts.path)}.issubset)
        watched = None if router is None else watch(router.pid, started=router.started)
        if router is None or watched is None:
            return None
        if router.note != router_digest(parts.config):
            parts.events(Event("router-outdated", {"pid": router.pid}))
            watched.kill(signal.SIGTERM)
        return watched

    def _start(self) -> Watched | None:
        """Start the router, through the launcher if there is one.

        Clients then stay connected while the agent's unit is stopped. The router logs to its
        parent's output.
        """
        parts = self._parts
        arguments = ["router", "--config", str(parts.path), "--node", parts.node]
        router_launch = Launch(
            argv=[sys.executable, "-P", "-m", "primacy.cli.main", *arguments],
            environment={"PYTHONPATH": SOURCES, "PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8"},
        )
        try:
            return watch(launch(router_launch, launcher=parts.launcher))
        except PrimacyError as error:
            parts.events(Event("router-not-started", {"reason": str(error)}))
            return None
