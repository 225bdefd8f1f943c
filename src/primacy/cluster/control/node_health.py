"""Decide from a snapshot whether a node is healthy, and what to do if it is not.

`node_problem` returns only the first problem that it finds. It looks at the node's member of the
store, its agent's reports, any mark on its data, the state of its server, and finally its work as a
primary or replica. Each `_of_...` function describes the problem in one of these situations.

The snapshot has three kinds of facts about a node: `stores` has the answer of its member of the
store, if it gave one; `nodes` has the status that its agent last published; and `suspects` has the
*mark* that says its data is wrong or disputed. `snapshot.held` is the replica that stays stopped
with the old version after a major upgrade, which is not a problem.

Whether a node's agent "answers" is judged by its entry in `stores`. `untrusted` has the TLS error
of each node that could not be asked for that reason. `policy` is the durability policy that was set
at run time, which overrides the `configured` one.
"""

from typing import NamedTuple

from primacy.cluster.control.roster import Placement
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.failure_detector import CERTAIN_PHI
from primacy.cluster.fault_findings import finding_of
from primacy.cluster.policy import DEGRADE_ADVICE
from primacy.codes import FindingCode
from primacy.consensus.raft.admission import REPLACE_NODE
from primacy.engines.postgresql.parameters import ANALYTICS_DELAY_S
from primacy.errors import NOT_TRUSTED
from primacy.model import NodeId, Role
from primacy.replication.records import NodeStatus
from primacy.replication.suspicion import SuspectRecord, describe

REVISIONS_BEHIND_MAX = 10
"""The members of the store are not asked at the same instant, so they may differ by this much."""
NO_HEARTBEAT_AFTER_S = 5.0
"""A writable primary writes a heartbeat every second."""
LAGGING_AFTER_S = 10.0
"""A replica that is this far behind is reported as unhealthy."""
KEEPS_UP_WITHIN_S = 1.0
"""Nodes report at different moments, so a replica that has everything can seem this far behind."""
STALE_AFTER_S = 15.0
"""The wall-clock age at which a status is stale. Agents publish every few seconds."""

HELD = "keeps the old version, and takes no part in replication or failover"

_FREE_SPACE = "Free space on its disk or enlarge it. The node recovers by itself."
_KEEP_DATA = (
    "Keep its data, which may hold the only copy of acknowledged writes, and bring the former"
    " primary back."
)
_SEE_WHY = "If this lasts, `primacy why` shows what the node is waiting for."


class NodeProblem(NamedTuple):
    code: str
    description: str
    remedy: str


def role(snapshot: ClusterStatus, node: NodeId) -> Role:
    if node in snapshot.witnesses:
        return Role.WITNESS
    is_primary = snapshot.primary is not None and snapshot.primary.node == node
    return Role.PRIMARY if is_primary else Role.REPLICA


def health(snapshot: ClusterStatus, node: NodeId) -> str:
    """Return `ok` or a description of the node's problem."""
    found = node_problem(snapshot, node)
    if found is None:
        return HELD if node == snapshot.held else "ok"
    return found.description


def node_problem(snapshot: ClusterStatus, node: NodeId) -> NodeProblem | None:
    """Return the node's first problem, or None if it is healthy."""
    store = snapshot.stores.get(node)
    if store is None:
        return _of_unreachable(snapshot, node)
    if store.excluded_reason is not None:
        # The member may not vote. Its reason ends with this advice if the node can be replaced.
        replace = REPLACE_NODE.format(node)
        can_replace = store.excluded_reason.endswith(replace)  # Paxos cannot change its members.
        return NodeProblem(
            FindingCode.VOTE_REFUSED,
            f"may not vote: {store.excluded_reason}",
            f"{replace}." if can_replace else "Put its disk back, or see `primacy recover`.",
        )
    return None if role(snapshot, node) is Role.WITNESS else _of_data_node(snapshot, node)


