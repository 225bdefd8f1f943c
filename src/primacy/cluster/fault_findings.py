"""The findings in which a node reports a fault of its disk, its links or its server. No I/O.

The publisher adds them to the node's status, from which `status` and `doctor` take them.
"""

from collections.abc import Iterator

from primacy.cluster.progress import CRASH_LOOP_EXITS
from primacy.cluster.view import View
from primacy.codes import FindingCode
from primacy.engines.api import ServerState
from primacy.model import Finding, NodeId, Severity
from primacy.replication.records import NodeStatus

DISK_FAILED = "its disk has failed"
WRITES_FAIL = "its writes fail"
AGENT_STOPPED = "its agent stopped because"

STALL_SHOWN_AFTER_S = 5.0
ERROR_SHOWN_AFTER_S = 2.0
CRASH_LOOP_SHOWN_S = 5.0
"""A crash loop is no longer shown once the server has been running for this long."""

_SWITCH_OVER = "Run `primacy switchover`, then repair"


def fault_findings(view: View) -> tuple[Finding, ...]:
    return (*_of_disk(view), *_of_server(view), *(_of_links(view) if view.is_primary else ()))


def finding_of(status: NodeStatus | None, *codes: FindingCode) -> Finding | None:
    """Return the node's first finding that has one of `codes`."""
    findings = status.findings if status else ()
    return next((each for each in findings if each.code in codes), None)


def agent_stopped(error: str) -> Finding:
    remedy = "Repair its disk and start its agent, or see `primacy node replace`."
    message = f"{AGENT_STOPPED} {DISK_FAILED}: {error}"
    return _problem(FindingCode.AGENT_STOPPED, "critical", message, remedy)


def agent_out_of_descriptors() -> Finding:
    remedy = "Raise the limit on open files of its service or its host, and start its agent."
    message = f"{AGENT_STOPPED} it had no free file descriptors"
    return _problem(FindingCode.AGENT_STOPPED, "critical", message, remedy)


def _problem(code: FindingCode, severity: Severity, message: str, remedy: str) -> Finding:
    return Finding("availability", severity, message, remedy, is_problem=True, code=code)


def _of_disk(view: View) -> Iterator[Finding]:
    disk = view.host.disk
    repair = "Read the kernel's log on its host, and repair the disk. The node recovers by itself."
    if disk.is_full:
        remedy = "Check the free space, the inodes (`df -i`) and the quota of its disk."
        yield _problem(FindingCode.DISK_FULL, "critical", disk.error, remedy)
    elif disk.error:
        yield _problem(FindingCode.DISK_FAILED, "critical", f"{DISK_FAILED}: {disk.error}", repair)
    elif disk.stalled_s >= STALL_SHOWN_AFTER_S:
        message = f"{DISK_FAILED}: writes to it do not complete"
        yield _problem(FindingCode.DISK_FAILED, "critical", message, repair)
    elif disk.slowness:
        verb = _SWITCH_OVER if view.is_primary else "Repair"
        remedy = f"{verb} the disk of {view.node} or take load off it."
        message = f"its disk is slow: {disk.slowness}"
        yield _problem(FindingCode.DISK_SLOW, "warning", message, remedy)


def _of_server(view: View) -> Iterator[Finding]:
    progress = view.progress
    if progress.write_error_for_s >= ERROR_SHOWN_AFTER_S:
        remedy = "Remove the cause on its host. It steps down once other nodes can take over."
        message = f"{WRITES_FAIL}: {progress.write_error}"
        yield _problem(FindingCode.WRITES_FAIL, "critical", message, remedy)
    is_up = view.engine.state is ServerState.RUNNING and view.state_for_s >= CRASH_LOOP_SHOWN_S
    if progress.early_exits >= CRASH_LOOP_EXITS and not is_up:
        yield _problem(
            FindingCode.CRASH_LOOP,
            "critical",
            f"its server keeps exiting soon after its start: {progress.exit_error}",
            "Read the server's log. If a new copy can help, the node makes one by itself.",
        )


def _of_links(view: View) -> Iterator[Finding]:
    """Report the replicas whose links have stalled or else lose packets.

    If there are several replicas and all their links lose packets, the remedy blames this node.
    """
    links = view.host.links
    live = [node for node in sorted(links) if _is_reporting(view, node)]
    stalled = [
        node
        for node in live
        if links[node].is_stalled and view.starved_for_s(node) >= STALL_SHOWN_AFTER_S
    ]
    bad = stalled or [node for node in live if links[node].is_lossy]
    if not bad:
        return
    names = ", ".join(bad)
    remedy = f"Check the network between {view.node} and {names}, including its MTU."
    if stalled:
        message = f"its log does not reach {names}: the packets are lost"
        yield _problem(FindingCode.LINK_STALLED, "warning", message, remedy)
        return
    if bad == live and len(bad) > 1:
        remedy = f"{_SWITCH_OVER} the network connection of {view.node}."
    yield _problem(FindingCode.LINK_LOSSY, "warning", f"its link to {names} loses packets", remedy)


def _is_reporting(view: View, node: NodeId) -> bool:
    return node in view.store.nodes and view.store.silent_for_s.get(node, 0.0) < STALL_SHOWN_AFTER_S
