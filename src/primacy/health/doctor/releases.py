"""Finds the processes of this node that do not run the installed release of primacy.

The agent replaces its side processes by itself. Replacing any other would interrupt clients, so
that is left to the administrator, and `primacy status` reports it.
"""

import os
from collections.abc import Iterator

from primacy.cluster.diagnostics import Outdated
from primacy.config import Config
from primacy.engines.layout import Layout
from primacy.engines.process import RELEASE_NAME
from primacy.model import NodeId
from primacy.node.components import Components, router_pid_file
from primacy.node.lifecycle import RunningProcess, read_pid_file
from primacy.runtime.release import RELEASE, installed_release, noted_release


def outdated_processes(parts: Components, *, has_server: bool) -> Iterator[Outdated]:
    """Compare the release that each process has noted in a file with the installed one. Blocks."""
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
        if release != installed:
            yield Outdated(process="router", pid=router.pid, release=release)
    if parts.launcher is not None and (release := noted_release(parts.launcher)) != installed:
        yield Outdated(process="launcher", release=release)


def _router(config: Config, node: NodeId) -> RunningProcess | None:
    return read_pid_file(router_pid_file(config, node), {"router", node}.issubset)
