"""Checks the histories of store clients for linearizability while the simulation runs.

Keys that transactions connect form a group, and each operation belongs to one group. Whenever a
group has no operation in progress, the window since the last such moment is checked from every
state that earlier windows may have left. The result equals one check of the whole history.

Unlike `history`, this check uses only what clients saw. It therefore also finds a refused write
that took effect, and a write that took effect twice.

An operation is *open* if its response was lost, so that it may take effect at any later time.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from math import inf

from primacy.coordination.api import Delete, Put, Range, RangeResult
from primacy.errors import InvariantBroken
from primacy.sim.checks.linearizability import Config, Operation, Search
from primacy.sim.checks.store_model import StoreAnswer, StoreModel, StoreRequest, StoreState

NAME = "linearizable-store"

STARTS_SHOWN = 3
OPENS_SHOWN = 6
"""How many initial states, and how many writes with an unknown outcome, a failure report lists."""

StoreOperation = Operation[StoreRequest, StoreAnswer]


@dataclass(slots=True)
class Group:
    """The history of one group of keys."""

    name: str
    calls_count: int = 0
    # The calls in progress. One whose response was lost no longer counts.
    under_way: int = 0
    opens: list[StoreOperation] = field(default_factory=list)
    """All writes so far whose responses were lost."""
    window: list[StoreOperation] = field(default_factory=list)
    """The answered operations that have not been checked yet."""
    configs: set[Config[StoreState]] = field(default_factory=lambda: {(StoreState(), 0)})
    """The possible states so far, each with a bit mask of the `opens` that it has applied."""


@dataclass(slots=True, eq=False)
class Call:
    """An operation in progress."""

    group: Group
    client: str
    request: StoreRequest
    called_s: float


class Histories:
    """The client histories of all key groups in a run."""

    def __init__(self, now_s: Callable[[], float], sometimes: Callable[[str], None]) -> None:
        self.checked_count = 0
        self.configs_max = 1
        """The most end states of any window, which measures the cost of lost responses."""
        self._now_s = now_s
        # `sometimes` records that a run has reached a situation, which measures coverage.
        self._sometimes = sometimes
        self._model = StoreModel()
        self._groups: dict[str, Group] = {}
        # The calls in progress, as a set that keeps their order.
        self._calls: dict[Call, None] = {}

    def group(self, name: str) -> Group:
        return self._groups.setdefault(name, Group(name))

    def call(self, group: str, client: str, request: StoreRequest) -> Call:
        """Record a request. Follow it with exactly one call of `answer`, `refuse` or `lose`."""
        call = Call(self.group(group), client, request, self._now_s())
        call.group.calls_count += 1
        call.group.under_way += 1
        self._calls[call] = None
        return call

    def answer(self, call: Call, answer: StoreAnswer) -> None:
        """Record a response. Raises `InvariantBroken` if it ends a non-linearizable window."""
        now_s = self._now_s()
        operation: StoreOperation = Operation(
            call.client, call.request, answer, call.called_s, now_s
        )
        call.group.window.append(operation)
        self.checked_count += 1
        self._end(call)

    def refuse(self, call: Call) -> None:
        """Drop a call that the store reported as not applied."""
        self._end(call)

    def lose(self, call: Call) -> None:
        """Record that a call will never get a response, so that it stays open."""
        if not self._model.is_read(call.request):
            operation: StoreOperation = Operation(call.client, call.request, None, call.called_s)
            call.group.opens.append(operation)
        self._end(call)

    def close(self) -> None:
        """Treat calls in progress as lost and check the last windows, at the end of a run."""
        for call in tuple(self._calls):
            self.lose(call)

    def _end(self, call: Call) -> None:
        del self._calls[call]
        group = call.group
        group.under_way -= 1
        if group.under_way == 0 and group.window:
            self._check(group)

    def _check(self, group: Group) -> None:
        """Check the group's window, and keep its possible end states for the next one."""
        self._sometimes("window of a store history")
        if len(group.window) > 1:
            self._sometimes("window with operations at a time")
        if group.opens:
            self._sometimes("window after a lost answer")
        ends = self._end_states(group, group.window, group.opens)
        if not ends:
            raise InvariantBroken(NAME, self._explain_failure(group))
        self.configs_max = max(self.configs_max, len(ends))
        group.configs = ends
        group.window = []

    def _end_states(
        self, group: Group, window: Iterable[StoreOperation], opens: Iterable[StoreOperation]
    ) -> set[Config[StoreState]]:
        """Return the states in which the window can end, or none if it is not linearizable."""
        ordered = sorted(window, key=lambda each: each.called_s)
        return Search(self._model, ordered, list(opens)).ends(group.configs)

    # ---- failure reports

    def _minimize(self, group: Group) -> tuple[list[StoreOperation], list[StoreOperation]]:
        """Minimize a failing window, and return it and the writes whose outcome is irrelevant.

        Dropping a read or making a write open can only make the rest easier to linearize, so what
        remains is a real violation.
        """
        window = list(group.window)
        irrelevant_writes = list[StoreOperation]()
        for operation in tuple(window):
            rest = [each for each in window if each is not operation]
            is_read = self._model.is_read(operation.request)
            candidate_writes = irrelevant_writes if is_read else [*irrelevant_writes, operation]
            opens = [*group.opens, *(replace(each, answered_s=inf) for each in candidate_writes)]
            if not self._end_states(group, rest, opens):
                window, irrelevant_writes = rest, candidate_writes
        return window, irrelevant_writes

    def _explain_failure(self, group: Group) -> str:
        """Explain a window that cannot be linearized, for the failure's message.

        It lists the possible states `before`, the `open` writes, the writes that may have happened
        `or not`, and the operations that are `wrong` together.
        """
        smallest, irrelevant_writes = self._minimize(group)
        states = sorted({str(state) for state, _ in group.configs})
        # Show only the open writes that have not taken effect in every possible state.
        masks = [mask for _, mask in group.configs]
        opens = [
            each
            for place, each in enumerate(group.opens)
            if not all(mask >> place & 1 for mask in masks)
        ]
        count = "1 operation" if len(smallest) == 1 else f"{len(smallest)} operations"
        lines = [
            f"no order explains {count} on {group.name}",
            *(f"before: {each}" for each in states[:STARTS_SHOWN]),
            *([f"before: {len(states)} states in all"] if len(states) > STARTS_SHOWN else []),
            *(f"open:   {described(each)}" for each in opens[-OPENS_SHOWN:]),
            *(f"or not: {described(each)}" for each in irrelevant_writes[-OPENS_SHOWN:]),
            *(f"wrong:  {described(each)}" for each in smallest),
        ]
        return "\n    ".join(lines)


