"""Grow or shrink a running local cluster, with the job that `primacy node` uses."""

import errno
import secrets
from pathlib import Path

from primacy.config import Config, load
from primacy.coordination.jobs import Report
from primacy.errors import Conflict
from primacy.local.nodes import LocalCluster
from primacy.local.options import NODE_NAMES
from primacy.model import NodeId
from primacy.operations.membership.change import NodeChange, checked
from primacy.operations.membership.request import change_nodes
from primacy.security.bundles import issue_node


async def resize(processes: LocalCluster, count: int, *, report: Report, timeout_s: float) -> None:
    """Add the next free names or remove the last ones. Removed nodes' data is moved aside."""
    config = load(processes.config_path)
    if count > len(config.nodes):
        await _grow(processes, config, count, report, timeout_s)
    elif count < len(config.nodes):
        names = config.members[count:]
        change = NodeChange(
            action="remove",
            nodes={name: {} for name in names},
            # A single node has no replica that could acknowledge.
            acks=0 if count == 1 and config.durability.acks == 1 else None,
        )
        try:
            await change_nodes(
                processes.config_path,
                change,
                prepare=lambda _: None,
                report=report,
                timeout_s=timeout_s,
            )
        except Conflict as error:  # `primacy up` has no --force.
            way = f"run `primacy node remove {' '.join(names)} --force`"
            error.hint = error.hint.replace("add --force", way)
            raise
        await processes.shut_down(names)
        processes.reload()
        for name in names:
            _move_aside(config.state_dir(name))


async def _grow(
    processes: LocalCluster, config: Config, count: int, report: Report, timeout_s: float
) -> None:
    names = [name for name in NODE_NAMES if name not in config.nodes][: count - len(config.nodes)]

    def prepare(change: NodeChange) -> None:
        grown = checked(change.first_text(change.text), config.directory)
        for name in names:
            _move_aside(grown.state_dir(name))
            if grown.tls.mode != "off":
                issue_node(grown, name)

    def start_announced(line: str) -> None:
        """Report the job's progress, and start each new node once the configuration names it."""
        report(line)
        processes.check_agents()
        processes.reload()
        for name in map(NodeId, names):
            if name in processes.nodes:
                processes.start(name)

    # A single node had no other choice than `acks = 0`.
    written = config.durability.model_dump(exclude_unset=True)
    is_left_over = len(config.nodes) == 1 and written.get("acks") == 0 and "wait_s" not in written
    is_left_over &= not config.store.only
    role = {"database": False} if config.store.only else {}
    change = NodeChange(
        action="add",
        nodes={name: processes.new_node_table(name) | role for name in names},
        acks=1 if is_left_over else None,
    )
    await change_nodes(
        processes.config_path, change, prepare=prepare, report=start_announced, timeout_s=timeout_s
    )


def _move_aside(state_dir: Path) -> None:
    """Keep the files of an earlier node of this name. A mount point keeps them inside itself."""
    suffix = f"removed-{secrets.token_hex(3)}"
    entries = [each for each in state_dir.glob("*") if each.name != "lost+found"]
    if not entries:
        return
    try:
        state_dir.rename(state_dir.with_name(f"{state_dir.name}.{suffix}"))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        (state_dir / suffix).mkdir()
        for each in entries:
            each.rename(state_dir / suffix / each.name)
