"""Finds the processes of this node that do not run the installed release of primacy.

The agent replaces its side processes by itself. Replacing any other would interrupt clients, so
that is left to the administrator, and `primacy status` reports it.
"""

import os
from collections.abc import Iterator, Mapping

from primacy.cluster.diagnostics import Outdated
from primacy.config import Config
from primacy.engines.layout import Layout
from primacy.engines.process import RELEASE_NAME
from primacy.model import NodeId
from primacy.node.components import Components, router_pid_file
from primacy.node.lifecycle import RunningProcess, read_pid_file
from primacy.runtime.features import NEWEST_LEVEL, Level, declared_level
from primacy.runtime.release import RELEASE, installed_release, noted_release


def outdated_processes(
    parts: Components, kept_services: Mapping[str, int], *, has_server: bool
) -> Iterator[Outdated]:
    """Compare the release that each process has noted in a file with the installed one. Blocks.

    `kept_services` has the IDs of the side processes that the agent could not replace smoothly.
    """
    config, node = parts.config, parts.node
    installed = installed_release()
    if installed != RELEASE:
        yield Outdated(process="agent", pid=os.getpid(), release=RELEASE)
        return  # The others are judged once the agent is current.
    guard = noted_release(Layout(config.state_dir(node)).guard / RELEASE_NAME)
    if has_server and guard != installed:
        yield Outdated(process="database guard", release=guard)
    if router := _router(config, node):
        release = noted_release(router_pid_file(config, node))
        holds_level = router_level(config, node) < NEWEST_LEVEL
        if release != installed or holds_level:
            yield Outdated(
                process="router", pid=router.pid, release=release, holds_level=holds_level
            )
    if parts.launcher is not None and (release := noted_release(parts.launcher)) != installed:
        yield Outdated(process="launcher", release=release)
    for name, pid in kept_services.items():
        yield Outdated(process=f"{name} process", pid=pid)


def router_level(config: Config, node: NodeId) -> int:
    """Return the highest feature level at which the node's router would keep working.

    In session mode, a router logs in to PostgreSQL with a password that level 5 replaces.
    """
    uses_password = config.router.mode == "session" and config.cluster.engine == "postgresql"
    if not uses_password or (router := _router(config, node)) is None:
        return NEWEST_LEVEL
    return max(Level.V4, declared_level(router_pid_file(config, node), router.pid))


def _router(config: Config, node: NodeId) -> RunningProcess | None:
    return read_pid_file(router_pid_file(config, node), {"router", node}.issubset)
