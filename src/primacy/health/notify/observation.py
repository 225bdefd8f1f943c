"""Selects from the doctor's results and the history what the owner should hear. No I/O.

Findings become `Fault`s. Failovers, restarts and repairs become `Occurrence`s. Each gets a
`Subject`, by which `decisions.py` recognises it in later rounds and decides when to send it.

A fault that planned work explains is *excused*: it is not sent unless it lasts for `excused_s`.
`status.stores` are the nodes whose member of the store has answered, so any other node is down. A
*drill* is a failover that was caused on purpose.
"""

import math
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from msgspec.structs import replace

from primacy.cluster.left_behind import named
from primacy.codes import FindingCode, ReasonCode
from primacy.health.doctor.checks import findings, results
from primacy.health.doctor.results import HOUR_S
from primacy.health.notify.rendering import MESSAGE_BYTES_MAX, REMEDY_BYTES_MAX, clipped
from primacy.model import Finding, NodeId
from primacy.operations.evidence import Evidence
from primacy.operations.membership import change as membership
from primacy.operations.notify_records import Kind, Subject
from primacy.operations.upgrade.update_plan import UPDATE_GROUP
from primacy.replication.records import Decision
from primacy.security.logged_sql import clean_message
from primacy.security.redaction import Redactor

EXCUSED_S = {"warning": HOUR_S, "critical": 900.0}
"""For how long planned work can explain a finding. Beyond that, the work is probably stuck."""
TOPIC_WORDS = 5
"""A subject's topic is the first words of its message, without figures and node names."""
EPOCHS_MAX = 20

# Matches the closing quote of each statement in a comparison's message, such as:
#   the rows of a.t differ after "ALTER TABLE t ADD c int"; the rows of a.u differ after "DO f()"
_BETWEEN_DIFFERENCES = re.compile(r'("; (?=the (?:rows|definition) of )|"$)')
_RISKS = (
    FindingCode.STORE_FILLING,
    FindingCode.DISK_LOW,
    FindingCode.DISK_FULL,
    FindingCode.CONNECTIONS_LOW,
    FindingCode.CERTIFICATE_EXPIRING,
    FindingCode.JOB_FAILED,
)
"""Findings that are sent although `status` succeeds."""
_PLANNED = (FindingCode.PAUSED, FindingCode.SWITCHOVER_PENDING, FindingCode.UPDATE_UNDER_WAY)
_DISTURBED_BY_JOBS = ("availability", "durability", "objectives", "versions", "backup")
_ORDINARY_COPIES = (
    ReasonCode.NO_DATA,
    ReasonCode.COPY_REQUESTED,
    ReasonCode.DIVERGED,
    ReasonCode.DATA_DISCARDED,
)
"""The reasons for a clone that is planned, or that is a part of a failover."""
_NO_REPAIR = ("", ReasonCode.PRIMARY_VANISHED, ReasonCode.SWITCHOVER_BEGUN)
"""If the same node is primary again after these causes, it was stopped and started as a whole.

The empty code stands for a requested change, or for an unknown cause. Only the newest change has a
known cause, so every older restart is left out too, even if it was a repair.
"""
_MAY_BE_CUT_OFF = "Confirm this with `primacy status`, since the sender may itself be cut off."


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
    """The same in every round that sees it, so that it is sent only once."""
    kind: Kind
    subject: Subject
    wall_s: float
    is_silent: bool = False
    """It is remembered but never sent, because it was a drill or is reported as a `Fault`."""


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
    check_results = results(evidence)
    selection = list(filter(_is_wanted, findings(check_results)))
    if not status.has_majority:
        # The first finding names the missing nodes, and the others come from a stale copy.
        selection = [replace(selection[0], remedy=f"{_MAY_BE_CUT_OFF} {selection[0].remedy}")]
    faults: dict[str, Fault] = {}
    for finding in selection:
        subject = _subject(finding, evidence)
        is_certain = finding.code == FindingCode.BACKUP_UNPROVEN
        excused_s = EXCUSED_S[finding.status] if _is_planned(subject, evidence, activity) else 0.0
        if excused_s and activity.is_adopting:  # The source serves the application meanwhile.
            excused_s = math.inf
        faults.setdefault(subject.key, Fault(subject, excused_s, is_certain))
    return Observation(
        wall_s=status.read_at_s,
        is_healthy=not any(each.is_problem for each in selection),
        faults=list(faults.values()),
        occurrences=[
            *_failovers(evidence, activity),
            *_restarts(evidence),
            *_repairs(evidence, activity),
        ],
        unknown_checks={each.name for each in check_results if each.status == "unknown"},
        silent_nodes={node for node in status.members if node not in status.stores},
    )


def _is_wanted(finding: Finding) -> bool:
    """Whether the finding makes `primacy status` fail, or is one of the risks that are sent."""
    return finding.is_problem or finding.code in _RISKS


def _subject(finding: Finding, evidence: Evidence) -> Subject:
    """Make a subject of a finding, without the secrets and row values that it may quote."""
    members, node = evidence.status.members, finding.node
    # The topic comes from the message's first clause, without figures and node names.
    clause = re.split(r"[:.] ", finding.message.removeprefix(f"{node}: "))[0]
    words = [word for word in re.split("[ ,]", clause) if word.isalpha() and word not in members]
    redactor = Redactor(())
    message = redactor.text(_without_literals(finding.message, evidence.config.cluster.engine))
    return Subject(
        check=finding.name,
        node=node,
        severity=finding.status,
        message=clipped(message, MESSAGE_BYTES_MAX),
        remedy=clipped(redactor.text(finding.remedy), REMEDY_BYTES_MAX),
        is_problem=finding.is_problem,
        topic=" ".join(words[:TOPIC_WORDS]),
        code=finding.code,
        item=finding.item,
    )