def _of_data_node(snapshot: ClusterStatus, node: NodeId) -> NodeProblem | None:
    status = snapshot.nodes.get(node)
    if status is None:
        return NodeProblem(
            FindingCode.AGENT_NOT_REPORTING,
            "its agent has not reported yet",
            f"If this lasts, read the log of {node}.",
        )
    if not snapshot.has_majority:
        return NodeProblem(
            FindingCode.STATE_UNKNOWN, "cannot report its state", "Repair the store first."
        )
    age_s = snapshot.read_at_s - status.wall_s
    if age_s > STALE_AFTER_S and not is_seen_alive(snapshot, node):
        return _of_silent(snapshot, status, age_s)
    if node == snapshot.held:
        return None
    mark = snapshot.suspects.get(node)
    # A mark with `seen_on` is about a change that was not replicated, for which `left_behind.py`
    # has one finding for all nodes. A foreign data directory is one that primacy did not create,
    # and is never replaced.
    if mark is not None and not mark.seen_on and status.state != "foreign":
        return _of_suspect(snapshot, mark)
    if status.state == "foreign":
        return NodeProblem(
            FindingCode.FOREIGN_DATA,
            status.doing or status.state,
            f"Move the directory data out of the state directory of {node}, and restart its agent."
            " The node is then copied from the others.",
        )
    if status.state != "running":
        code = FindingCode.DATABASE_HUNG if status.state == "hung" else FindingCode.DATABASE_DOWN
        return NodeProblem(
            code,
            status.state,
            "If this lasts, `primacy why` shows why its database is not running.",
        )
    if role(snapshot, node) is Role.PRIMARY:
        return _of_primary(snapshot, status)
    problem = _of_replica(snapshot, status)
    is_broken = status.is_diverged or (status.error is not None and not status.is_disk_full)
    # Without a primary, the usual advice to copy the node again could lose writes.
    if problem and is_broken and snapshot.primary is None:
        return NodeProblem(problem.code, problem.description, _KEEP_DATA)
    return problem


def _of_silent(snapshot: ClusterStatus, status: NodeStatus, age_s: float) -> NodeProblem:
    """Describe a node whose member of the store answers, although its report is old."""
    node = status.node
    silence = f"has not reported for {age_s:.0f} s (last state: {status.state})"
    member = snapshot.stores[node]
    # The number of revisions by which its member is behind the most advanced one.
    missing = max(each.revision for each in snapshot.stores.values()) - member.revision
    if not snapshot.external_store and (member.leader is None or missing > REVISIONS_BEHIND_MAX):
        return NodeProblem(
            FindingCode.AGENT_CUT_OFF,
            f"{silence}: its agent answers, but receives nothing from the store's leader",
            f"Check the network between {node} and the other nodes, including its MTU.",
        )
    return NodeProblem(
        FindingCode.AGENT_NOT_REPORTING,
        silence,
        f"Check the clock and the network of {node}, then restart its agent.",
    )


def _of_suspect(snapshot: ClusterStatus, mark: SuspectRecord) -> NodeProblem:
    """Describe a node whose data is marked as wrong or, without `is_wrong`, as merely disputed."""
    node = mark.node
    wrong = {name for name, each in snapshot.suspects.items() if each.is_wrong}
    is_barred = mark.bars_clients(is_primary=True, has_intact_copy=snapshot.nodes.keys() > wrong)
    if role(snapshot, node) is Role.PRIMARY and is_barred:
        return _of_barred_primary(snapshot, mark)
    disk_advice = "" if mark.is_by_operator or mark.is_by_crash else "Check its disk. "
    has_intact = any(each not in snapshot.suspects for each in snapshot.nodes)
    if not mark.is_wrong and snapshot.primary is None:
        remedy = f"Start any data node that is down, so that a majority can decide. {_KEEP_DATA}"
    elif not mark.is_wrong:
        remedy = (
            "Start any data node that is down, so that a majority can decide. Or decide yourself:"
            " `primacy reinit NODE --yes` replaces the data of the node that you name."
        )
    elif mark.cause == "older" and snapshot.primary is None:
        remedy = (
            "Start any data node that is down. If there is still no primary, and the archive is not"
            " reported to be newer than all nodes, accept the loss of the missing writes with"
            f" `primacy failover --accept-loss {node}`, naming every node with an older copy."
        )
    elif mark.cause == "differing":
        remedy = (
            "The node is copied again by itself, as soon as the primary or a checked replica runs."
        )
    elif has_intact and _is_needed(snapshot):
        remedy = (
            f"{disk_advice}Writes need this node, so it is"
            f" not copied by itself. First {DEGRADE_ADVICE} Then run `primacy reinit {node} --yes`,"
            " which keeps its data."
        )
    elif has_intact:
        remedy = (
            f"{disk_advice}The node is copied again as soon"
            " as the others can meet the durability policy without it, and its data is kept."
        )
    else:
        remedy = (
            "No node is known to be intact. Restore a backup, or repair the data and then run"
            f" `primacy diverged dismiss {node}`."
        )
    return NodeProblem(FindingCode.DATA_SUSPECTED, describe(mark), remedy)


