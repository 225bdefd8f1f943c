"""Decides whether a round's faults explain what the agents have done. No I/O."""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from tests.integration.crash.dialects import Sqlite
from tests.integration.crash.logs import DIFFERING, UNSAFE_MOMENT, Decision

from primacy.codes import ReasonCode

LEASE_MARGIN = 0.3
"""For this share of a lease, a primary's agent or its links may be gone without a failover."""
HUNG = (ReasonCode.REPLICA_HUNG, ReasonCode.PRIMARY_HUNG)
UNCHECKED = re.compile(r"(?:rows|definition) of \w+\.(\w+) after .* what clients saw on (\w+)")


@dataclass
class Causes:
    """What the faults of a round can explain."""

    elections: int = 0
    """How many elections the faults permit in any case."""
    interruptions: list[Interruption] = field(default_factory=list)
    stopped: dict[str, float] = field(default_factory=dict)
    """The nodes whose databases were stopped or cut off, and the first time at which they were."""
    fenced: set[str] = field(default_factory=set)
    """The primaries that lost their lease, after which their guards kill their databases."""
    stalled: set[str] = field(default_factory=set)
    """The nodes whose disks stalled beside an outside store, which cannot tell that all did."""
    reinitialised: set[str] = field(default_factory=set)
    interrupted: set[str] = field(default_factory=set)
    """The nodes that were being rewound or cloned when a fault struck anywhere."""
    log_bytes: int = 0
    """At most this much log was written."""
    recovered_ddl: set[str] = field(default_factory=set)
    """The MariaDB nodes that have finished or undone a schema change."""
    truncated_too_far: set[str] = field(default_factory=set)
    """The MariaDB nodes whose recovery has cut a statement from the log that it cannot undo."""
    may_differ: bool = False
    """Whether a client has updated a row to which the replicas had given another number."""


@dataclass
class Interruption:
    """The primary lost its agent or its majority, which permits an election only if it lasted."""

    primary: str
    began_s: float
    ended_s: float = float("inf")


class Explanations:
    def __init__(
        self, decisions: Sequence[Decision], causes: Causes, dialect: Sqlite, *, lease_s: float
    ) -> None:
        self._decisions = decisions
        self._causes = causes
        self._dialect = dialect
        lasting = [
            each
            for each in causes.interruptions
            if each.ended_s - each.began_s > LEASE_MARGIN * lease_s
        ]
        self._permitted = causes.elections + len(lasting)
        self._crashed = {*causes.stopped, *causes.fenced, *(each.primary for each in lasting)}
        self._elected = _elected(decisions)

    def check_elections(self) -> None:
        handovers = {it.node for it in self._decisions if it.action == "AskSwitchover"}
        doubted = {it.node for it in self._decisions if UNSAFE_MOMENT.search(it.reason)}
        deadlocks = [it for it in self._decisions if it.code == ReasonCode.CLONE_DEADLOCK]
        others = len(handovers & doubted & self._crashed) + self._causes.may_differ * len(deadlocks)
        assert len(self._elected) <= self._permitted + others, (
            f"the faults explain {self._permitted} election(s), but {self._elected} were elected"
        )

    def check_kills(self) -> None:
        """No fault makes a server hang. Other kills are steps of a rejoin or of fencing."""
        for each in self._decisions:
            is_explained = each.node in self._crashed or self._has_changed_primary
            is_hung = each.code in HUNG and each.node not in self._causes.stalled
            if is_hung or (each.action == "Kill" and not is_explained):
                raise AssertionError(f"no fault explains the kill of {each.node}: {each.reason}")

    def of_clones(self, *, has_short_log: bool, has_copied_tables: bool) -> Iterator[str]:
        """Yield an explanation for each clone, or raise. Attempts for one reason count once."""
        clones = {
            (it.node, it.code, it.reason): it for it in self._decisions if it.action == "Clone"
        }
        for clone in clones.values():
            explanation = self._of_clone(clone, has_copied_tables=has_copied_tables)
            if not explanation and has_short_log and self._has_outlasted_the_log(clone):
                explanation = "log expired"
            assert explanation, f"no fault explains the clone of {clone.node}: {clone.reason}"
            yield explanation

    @property
    def _has_changed_primary(self) -> bool:
        return any(each.action == "Claim" for each in self._decisions)

    def _of_clone(self, clone: Decision, *, has_copied_tables: bool) -> str:
        node, causes = clone.node, self._causes
        is_of_lost_data = clone.code in (ReasonCode.DATA_TORN, ReasonCode.NO_DATA)
        requested = (ReasonCode.COPY_REQUESTED, ReasonCode.DATA_DISCARDED, ReasonCode.NO_DATA)
        if node in causes.reinitialised and clone.code in requested:
            return "requested"
        if node in causes.interrupted and is_of_lost_data:
            return "interrupted rewind or clone"
        if self._has_changed_primary and clone.code == ReasonCode.DIVERGED:
            if re.search(self._dialect.irreversible, clone.reason):
                return "irreversible divergence"
            if node in causes.recovered_ddl and "has diverged" in clone.reason:
                return "diverged schema change of a recovery"
            if "is not in the master's binlog" in clone.reason and self._follows_a_copy(clone):
                return "the primary's log begins at its own clone"
        if clone.code == ReasonCode.DATA_TORN:
            return self._of_torn_data(node, has_copied_tables=has_copied_tables)
        return self._of_wrong_data(clone)

    def _of_wrong_data(self, clone: Decision) -> str:
        if self._causes.may_differ and DIFFERING.search(clone.reason):
            return "update before the repair"
        change = UNSAFE_MOMENT.search(clone.reason)
        if change and clone.node in self._crashed and clone.code == ReasonCode.DATA_WRONG:
            return f"crash at an unsafe moment ({change[0]})"
        return ""

    def _of_torn_data(self, node: str, *, has_copied_tables: bool) -> str:
        if not any(it.node == node and "will be truncated" in it.reason for it in self._decisions):
            return ""
        if node in self._causes.truncated_too_far:
            return "truncation of a statement that cannot be undone"
        # Recovery drops the table and keeps the GTID.
        return "diverged CREATE TABLE ... SELECT" if has_copied_tables else ""

    def _follows_a_copy(self, clone: Decision) -> bool:
        earlier = self._decisions[: self._decisions.index(clone)]
        cloned = {each.node for each in earlier if each.action == "Clone"} - {clone.node}
        return not cloned.isdisjoint(_elected(earlier)[-1:])

    def _has_outlasted_the_log(self, clone: Decision) -> bool:
        """A file's age counts from its last write, which the primary's earlier crash can be."""
        stopped, dialect = self._causes.stopped, self._dialect
        if clone.node not in stopped or not re.search(dialect.log_is_gone, clone.reason):
            return False
        is_too_old = clone.at_s - min(stopped.values()) > dialect.short_log_s
        return is_too_old or self._causes.log_bytes > dialect.short_log_bytes


def awaits_former(decision: Decision, former: str, unanswered: Collection[str]) -> bool:
    """Whether a node declines its election because of a statement that has had no answer.

    A statement that was answered has been checked, so it explains no such wait.
    """
    found = UNCHECKED.search(decision.reason)
    if decision.action != "Wait" or found is None or found[2] != former:
        return False
    return found[1].partition("_copy")[0] in unanswered


def _elected(decisions: Sequence[Decision]) -> list[str]:
    claimants, elected = set(), []
    for each in decisions:
        if each.action == "Claim":
            claimants.add(each.node)
        elif each.action == "Open" and each.node in claimants:
            claimants.clear()
            elected.append(each.node)
    return elected
