"""The JSON response types of the CLI and the HTTP API.

Field names are a stable interface. The OpenAPI document is generated from these types.
"""

from typing import Annotated

import msgspec

from primacy.cluster.control.display import Json
from primacy.model import Finding
from primacy.replication.backup_proofs import Proof
from primacy.replication.records import Decision, HistoryRecord, RequestOutcome, SessionCounts
from primacy.verification.records import Summary


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of immutable responses."""


class HopAnswer(Answer, frozen=True, kw_only=True):
    """One node in a replication chain, and its lag behind its upstream."""

    node: str
    behind_transactions: int
    behind_bytes: int
    behind_s: float


class NodeAnswer(Answer, frozen=True, kw_only=True):
    """The status of one node. Unknown values are null."""

    node: str
    role: str
    health: str
    """`ok`, or a description of the problem."""
    is_healthy: bool
    epoch: int = 0
    behind_transactions: int | None = None
    behind_bytes: int | None = None
    """Bytes of the primary's log not yet received. Not every engine reports this."""
    behind_s: float | None = None
    is_in_sync_set: bool = False
    suspicion: dict[str, float] = {}
    """Each other node's phi for this node. At 8 or more it is considered down."""
    state: str | None = None
    version: str | None = None
    """The version of its running database server."""
    position: str = ""
    received: str | None = None
    applied: str | None = None
    is_read_only: bool | None = None
    io_thread: bool | None = None
    sql_thread: bool | None = None
    acknowledges: bool | None = None
    upstream: str | None = None
    """The node from which it replicates."""
    path: list[HopAnswer] = []
    """For a cascading replica, the chain from the primary to this node."""
    error: str | None = None
    is_disk_full: bool = False
    heartbeat_age_s: float | None = None
    waiting_commits: int = 0
    blocked_on: list[str] = []
    unexpected_clients: list[str] = []
    diverged_count: int = 0
    diverged_path: str = ""
    doing: str = ""
    unchecked: str = ""
    """On MariaDB and MySQL, why a schema change may have had another result on this replica than on
    the primary. It cannot take over meanwhile."""
    reported_at_s: float | None = None
    site: str = ""
    is_dr: bool = False
    """Whether it belongs to the disaster-recovery site."""
    purpose: str = ""
    delay_s: int = 0
    tag_address: str | None = None
    """Where clients reach a replica that has a purpose."""


class ObjectiveAnswer(msgspec.Struct, frozen=True):
    """A recovery objective, `rpo` or `rto`, and its latest measurement."""

    name: str
    target_s: float
    measured_s: float | None
    is_met: bool
    detail: str


class MemberAnswer(Answer, frozen=True, kw_only=True):
    """One member of the store."""

    node: str
    is_reachable: bool
    leader: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    revision: int | None = None
    excluded_reason: str | None = None


class StoreAnswer(Answer, frozen=True, kw_only=True):
    has_majority: bool
    leader: str | None
    members: list[MemberAnswer]
    external: str | None = None
    """The external store's service. The members are then the agents that use it."""


class DurabilityAnswer(Answer, frozen=True, kw_only=True):
    """The sync set and the number of acknowledgements that a write needs."""

    epoch: int
    primary: str
    acks: int
    members: list[str]
    is_lossy: bool
    is_degraded: bool


class PolicyAnswer(Answer, frozen=True, kw_only=True):
    """The requested durability policy, its source, and whether it is in effect."""

    acks: int
    ack_on: str
    """Whether a replica acknowledges a write once it is `received` or once it is `applied`."""
    on_timeout: str
    timeout_s: float
    degrade_failover: str
    source: str
    """`configuration`, or `operator` if a runtime policy overrides the file."""
    set_at_s: float | None
    is_in_force: bool
    waits_for: str
    """Why the policy is not yet in effect. Empty once it is."""
    differs_from_configuration: list[str]


class DivergedAnswer(Answer, frozen=True, kw_only=True):
    """Transactions saved on one node because the current primary does not have them."""

    id: str
    node: str
    epoch: int
    """The epoch at whose start the logs diverge, or in which errant transactions were written."""
    count: int
    own_count: int
    """The number of additional internal transactions, such as heartbeats and markers."""
    first: str
    last: str
    tables: list[str]
    path: str
    is_certain: bool
    """False if the log could not be read to its end, so there may be more transactions."""
    ended: str
    """What was done to the node's data: `cut`, `rewound` or `cloned`. Empty if nothing yet."""
    obstacle: str
    """Why the transactions could not be rewound."""
    is_errant: bool
    """Whether they were written directly on a replica, bypassing `read_only`."""
    saved_at_s: float
    dismissed_at_s: float | None
    why_replaced: str = ""
    """If not empty, the entry is about damaged or disputed files that were replaced. They are kept
    in the directory `path` until the entry is dismissed. But see `is_uncompared`."""

    @property
    def is_uncompared(self) -> bool:
        """Whether it only says that clients may have seen other values on a former primary."""
        return bool(self.why_replaced) and not self.ended


class DivergedListAnswer(Answer, frozen=True, kw_only=True):
    diverged: list[DivergedAnswer]


class DivergedTextAnswer(Answer, frozen=True, kw_only=True):
    """A set of diverged transactions with its SQL statements."""

    facts: DivergedAnswer
    text: str
    more_lines: int
    """The number of lines in the file that `text` omits."""