def _of_barred_primary(snapshot: ClusterStatus, mark: SuspectRecord) -> NodeProblem:
    """Describe a primary that serves no clients, and name the ways to end the outage."""
    if all(each in snapshot.suspects for each in snapshot.nodes):
        first = "No node is known to be intact, so restore a backup."
    elif snapshot.pause is not None:
        first = "Run `primacy resume`, so that it can hand over to an intact replica."
    else:
        first = "It hands over as soon as an intact replica is ready, so start any that is down."
    return NodeProblem(
        FindingCode.DATA_SUSPECTED,
        f"clients are held, because {describe(mark)}",
        f"{first} To serve its data as it is, run `primacy diverged dismiss {mark.node}`.",
    )


def _is_needed(snapshot: ClusterStatus) -> bool:
    """Whether there are replicas and the policy needs an acknowledgement from every one of them."""
    policy = snapshot.policy or snapshot.configured
    return (
        # The number of replicas is that of the data nodes, less the primary.
        policy is not None and policy.acks >= len({*snapshot.members} - snapshot.witnesses) - 1 > 0
    )


def _of_unreachable(snapshot: ClusterStatus, node: NodeId) -> NodeProblem:
    """Describe a node whose member of the store has not answered."""
    if node in snapshot.untrusted:
        return NodeProblem(
            FindingCode.CERTIFICATE_REFUSED,
            "its certificate is not trusted"
            if NOT_TRUSTED in snapshot.untrusted[node]
            else "it refuses this host's TLS credentials",
            "Give this host and the node unexpired certificates of the same CA, which"
            f" `primacy deploy` does. Without SSH, run `primacy certs issue --node {node}` and copy"
            " the bundle's tls directory to the node.",
        )
    if snapshot.external_store and not snapshot.has_majority:
        return NodeProblem(
            FindingCode.STATE_UNKNOWN,
            "its state is unknown",
            f"Repair {snapshot.external_store} first.",
        )
    if not snapshot.stores and not snapshot.has_majority:
        return NodeProblem(
            FindingCode.AGENT_UNREACHABLE,
            "its agent does not answer",
            f"Check that {node} runs, and that this machine can reach it.",
        )
    status = snapshot.nodes.get(node)
    if last_report := finding_of(status, FindingCode.AGENT_STOPPED, FindingCode.DISK_FAILED):
        return NodeProblem(last_report.code, last_report.message, last_report.remedy)
    # An agent can report without its member of the store only if its disk is full.
    if is_reporting(snapshot, node):
        return NodeProblem(FindingCode.DISK_FULL, "its disk is full", _FREE_SPACE)
    start = f"Start or restart {node} on its host, or restore its network connection."
    is_new = snapshot.has_majority and node not in {*snapshot.nodes, *snapshot.witnesses}
    if is_new:
        other = "It has never reported; if it is being added or replaced, see `primacy jobs`."
    else:
        other = (
            "If it is gone for good, see `primacy node replace`. On a deployed host,"
            " `primacy deploy` repairs a node that does not start."
        )
    return NodeProblem(
        FindingCode.AGENT_UNREACHABLE, "its agent does not answer", f"{start} {other}"
    )


def is_reporting(snapshot: ClusterStatus, node: NodeId) -> bool:
    """Whether the node's last published status can be presented as its current state."""
    status = snapshot.nodes.get(node)
    if status is None or not snapshot.has_majority:
        return False
    if node not in snapshot.stores:  # A full disk stops the store member, but not the agent.
        return status.is_disk_full and is_seen_alive(snapshot, node)
    return snapshot.read_at_s - status.wall_s <= STALE_AFTER_S or is_seen_alive(snapshot, node)


def is_seen_alive(snapshot: ClusterStatus, node: NodeId) -> bool:
    """Whether a reachable peer considers `node` alive, so an old timestamp is just clock skew.

    Each node publishes its failure detector's value for each peer, which reaches `CERTAIN_PHI` when
    that peer is considered down.
    """
    return snapshot.has_majority and any(
        each.suspicion.get(node, CERTAIN_PHI) < CERTAIN_PHI
        for each in snapshot.nodes.values()
        if each.node != node and each.node in snapshot.stores
    )


