"""Selects from the doctor's results and the history what the owner should hear. No I/O."""

import math
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from msgspec.structs import replace

from primacy.cluster.left_behind import named
from primacy.cluster.planner.plan_restore import DISCARDED
from primacy.daemon.doctor.checks import findings, results
from primacy.daemon.doctor.evidence import Evidence
from primacy.daemon.doctor.results import HOUR_S
from primacy.daemon.membership.change import JOB_GROUP, JOB_KIND
from primacy.daemon.notify.records import Kind, Subject
from primacy.daemon.notify.rendering import MESSAGE_BYTES_MAX, REMEDY_BYTES_MAX, clipped
from primacy.daemon.upgrade.update_plan import UNDER_WAY, UPDATE_GROUP
from primacy.model import Finding, NodeId
from primacy.replication.records import Decision
from primacy.security.logged_sql import clean_message
from primacy.security.redaction import Redactor

EXCUSED_S = {"warning": HOUR_S, "critical": 900.0}
"""For how long planned work can explain a finding. Beyond that, the work is probably stuck."""
TOPIC_WORDS = 5
EPOCHS_MAX = 20

_RISKS = {"disk-space": "", "tls": "expire", "jobs": "has failed"}
"""Findings that are sent although `status` succeeds: the check, and a part of the message."""
_DISTURBED_BY_JOBS = ("availability", "durability", "objectives", "versions", "backup")
_ORDINARY_COPIES = (
    "this node has no data",
    "this node's data is blank",
    "a new copy was requested",
    "diverged",
    DISCARDED,
)
"""The reasons for a clone that is planned, or that is a part of a failover."""
_MAY_BE_CUT_OFF = "Confirm this with `primacy status`, since the sender may itself be cut off."
_RESTARTS = re.compile(r"was restarted \((\d+) time")
_NODE = re.compile(r"(?:the disk of )?([\w-]+)(?::| (?:has|is|runs|would|cannot) )")


@dataclass(frozen=True, slots=True)
class Fault:
    """A condition that lasts, and that will end."""

    subject: Subject
    excused_s: float = 0.0
    is_certain: bool = False
    """It cannot be a passing state, so it need not last before it is sent."""


@dataclass(frozen=True, slots=True)
class Occurrence:
    """Something that is over by the time that it is seen."""

    id: str
    kind: Kind
    subject: Subject
    wall_s: float
    is_silent: bool = False
    """It was planned, or it is reported as a fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    wall_s: float
    is_healthy: bool = False
    """Whether `primacy status` would succeed."""
    faults: Sequence[Fault] = ()
    occurrences: Sequence[Occurrence] = ()
    unknown_checks: Collection[str] = ()
    silent_nodes: Collection[NodeId] = ()
    """The absence of a finding means nothing for these checks and nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """What the operators and the agents are doing, beyond the jobs in the evidence."""

    nodes_with_tasks: Collection[str] = ()
    is_adopting: bool = False
    drilled_epoch: int | None = None
    decisions: Sequence[Decision] = ()


def observe(evidence: Evidence, activity: Activity) -> Observation:
    status = evidence.status
    checked = results(evidence)
    wanted = list(filter(_is_wanted, findings(checked)))
    if not status.has_majority:
        # The first finding names the missing nodes, and the others come from a stale copy.
        wanted = [replace(wanted[0], remedy=f"{_MAY_BE_CUT_OFF} {wanted[0].remedy}")]
    faults: dict[str, Fault] = {}
    failed_proof = evidence.backup.failed_verification if evidence.backup else ""
    for finding in wanted:
        subject = _subject(finding, evidence)
        is_certain = bool(failed_proof) and finding.message.startswith(failed_proof)
        excused_s = EXCUSED_S[finding.status] if _is_planned(subject, evidence, activity) else 0.0
        if excused_s and activity.is_adopting:  # The source serves the application meanwhile.
            excused_s = math.inf
        faults.setdefault(subject.key, Fault(subject, excused_s, is_certain))
    return Observation(
        wall_s=status.read_at_s,
        is_healthy=not any(each.is_problem for each in wanted),
        faults=list(faults.values()),
        occurrences=[*_failovers(evidence, activity), *_repairs(evidence, activity)],
        unknown_checks={each.name for each in checked if each.status == "unknown"},
        silent_nodes={node for node in status.members if node not in status.stores},
    )


def _is_wanted(finding: Finding) -> bool:
    is_risk = finding.name in _RISKS and _RISKS[finding.name] in finding.message
    return finding.is_problem or is_risk