class EpochAnswer(Answer, frozen=True, kw_only=True):
    """One change of primary."""

    epoch: int
    node: str
    kind: str
    """bootstrap, failover, switchover, restart, restore, upgrade, or start after `primacy down`."""
    reason: str
    steps_s: dict[str, float]
    at_s: float
    """Wall time, seconds since 1970."""
    lost_count: int
    lost_path: str
    accepted_loss: list[str]
    may_have_lost: str
    """Why this epoch may lack acknowledged writes. Empty if it cannot."""
    cause: str = ""
    """Why the previous epoch ended. Empty if that was not recorded."""
    cause_code: str = ""
    """The stable code of that cause. Empty if the change was requested."""
    sessions_moved: dict[str, int] = {}
    """The sessions that routers moved at the start of this epoch or during it, by reason."""
    sessions_ended: dict[str, int] = {}
    """Those that they had to end instead."""
    left_behind: list[str] = []
    """The former primary's objects, such as slots, of which this node had no ready copy."""
    unopened_epochs: int = 0
    """How many epochs directly before this one ended before they had enabled writes."""


class DecisionAnswer(Answer, frozen=True, kw_only=True):
    """An action chosen by a node's planner, with its reason."""

    node: str
    number: int
    action: str
    reason: str
    epoch: int
    at_s: float
    steps_s: dict[str, float]
    code: str = ""
    """The stable code of the reason. Routine decisions have none."""


class LeftBehindAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Something that a change of primary to one of `missing_on` would leave behind."""

    what: str
    harm: str
    """`destroyed`, `stranded` on the former primary, `minor`, or `transient` like a restart."""
    missing_on: list[str]
    remedy: str


class SlotAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """One of the primary's logical slots."""

    name: str
    is_protected: bool
    """Whether a failover keeps the slot and every acknowledged change that it has not delivered."""
    reason: str
    """Why it is not protected."""


class ClusterAnswer(Answer, frozen=True, kw_only=True):
    """The status of the whole cluster."""

    cluster: str
    epoch: int
    primary: str | None
    lease_left_s: float | None
    durability: DurabilityAnswer | None
    policy: PolicyAnswer | None
    diverged: list[DivergedAnswer]
    """The diverged transactions that have not been dismissed."""
    store: StoreAnswer
    source: str | None
    """Without a majority, the member whose possibly stale copy is shown."""
    is_paused: bool
    switchover: str | None
    """The switchover request in progress, if any."""
    failover: str | None
    last_change: EpochAnswer | None
    problems: list[str]
    """Current problems, most urgent first. Empty if the cluster is healthy."""
    notes: list[str]
    """Consequences of the chosen configuration that an operator might not expect."""
    nodes: list[NodeAnswer]
    backup_proof: Proof | None = None
    """The last test restore that proved a backup."""
    objectives: list[ObjectiveAnswer] = []
    findings: list[Finding] = []
    """The problems and the risks that `primacy doctor` reports, each with its remedy."""
    comparison: Summary | None = None
    """The latest comparison of the copies, or null if there has been none."""
    left_behind: list[LeftBehindAnswer] = []
    logical_slots: list[SlotAnswer] = []


class ChangeAnswer(Answer, frozen=True, kw_only=True):
    at_s: float
    who: str
    action: str


class HistoryAnswer(Answer, frozen=True, kw_only=True):
    epochs: list[EpochAnswer]
    changes: list[ChangeAnswer] = []


class DecisionsAnswer(Answer, frozen=True, kw_only=True):
    nodes: dict[str, list[DecisionAnswer]]


class DoneAnswer(Answer, frozen=True, kw_only=True):
    """The outcome of a request."""

    is_done: bool
    detail: str
    is_changed: bool = True
    request: Annotated[str | None, msgspec.Meta(description="Its id; null for a plain write")] = (
        None
    )


class RestartedAnswer(Answer, frozen=True, kw_only=True):
    """A node that was restarted and is healthy again."""

    node: str
    parts: list[str]
    """What was done: `restart-agent`, `restart-database` or both."""
    took_s: float


class RestartAnswer(Answer, frozen=True, kw_only=True):
    """The outcome of a restart, with the nodes that were restarted."""

    restarted: list[RestartedAnswer]
    switched_to: str | None
    is_done: bool
    detail: str


class Problem(Answer, frozen=True, kw_only=True):
    """Why a request was not carried out, and what to do."""

    error: str
    hint: str


def epoch_answer(
    record: HistoryRecord,
    cause: str = "",
    cause_code: str = "",
    *,
    sessions: SessionCounts | None = None,
) -> EpochAnswer:
    return EpochAnswer(
        epoch=record.epoch,
        node=record.node,
        kind=record.kind,
        reason=record.reason,
        steps_s=record.steps_s,
        at_s=record.wall_s,
        lost_count=record.lost_count,
        lost_path=record.lost_path,
        accepted_loss=list(record.accepted_loss),
        may_have_lost=record.may_have_lost,
        left_behind=list(record.left_behind),
        unopened_epochs=record.unopened_epochs,
        cause=cause,
        cause_code=cause_code,
        sessions_moved=sessions.moved if sessions else {},
        sessions_ended=sessions.ended if sessions else {},
    )


def decision_answer(decision: Decision) -> DecisionAnswer:
    return DecisionAnswer(
        node=decision.node,
        number=decision.number,
        action=decision.action,
        reason=decision.reason,
        epoch=decision.epoch,
        at_s=decision.wall_s,
        steps_s=decision.steps_s,
        code=decision.code,
    )


def done_answer(outcome: RequestOutcome) -> DoneAnswer:
    return DoneAnswer(is_done=outcome.is_done, detail=outcome.detail, request=outcome.request_id)


def as_json(answer: Answer) -> dict[str, Json]:
    """Convert a response to plain dicts and lists."""
    shown: dict[str, Json] = msgspec.to_builtins(answer)
    return shown