def _of_primary(snapshot: ClusterStatus, status: NodeStatus) -> NodeProblem | None:
    """Check for waiting commits, a full disk, disabled writes and a missing heartbeat, in turn."""
    if status.waiting_commits:
        return _of_blocked(snapshot, status)
    if status.is_disk_full:
        return NodeProblem(FindingCode.DISK_FULL, "its disk is full", _FREE_SPACE)
    blocker = f": {status.doing}" if status.doing else ""
    if (
        status.is_read_only
        or not snapshot.durability
        or snapshot.durability.epoch != snapshot.epoch
    ):
        state = "disabled" if status.is_read_only or not snapshot.durability else "not enabled yet"
        remedy = _while_opening(snapshot, status)
        return NodeProblem(FindingCode.WRITES_DISABLED, f"writes are {state}{blocker}", remedy)
    silent_s = _heartbeat_age_s(snapshot, status)
    is_explained = finding_of(
        status, FindingCode.OPEN_TRANSACTION, FindingCode.DISK_FAILED, FindingCode.WRITES_FAIL
    )
    if silent_s >= NO_HEARTBEAT_AFTER_S and not is_explained:
        message = f"has written no heartbeat for {silent_s:.0f} s"
        remedy = "Look for a session or transaction that blocks writes on the primary, and end it."
        if status.heartbeat_error:
            message += f": {status.heartbeat_error}"
            remedy = "Remove the cause of this error on the primary."
        return NodeProblem(FindingCode.NO_HEARTBEAT, message, remedy)
    return None


def _of_blocked(snapshot: ClusterStatus, primary: NodeStatus) -> NodeProblem:
    """Describe a primary whose commits wait for acknowledgements.

    `blocked_on` is the whole sync set. The members that keep up are not blamed, and are named in
    the remedy as the nodes that would still have the writes.
    """
    able = [node for node in primary.blocked_on if _keeps_up(snapshot, node, primary)]
    if snapshot.durability is None or len(able) >= snapshot.durability.acks:
        able = []  # The reports do not show which of them fail to acknowledge.
    waiting = ", ".join(node for node in primary.blocked_on if node not in able)
    holders = f"the primary and {', '.join(able)}" if able else "the primary"
    first = "Start or repair a replica."
    if primary.blocked_on and all(_is_connected(snapshot, node) for node in primary.blocked_on):
        first = (
            "The replicas are connected. If they are receiving a large transaction, wait for it."
            " Otherwise check their disks and links."
        )
    return NodeProblem(
        FindingCode.WRITES_BLOCKED,
        f"blocked: {primary.waiting_commits} writes wait for {waiting or 'an acknowledgement'}",
        f"{first} {_going_on(snapshot, holders)}",
    )


def _going_on(snapshot: ClusterStatus, holders: str) -> str:
    """Say how writes can continue without the missing replicas, and who would have them."""
    policy = snapshot.policy or snapshot.configured
    if policy is not None and policy.on_timeout == "degrade":
        return f"After {policy.timeout_s:g} s, writes go on and exist only on {holders}."
    return f"To accept writes that exist only on {holders}, {DEGRADE_ADVICE}"


def _while_opening(snapshot: ClusterStatus, primary: NodeStatus) -> str:
    """Return the remedy for a primary that has not enabled writes.

    If it has written the first row of its epoch but not yet recorded a sync set, it is waiting for
    replicas to receive that row. In any other case, `primacy why` has the reason.
    """
    record = snapshot.durability
    if primary.applied.epoch < snapshot.epoch or (record and record.epoch == snapshot.epoch):
        return _SEE_WHY
    holders = [
        node
        for node, each in snapshot.nodes.items()
        if node != primary.node and each.received.epoch == snapshot.epoch
    ]
    names = f"the primary and {', '.join(holders)}" if holders else "the primary"
    return f"Start or repair a replica. {_going_on(snapshot, names)}"


def _is_connected(snapshot: ClusterStatus, node: NodeId) -> bool:
    return is_reporting(snapshot, node) and snapshot.nodes[node].is_healthy_replica


def _keeps_up(snapshot: ClusterStatus, node: NodeId, primary: NodeStatus) -> bool:
    """Whether a replica is healthy, sends acknowledgements, and is level with the primary."""
    if not is_reporting(snapshot, node):
        return False
    status = snapshot.nodes[node]
    position = status.applied if primary.ack_on == "applied" else status.received
    is_current = position >= primary.received or (status.lag_s or 0.0) < KEEPS_UP_WITHIN_S
    return status.is_healthy_replica and status.acknowledges and is_current