def _subject(finding: Finding, evidence: Evidence) -> Subject:
    """The text leaves the cluster, so it loses the secrets and row values that it may quote."""
    members = evidence.status.members
    mention = _NODE.match(finding.message)
    node = NodeId(mention[1]) if mention and mention[1] in members else None
    clause = re.split(r"[:.] ", finding.message.removeprefix(f"{node}: "))[0]
    words = [word for word in re.split("[ ,]", clause) if word.isalpha() and word not in members]
    redactor = Redactor(())
    message = redactor.text(clean_message(finding.message, evidence.config.cluster.engine))
    return Subject(
        check=finding.name,
        node=node,
        severity=finding.status,
        message=clipped(message, MESSAGE_BYTES_MAX),
        remedy=clipped(redactor.text(finding.remedy), REMEDY_BYTES_MAX),
        is_problem=finding.is_problem,
        topic=" ".join(words[:TOPIC_WORDS]),
    )


def _is_planned(subject: Subject, evidence: Evidence, activity: Activity) -> bool:
    status = evidence.status
    if not evidence.has_store or subject.check not in _DISTURBED_BY_JOBS:
        return False
    if (
        subject.message.startswith(("paused since", "a switchover to"))
        or subject.remedy == UNDER_WAY
    ):
        return True
    is_down = subject.node is not None and subject.node not in status.stores
    is_worked_on = subject.node in activity.nodes_with_tasks
    for job in (each for each in evidence.jobs if each.state == "running"):
        if job.kind == JOB_KIND:
            if subject.node in job.params["nodes"]:
                return True
        elif job.group == UPDATE_GROUP:
            is_worked_on |= subject.node == job.params["node"]
        elif job.group == JOB_GROUP:  # A restore or an upgrade involves all nodes.
            is_worked_on = True
    is_first_start = status.epoch == 0 and bool(evidence.config.data_nodes)
    return (is_first_start or is_worked_on) and not is_down


def _failovers(evidence: Evidence, activity: Activity) -> Iterator[Occurrence]:
    status = evidence.status
    drilled = {each.epoch for each in evidence.drills}
    history = status.history[-EPOCHS_MAX:]
    for before, change in pairwise(history):
        if change.kind not in ("failover", "restart"):
            continue
        cause = status.cause if change == status.last else ""
        is_planned = change.epoch in drilled or before.epoch == activity.drilled_epoch
        kind: Kind = "failover"
        message = f"{change.node} has replaced {before.node} as primary"
        if change.node == before.node:
            if "stepped down" not in cause and "lost its lease" not in cause:
                continue  # The whole node was stopped and started.
            kind = "repair"
            message = f"{change.node} was restarted as primary"
        message += f", and writes resumed in epoch {change.epoch}"
        message += ". No acknowledged write was lost" if change.is_lossless else ""
        message += f". Left behind: {named(change.left_behind)}" if change.left_behind else ""
        message += f". Cause: {cause}" if cause else ""
        remedy = f"See `primacy history`, and look for the cause in the log of {before.node}."
        subject = _subject(Finding("elections", "warning", message, remedy), evidence)
        subject = replace(subject, node=before.node)
        yield Occurrence(f"epoch/{change.epoch}", kind, subject, change.wall_s, is_planned)


def _repairs(evidence: Evidence, activity: Activity) -> Iterator[Occurrence]:
    for vitals in evidence.vitals:
        for finding in vitals.restarts:
            counted = _RESTARTS.search(finding.message)
            subject, wall_s = _subject(finding, evidence), evidence.status.read_at_s
            # The count falls as hangs age, so each number stands for one of them.
            for number in range(int(counted[1]) if counted else 0):
                key = f"{subject.key}/{number}"
                yield Occurrence(key, "repair", subject, wall_s, is_silent=finding.is_problem)
    for decision in activity.decisions:
        kind: Kind = "repair"
        match decision.action:
            case "Clone" if not decision.reason.startswith(_ORDINARY_COPIES):
                what = "it began to replace its data with a new copy"
            case "Kill" if decision.reason.startswith("the database has not answered"):
                what = "its database was restarted"
            case "AskSwitchover" if decision.reason.startswith("handing over"):
                kind, what = "failover", "it gave up the primary role"
            case _:
                continue
        node = decision.node
        remedy = f"See `primacy why`, and look for the cause in the log of {node}."
        finding = Finding("database", "warning", f"{node}: {what}: {decision.reason}", remedy)
        subject = _subject(finding, evidence)
        yield Occurrence(f"decision/{node}/{decision.number}", kind, subject, decision.wall_s)