def _is_planned(subject: Subject, evidence: Evidence, activity: Activity) -> bool:
    """Whether an operator's request, a running job or the first start explains the finding.

    Other work than a change of that very node does not explain why a node is down.
    """
    status = evidence.status
    if not evidence.has_store or subject.check not in _DISTURBED_BY_JOBS:
        return False
    if subject.code in _PLANNED:
        return True
    is_down = subject.node is not None and subject.node not in status.stores
    is_worked_on = subject.node in activity.nodes_with_tasks
    for job in (each for each in evidence.jobs if each.state == "running"):
        if job.kind == membership.JOB_KIND:  # It adds, replaces or removes the nodes that it names.
            if subject.node in job.params["nodes"]:
                return True
        elif job.group == UPDATE_GROUP:
            is_worked_on |= subject.node == job.params["node"]
        elif job.group == membership.JOB_GROUP:
            # The other kinds in that group are restores and upgrades, which involve all nodes.
            is_worked_on = True
    is_first_start = status.epoch == 0 and bool(evidence.config.data_nodes)
    return (is_first_start or is_worked_on) and not is_down


def _failovers(evidence: Evidence, activity: Activity) -> Iterator[Occurrence]:
    """Yield the unrequested changes of primary, and the restarts of one that were repairs."""
    status = evidence.status
    drill_epochs = {each.epoch for each in evidence.drills}
    history = status.history[-EPOCHS_MAX:]
    for before, change in pairwise(history):
        if change.kind not in ("failover", "restart"):
            continue
        # The cause is known only for the newest change.
        cause, cause_code = (status.cause, status.cause_code) if change == status.last else ("", "")
        is_planned = change.epoch in drill_epochs or before.epoch == activity.drilled_epoch
        kind: Kind = "failover"
        code = FindingCode.PRIMARY_REPLACED
        message = f"{change.node} has replaced {before.node} as primary"
        if change.node == before.node:
            if cause_code in _NO_REPAIR:
                continue
            kind, code = "repair", FindingCode.PRIMARY_RESTARTED
            message = f"{change.node} was restarted as primary"
        message += f", and writes resumed in epoch {change.epoch}"
        message += ". No acknowledged write was lost" if change.is_lossless else ""
        message += f". Left behind: {named(change.left_behind)}" if change.left_behind else ""
        message += f". Cause: {cause}" if cause else ""
        remedy = f"See `primacy history`, and look for the cause in the log of {before.node}."
        finding = Finding("elections", "warning", message, remedy, code=code, node=before.node)
        subject = replace(_subject(finding, evidence), cause_code=cause_code)
        yield Occurrence(f"epoch/{change.epoch}", kind, subject, change.wall_s, is_planned)


def _restarts(evidence: Evidence) -> Iterator[Occurrence]:
    """Yield one occurrence for each restart that the nodes' vitals count.

    The vitals give only the number of a process's hangs in the last hour, so the ids are made from
    that. A count of 2 yields `KEY/0` and `KEY/1`, of which only the second is new if it was 1
    before. Once the hangs are frequent, the finding is a problem, and is sent as a fault instead.
    """
    wall_s = evidence.status.read_at_s
    for vitals in evidence.vitals:
        for finding in vitals.restarts:
            subject = _subject(replace(finding, node=vitals.node), evidence)
            subject = replace(subject, code=finding.code, item=finding.item or subject.topic)
            for number in range(finding.count):
                yield Occurrence(
                    f"{subject.key}/{number}",
                    "repair",
                    subject,
                    wall_s,
                    is_silent=finding.is_problem,
                )


def _repairs(evidence: Evidence, activity: Activity) -> Iterator[Occurrence]:
    """Yield the decisions to replace data, restart a replica or give up the primary role."""
    for decision in activity.decisions:
        kind: Kind = "repair"
        cause_code = decision.code
        if decision.action == "Clone" and cause_code not in _ORDINARY_COPIES:
            code, what = FindingCode.DATA_REPLACED, "it began to replace its data with a new copy"
        elif cause_code == ReasonCode.REPLICA_HUNG:
            code, what = FindingCode.DATABASE_RESTARTED, "its database was restarted"
        elif cause_code == ReasonCode.PRIMARY_DATA_WRONG:
            kind = "failover"
            code, what = FindingCode.PRIMARY_HANDED_OVER, "it gave up the primary role"
        else:
            continue
        node = decision.node
        message = f"{node}: {what}: {decision.reason}"
        remedy = f"See `primacy why`, and look for the cause in the log of {node}."
        finding = Finding("database", "warning", message, remedy, code=code, node=node)
        subject = replace(_subject(finding, evidence), cause_code=cause_code)
        yield Occurrence(f"decision/{node}/{decision.number}", kind, subject, decision.wall_s)


def _without_literals(message: str, engine: str) -> str:
    """Remove the literals from any SQL that a message quotes.

    A comparison puts each statement in double quotes. The message is split at the closing ones,
    which would otherwise be taken for the start of a literal.
    """
    parts = _BETWEEN_DIFFERENCES.split(message) if ' after "' in message else [message]
    # The odd parts are the separators.
    parts[::2] = [clean_message(each, engine) for each in parts[::2]]
    return "".join(parts)