def _heartbeat_age_s(snapshot: ClusterStatus, primary: NodeStatus) -> float:
    """Return the heartbeat's age as seen by fully caught-up replicas, or 0 if there are none."""
    ages = [
        each.heartbeat_age_s
        for each in snapshot.nodes.values()
        if each.node != primary.node
        and each.is_healthy_replica
        and each.applied == primary.received
        and each.heartbeat >= primary.heartbeat
    ]
    # `last` is the history record of the newest epoch, which was written at the promotion.
    if ages and snapshot.last is not None:  # The time before its promotion does not count.
        ages.append(abs(primary.wall_s - snapshot.last.wall_s))
    return min(ages, default=0.0)


def delay_in_force(snapshot: ClusterStatus, node: NodeId) -> int:
    """The delay that a delayed replica reports, or else the configured one."""
    configured_s = snapshot.placements.get(node, Placement()).delay_s
    status = snapshot.nodes.get(node)
    return status.delay_s if configured_s and status and status.delay_s else configured_s


def lagging_after_s(snapshot: ClusterStatus, node: NodeId) -> float:
    """Return the lag from which a replica counts as late. Reports may hold one back on purpose."""
    is_for_reports = snapshot.placements.get(node, Placement()).purpose == "analytics"
    allowed_s = ANALYTICS_DELAY_S if is_for_reports else 0
    return allowed_s + delay_in_force(snapshot, node) + LAGGING_AFTER_S


def _of_mismatch(snapshot: ClusterStatus, status: NodeStatus) -> NodeProblem:
    """Describe a replica that has stopped because a log record does not match its rows."""
    if status.node in snapshot.suspects:
        remedy = "It stays stopped until you decide the dispute, as `primacy status` describes."
    else:
        remedy = "The nodes are finding out which side is wrong. Run `primacy status` again soon."
    return NodeProblem(FindingCode.DATA_MISMATCH, status.mismatch, remedy)


def _is_serving(snapshot: ClusterStatus, node: NodeId) -> bool:
    return is_reporting(snapshot, node) and snapshot.nodes[node].state == "running"


def _of_detached(snapshot: ClusterStatus, status: NodeStatus) -> NodeProblem:
    """Describe a replica that has no error, but is not receiving the log."""
    if snapshot.primary is None:
        remedy = f"It waits for a primary to be elected. {_SEE_WHY}"
    elif not _is_serving(snapshot, snapshot.primary.node):
        remedy = f"It waits for {snapshot.primary.node} to return or to be replaced. {_SEE_WHY}"
    elif cause := finding_of(status, FindingCode.CANNOT_STREAM):
        remedy = cause.remedy
    elif status.sealed_epoch > status.following_epoch:
        # It has promised to refuse the epoch that it last followed, and follows no newer one.
        remedy = f"It stopped for an election, and does not follow the new primary yet. {_SEE_WHY}"
    else:
        remedy = f"Check its network connection. {_SEE_WHY}"
    return NodeProblem(FindingCode.NOT_RECEIVING, "not receiving the log", remedy)


def _of_replica(snapshot: ClusterStatus, status: NodeStatus) -> NodeProblem | None:
    rebuild = f"`primacy reinit {status.node}` copies its data anew"
    if status.mismatch:
        return _of_mismatch(snapshot, status)
    if status.is_diverged:
        return NodeProblem(
            FindingCode.DIVERGED,
            f"diverged: {status.error or 'it has transactions that the primary lacks'}",
            f"The node saves them and rejoins by itself. If it does not, {rebuild}.",
        )
    if status.is_disk_full:
        return NodeProblem(FindingCode.DISK_FULL, "its disk is full", _FREE_SPACE)
    if status.donor is not None and not status.is_receiving:
        remedy = f"It is being copied from {status.donor}. {_SEE_WHY}"
        return NodeProblem(
            FindingCode.BEING_COPIED, status.error or "not receiving the log", remedy
        )
    if status.error is not None:
        return NodeProblem(
            FindingCode.REPLICATION_ERROR,
            status.error,
            f"Remove the cause. If its data is damaged, {rebuild}.",
        )
    if not status.is_receiving:
        return _of_detached(snapshot, status)
    if not status.is_applying:
        return NodeProblem(FindingCode.NOT_APPLYING, "not applying the log", _SEE_WHY)
    if status.lag_s is not None and status.lag_s >= lagging_after_s(snapshot, status.node):
        trend = "falling behind" if status.is_lag_growing else "catching up"
        return NodeProblem(
            FindingCode.LAGGING,
            f"{trend}: {status.lag_s:.0f} s behind the primary",
            "Check the replica's disk, its network connection and its long queries. If it applies"
            f" nothing at all, run `primacy restart --node {status.node} --databases`.",
        )
    return None