def described(operation: StoreOperation) -> str:
    """Format an operation with its client, times, request and response."""
    end = "" if operation.is_open else f"{operation.answered_s:.4f}"
    return (
        f"{operation.client:<12} {operation.called_s:9.4f}-{end:<9} {asked(operation.request)}"
        f" -> {answered(operation.answer)}"
    )


def asked(request: StoreRequest) -> str:
    if isinstance(request, Range):
        return f"read {request.key}{'*' if request.is_prefix else ''}"
    compares = " and ".join(
        f"{each.key} {each.field.value} {each.test.value} {each.operand!r}"
        for each in request.compares
    )
    then = ", ".join(_op(op) for op in request.then)
    otherwise = ", ".join(_op(op) for op in request.otherwise)
    main_branch = f"if {compares}: {then}" if compares else then
    return f"{main_branch}; else {otherwise}" if otherwise else main_branch


def _op(op: Put | Delete | Range) -> str:
    match op:
        case Put():
            return f"put {op.key} = {op.value.decode(errors='replace')!r}"
        case Delete():
            return f"delete {op.key}{'*' if op.is_prefix else ''}"
        case Range():
            return asked(op)


def answered(answer: StoreAnswer | None) -> str:
    if answer is None:
        return "no answer"
    if isinstance(answer, RangeResult):
        items = ", ".join(
            f"{each.key} = {each.value.decode(errors='replace')!r}"
            f" ({each.create}/{each.mod}/{each.version})"
            for each in answer.items
        )
        return f"{items or 'nothing'} at revision {answer.revision}"
    outcome = "done" if answer.is_success else "the comparison failed"
    reads = [answered(each) for each in answer.results if isinstance(each, RangeResult)]
    return f"{outcome} at revision {answer.revision}" + "".join(f", read {each}" for each in reads)
