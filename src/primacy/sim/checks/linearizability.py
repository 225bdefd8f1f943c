"""A linearizability checker: searches for an order of operations that explains every response.

It uses the backtracking search of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993)
with Lowe's memoization ("Testing for Linearizability", 2017), and is exact for its model. An
operation without a response stays open: it may take effect at any time after its call, or never.
Leave refused operations out of the history. All times must come from one clock, and equal times
count as concurrent. Use `components` first to split off independent keys.

Four rules prune the search:

- A read-only operation that fits is taken at once, and no alternative is tried.
- Of equal operations with equal responses, the one answered first goes first.
- An open operation is tried only when an answered one must come next, and not if the model says
  that the answered one could then never fit.
- Of two paths to the same state, the one that used fewer open operations subsumes the other.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf

from primacy.errors import Rejected

STEPS_MAX = 5_000_000
"""The most configurations that a search visits before it gives up, which takes about a minute."""


@dataclass(frozen=True, slots=True)
class Operation[Request: Hashable, Answer: Hashable]:
    """A client's request and its response."""

    client: str
    request: Request
    answer: Answer | None
    called_s: float
    answered_s: float = inf
    """Infinite if there was no response, in which case `answer` is meaningless."""

    @property
    def is_open(self) -> bool:
        return self.answered_s == inf


class Model[State: Hashable, Request: Hashable, Answer: Hashable](ABC):
    """The sequential specification of an object."""

    initial: State

    @abstractmethod
    def after(self, state: State, request: Request, answer: Answer) -> Sequence[State]:
        """Return the possible next states, or none if `answer` is impossible in `state`."""

    @abstractmethod
    def after_open(self, state: State, request: Request) -> Sequence[State]:
        """Return the possible next states if the request takes effect and its response is lost."""

    @abstractmethod
    def is_read(self, request: Request) -> bool:
        """Return whether the request is read-only, so that it can be ignored if unanswered."""

    @abstractmethod
    def is_silent(self, request: Request, answer: Answer) -> bool:
        """Return whether the request, given this answer, changes nothing in any state."""

    def is_hopeless(self, state: State, request: Request, answer: Answer) -> bool:
        """Return whether `answer` is impossible in every later state. Used only for pruning."""
        del state, request, answer
        return False


type Config[State: Hashable] = tuple[State, int]
"""A state, and a bit mask of the open operations that have taken effect."""


@dataclass(frozen=True, slots=True)
class Finding[Request: Hashable, Answer: Hashable]:
    """The result of `check`."""

    is_linearizable: bool
    order: tuple[Operation[Request, Answer], ...]
    """A valid order of all operations, or else the longest valid prefix found."""
    steps_count: int


class Search[State: Hashable, Request: Hashable, Answer: Hashable]:
    """The backtracking search over one history.

    Calls and responses are kept in one list, sorted by time. An operation is removed when it is
    linearized. Any call before the first remaining response can come next.
    """

    def __init__(
        self,
        model: Model[State, Request, Answer],
        answered: Sequence[Operation[Request, Answer]],
        opens: Sequence[Operation[Request, Answer]] = (),
        *,
        steps_max: int = STEPS_MAX,
    ) -> None:
        self.steps_count = 0
        self.longest: tuple[Operation[Request, Answer], ...] = ()
        self._model = model
        self._answered = answered
        self._opens = opens
        self._twins = twins([each.request for each in opens])
        """For each open operation, the number of the previous one with an equal request."""
        self._kinds = kinds((each.request, each.answer) for each in answered)
        """For each answered operation, a number that it shares with all equal ones."""
        self._steps_max = steps_max
        self._link()

    def _link(self) -> None:
        """Build the linked list: head at entry 0, a call and a response per operation, end."""
        answered = self._answered
        events = sorted(
            (time_s, is_answer, place)
            for place, each in enumerate(answered)
            for time_s, is_answer in ((each.called_s, False), (each.answered_s, True))
        )
        count = len(events)
        self._end = count + 1
        # These four lists are indexed by entry. `_place` is the index of the entry's operation in
        # `answered`, and `_call` and `_return` lead from that index back to the entries.
        self._next = list(range(1, count + 3))
        self._previous = list(range(-1, count + 1))
        self._place = [-1] * (count + 2)
        self._is_answer = [False] * (count + 2)
        self._call = [0] * len(answered)
        self._return = [0] * len(answered)
        for entry, (_, is_answer, place) in enumerate(events, 1):
            self._place[entry], self._is_answer[entry] = place, is_answer
            (self._return if is_answer else self._call)[place] = entry

    # ---- the search

    def first(
        self, starts: Iterable[Config[State]]
    ) -> tuple[Operation[Request, Answer], ...] | None:
        """Return a valid order from any of the starting configurations, or None."""
        return next((order for _, order in self._orders(starts)), None)

    def ends(self, starts: Iterable[Config[State]]) -> set[Config[State]]:
        """Return every configuration in which the history may end."""
        return {config for config, _ in self._orders(starts)}

    def _orders(
        self, starts: Iterable[Config[State]]
    ) -> Iterator[tuple[Config[State], tuple[Operation[Request, Answer], ...]]]:
        """Yield valid orders with their final configurations, searching depth first.

        For each operation in the current order, `trail` holds its remaining alternatives and the
        masks from before it.
        """
        # `done` and `used` are bit masks of the answered and the open operations that are placed.
        # A point of the search is a pair of `done` and the model's state. `seen` has the values of
        # `used` with which each point has been reached.
        seen: dict[tuple[int, State], list[int]] = {}
        count = len(self._answered)
        for state, used in starts:
            done = 0
            trail: list[tuple[int, list[tuple[int, State]], int, int]] = []
            choices = self._choices(state, used)
            while True:
                if choices is None:
                    yield (state, used), self._order(trail)
                elif choices:
                    place, state = choices.pop()
                    is_open = place >= count
                    next_done = done if is_open else done | 1 << place
                    next_used = used | 1 << (place - count) if is_open else used
                    earlier_masks = seen.setdefault((next_done, state), [])
                    # This point was reached before with a subset of these open operations.
                    if any(each & next_used == each for each in earlier_masks):
                        continue
                    earlier_masks.append(next_used)
                    trail.append((place, choices, done, used))
                    done, used = next_done, next_used
                    if not is_open:
                        self._lift(place)
                    choices = self._choices(state, used)
                    continue
                if len(trail) > len(self.longest):
                    self.longest = self._order(trail)
                if not trail:
                    break
                place, choices, done, used = trail.pop()
                if place < count:
                    self._put_back(place)

    def _choices(self, state: State, used: int) -> list[tuple[int, State]] | None:
        """Return the possible next steps, best last, or None if all answered operations are placed.

        Open operations are numbered after the answered ones.

        A step is an operation's *place*, which is its index in that numbering, and the state after
        it.
        """
        self.steps_count += 1
        if self.steps_count > self._steps_max:
            raise Rejected(
                f"undecided after {self._steps_max} steps: {len(self._answered)} operations,"
                f" {len(self._opens)} of them open",
                hint="Check fewer operations at once, or raise the step limit.",
            )
        entry = self._next[0]
        if entry == self._end:
            return None
        model = self._model
        answered = self._answered
        kinds = self._kinds
        # Of each kind of operation that may come next, take the one that was answered first.
        first_of_kind: dict[int, int] = {}
        while not self._is_answer[entry]:
            place = self._place[entry]
            kind = kinds[place]
            other = first_of_kind.get(kind, place)
            if answered[place].answered_s <= answered[other].answered_s:
                first_of_kind[kind] = place
            entry = self._next[entry]
        # The earliest remaining response. Nothing that was called after it can come next.
        blocking = self._place[entry]
        last = answered[blocking]
        choices: list[tuple[int, State]] = []
        for place in first_of_kind.values():
            operation = answered[place]
            for after in model.after(state, operation.request, operation.answer):  # type: ignore[arg-type]  # Answered.
                if after == state and model.is_silent(operation.request, operation.answer):  # type: ignore[arg-type]  # Answered.
                    return [(place, state)]
                if place == blocking or not model.is_hopeless(after, last.request, last.answer):  # type: ignore[arg-type]  # Answered.
                    choices.append((place, after))
        choices.sort(key=lambda choice: -answered[choice[0]].answered_s)
        return self._open_choices(state, used, last) + choices

    def _open_choices(
        self, state: State, used: int, blocking: Operation[Request, Answer]
    ) -> list[tuple[int, State]]:
        """Return the open operations that precede the next response and may explain it."""
        model = self._model
        count = len(self._answered)
        choices = []
        for number, operation in enumerate(self._opens):
            twin = self._twins[number]
            # Of equal open operations, only the first unused one is tried.
            is_next = not (used >> number) & 1 and (twin is None or (used >> twin) & 1)
            if not is_next or operation.called_s > blocking.answered_s:
                continue
            for after in model.after_open(state, operation.request):
                if after != state and not model.is_hopeless(
                    after,
                    blocking.request,
                    blocking.answer,  # type: ignore[arg-type]  # Answered.
                ):
                    choices.append((count + number, after))
        return choices

    def _order(
        self, trail: list[tuple[int, list[tuple[int, State]], int, int]]
    ) -> tuple[Operation[Request, Answer], ...]:
        count = len(self._answered)
        return tuple(
            self._answered[place] if place < count else self._opens[place - count]
            for place, *_ in trail
        )

    # ---- the linked list

    def _lift(self, place: int) -> None:
        """Take an operation's call and response out of the list, because it has been placed."""
        for entry in (self._call[place], self._return[place]):
            before = self._previous[entry]
            after = self._next[entry]
            self._next[before], self._previous[after] = after, before

    def _put_back(self, place: int) -> None:
        """Undo `_lift`. Done in reverse order, so that each entry's own links are still valid."""
        for entry in (self._return[place], self._call[place]):
            before = self._previous[entry]
            after = self._next[entry]
            self._next[before] = self._previous[after] = entry


def twins(requests: Sequence[Hashable]) -> list[int | None]:
    """Return, for each request, the index of the previous equal request or None."""
    last_index: dict[Hashable, int] = {}
    previous_equals: list[int | None] = []
    for place, request in enumerate(requests):
        previous_equals.append(last_index.get(request))
        last_index[request] = place
    return previous_equals


def kinds(values: Iterable[Hashable]) -> list[int]:
    """Number the values so that equal values get the same number."""
    numbers: dict[Hashable, int] = {}
    return [numbers.setdefault(value, len(numbers)) for value in values]


def check[Request: Hashable, Answer: Hashable, State: Hashable](
    operations: Iterable[Operation[Request, Answer]],
    model: Model[State, Request, Answer],
    *,
    steps_max: int = STEPS_MAX,
) -> Finding[Request, Answer]:
    """Check that one object's history is linearizable. Raises `Rejected` after `steps_max`."""
    by_call_time = sorted(operations, key=lambda each: each.called_s)
    answered = [each for each in by_call_time if not each.is_open]
    opens = [each for each in by_call_time if each.is_open and not model.is_read(each.request)]
    search = Search(model, answered, opens, steps_max=steps_max)
    order = search.first([(model.initial, 0)])
    return Finding(order is not None, order or search.longest, search.steps_count)


def components[Request: Hashable, Answer: Hashable](
    operations: Iterable[Operation[Request, Answer]],
    keys_of: Callable[[Request], Iterable[str]],
) -> list[list[Operation[Request, Answer]]]:
    """Split a history into independent parts that can be checked separately.

    An operation on several keys puts them in one part. Operations without keys are dropped.
    """
    # A union-find structure over the keys.
    root: dict[str, str] = {}

    def root_of(key: str) -> str:
        while root.setdefault(key, key) != key:
            root[key] = key = root[root[key]]
        return key

    keyed_operations = [(each, list(keys_of(each.request))) for each in operations]
    for _, keys in keyed_operations:
        for key in keys[1:]:
            root[root_of(key)] = root_of(keys[0])
    parts: dict[str, list[Operation[Request, Answer]]] = {}
    for operation, keys in keyed_operations:
        if keys:
            parts.setdefault(root_of(keys[0]), []).append(operation)
    return list(parts.values())
