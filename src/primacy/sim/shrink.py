"""Reduces the choices of a failing run by delta debugging (Zeller and Hildebrandt, "Simplifying and
Isolating Failure-Inducing Input", 2002).

It removes faults first, then clients, nodes, rates, time, random draws and single mishaps. A
candidate is kept if it violates the same invariant. Removing anything shifts later delays, so
rejected candidates are finally retried with other salts. Passes repeat until none makes progress or
time runs out. The result is a run that did fail, and is only locally minimal.

A *strike* is one injected fault, and its *draws* are the random numbers that it has used. A
*mishap* is a single lost, repeated or delayed message, or a slow fsync. The *salt* changes the
random streams of a seed, and with them the timing. See `core/choices.py`.

A *luck* is an offset to the salt. `Choices` has everything that determines a run, in which `quiet`
names the rates and clock skews that are reset to their defaults. At `heal_at_s` all faults are
repaired, and if the run `is_converging`, a write must then succeed.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations

import msgspec

from primacy.consensus.interface import Algorithm
from primacy.errors import Rejected
from primacy.sim.core.choices import Choices, Mishaps, Strike
from primacy.sim.parameters import EngineName
from primacy.sim.run import Assembly, genuine, run_seed
from primacy.sim.settings import draw, misfortunes

OWN_LUCK = (0,)
OTHER_LUCKS = (1, 2, 3)
"""Offsets to a candidate's salt, tried once its own salt gives no more progress."""

LENGTHS = (1, 2, 4, 8, 16, 32)
"""The lengths of the prefixes and suffixes of the fault list that are tried."""

CALM_S = 3.0
"""How long a shortened run continues past the time of the violation."""

GAP_S = 2.0
"""The gap to which longer waits before a fault are shortened."""

PAIRS_MAX = 4
"""The number of node pairs whose removal is tried, starting with those that have fewest faults."""

NO_DEAD_END = "no-dead-end"
"""The one invariant that breaks only after the repair."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running one set of choices."""

    broken: str | None
    """The name of the violated invariant, or None."""
    text: str
    at_s: float
    record: Choices
    """The choices that the run made, which reproduce it."""


@dataclass(slots=True)
class Effort:
    """What shrinking has cost so far."""

    runs_count: int = 0
    smaller_count: int = 0
    is_out_of_time: bool = False


Listener = Callable[[str, Outcome | None, Effort], None]
"""Called after each run with the pass, the outcome if it reproduced the failure, and the effort."""


def unheard(name: str, outcome: Outcome | None, effort: Effort) -> None:
    """The default listener, which does nothing."""


class Shrinker:
    """Minimizes the choices of one failing run."""

    def __init__(
        self,
        run: Callable[[Choices], Outcome],
        *,
        noise: Sequence[str],
        is_time_left: Callable[[], bool],
        on_run: Listener = unheard,
    ) -> None:
        """`noise` lists the names that `Choices.quiet` may contain."""
        self.effort = Effort()
        self._run = run
        self._noise = noise
        self._is_time_left = is_time_left
        self._on_run = on_run
        self._lucks: tuple[int, ...] = OWN_LUCK
        self._tried: set[Choices] = set()
        self._broken: str | None = None
        self._pass = ""

    def shrink(self, first: Outcome) -> Outcome:
        """Return the smallest failing run found, which may be `first` itself."""
        self._broken = first.broken
        best = first
        passes: tuple[tuple[str, Callable[[Outcome], Outcome]], ...] = (
            ("end", self._end),
            ("faults", self._faults),
            ("clients", self._clients),
            ("nodes", self._nodes),
            ("rates", self._quieter),
            ("time", self._sooner),
            ("draws", self._plainer),
            ("mishaps", self._luckier),
        )
        while not self.effort.is_out_of_time:
            before = self.effort.smaller_count
            for self._pass, smaller in passes:
                best = smaller(best)
            if self.effort.smaller_count > before:
                self._lucks = OWN_LUCK
            elif self._lucks == OWN_LUCK:
                self._lucks = OTHER_LUCKS
            else:
                break
        return best

    # ---- one candidate

    def _first(self, best: Outcome, candidates: Iterable[Choices]) -> Outcome:
        """Return the outcome of the first candidate that still fails, or else `best`."""
        listed = list(candidates)
        for more in self._lucks:
            for candidate in listed:
                salted = msgspec.structs.replace(candidate, salt=candidate.salt + more)
                outcome = self._attempt(salted)
                if outcome is not None:
                    return outcome
        return best

    def _attempt(self, candidate: Choices) -> Outcome | None:
        """Run a candidate, and return its outcome if it violates the same invariant.

        Runs are deterministic, so no candidate is tried twice.
        """
        if candidate in self._tried:
            return None
        if not self._is_time_left():
            self.effort.is_out_of_time = True
            return None
        self._tried.add(candidate)
        self.effort.runs_count += 1
        outcome = self._run(candidate)
        is_same = outcome.broken == self._broken
        if is_same:
            self.effort.smaller_count += 1
        self._on_run(self._pass, outcome if is_same else None, self.effort)
        return outcome if is_same else None

    def _fewer[T](
        self,
        best: Outcome,
        items_of: Callable[[Choices], tuple[T, ...]],
        rebuilt: Callable[[Choices, tuple[T, ...]], Choices],
    ) -> Outcome:
        """Try removing all items, then halves, quarters and so on, down to single items."""
        size = max(1, len(items_of(best.record)))
        while size >= 1:
            start = 0
            while start < len(items := items_of(best.record)):
                candidate = rebuilt(best.record, items[:start] + items[start + size :])
                found = self._first(best, [candidate])
                if found is best:
                    start += size
                best = found
            size //= 2
        return best

    # ---- the passes

    def _end(self, best: Outcome) -> Outcome:
        """End the run soon after the violation. For `no-dead-end`, heal earlier instead."""
        if self._broken == NO_DEAD_END:
            return self._first(best, repaired_sooner(best.record))
        record = best.record
        duration_s = best.at_s + CALM_S
        if duration_s > record.duration_s - 1.0 and not record.is_converging:
            return best
        heal_at_s = min(record.heal_at_s, duration_s)
        candidate = msgspec.structs.replace(
            record, duration_s=duration_s, heal_at_s=heal_at_s, is_converging=False
        )
        return self._first(best, [candidate])

    def _faults(self, best: Outcome) -> Outcome:
        """Try keeping only the last few faults, then remove any others that are not needed."""
        strikes = best.record.strikes
        ends = (
            with_strikes(best.record, strikes[len(strikes) - length :])
            for length in (0, *LENGTHS)
            if length < len(strikes)
        )
        best = self._first(best, ends)
        return self._fewer(best, lambda choices: choices.strikes, with_strikes)

    def _clients(self, best: Outcome) -> Outcome:
        return self._fewer(
            best,
            lambda choices: choices.clients,
            lambda choices, clients: msgspec.structs.replace(choices, clients=clients),
        )

    def _nodes(self, best: Outcome) -> Outcome:
        """Reduce five nodes to three. A smaller cluster would behave differently."""
        record = best.record
        if len(record.nodes) < 5:
            return best
        struck = [each.node for each in record.strikes]
        pairs = sorted(combinations(record.nodes, 2), key=lambda pair: sum(map(struck.count, pair)))
        return self._first(best, (without_nodes(record, pair) for pair in pairs[:PAIRS_MAX]))

    def _quieter(self, best: Outcome) -> Outcome:
        """Reset as many fault rates and clock skews as possible to their defaults."""
        return self._fewer(
            best,
            lambda choices: tuple(each for each in self._noise if each not in choices.quiet),
            lambda choices, noise: msgspec.structs.replace(
                choices, quiet=tuple(each for each in self._noise if each not in noise)
            ),
        )

    def _luckier(self, best: Outcome) -> Outcome:
        """Remove individual message and fsync mishaps whose rates could not be reset."""
        return self._fewer(best, mishaps_of, with_mishaps)

    def _sooner(self, best: Outcome) -> Outcome:
        """Shorten the wait before each fault, moving everything after it earlier too."""
        place = 0
        while place < len(best.record.strikes):
            strikes = best.record.strikes
            before_s = strikes[place - 1].at_s if place else 0.0
            spare_s = strikes[place].at_s - before_s - GAP_S
            by_s = (share * spare_s for share in (1.0, 0.5) if spare_s > 0.5)
            best = self._first(best, (earlier(best.record, place, each) for each in by_s))
            place += 1
        return best

    def _plainer(self, best: Outcome) -> Outcome:
        """Set the faults' draws to zero, which selects the shortest delay or the first option."""
        place = 0
        while place < len(best.record.strikes):
            best = self._first(best, plainer(best.record, place))
            place += 1
        return best


# ---- smaller choices


def repaired_sooner(choices: Choices) -> Iterator[Choices]:
    """Yield candidates that keep the first few faults and heal soon after them."""
    strikes = choices.strikes
    for length in (*(each for each in LENGTHS if each < len(strikes)), len(strikes)):
        last_s = max((each.at_s for each in strikes[:length]), default=GAP_S)
        heal_at_s = last_s + CALM_S
        if heal_at_s < choices.heal_at_s - 1.0:
            yield msgspec.structs.replace(
                choices,
                strikes=strikes[:length],
                heal_at_s=heal_at_s,
                duration_s=heal_at_s + 1.0,
            )


def with_strikes(choices: Choices, strikes: tuple[Strike, ...]) -> Choices:
    return msgspec.structs.replace(choices, strikes=strikes)


def mishaps_of(choices: Choices) -> tuple[tuple[str, int], ...]:
    return tuple((each.kind, number) for each in choices.mishaps or () for number in each.numbers)


def with_mishaps(choices: Choices, kept: tuple[tuple[str, int], ...]) -> Choices:
    kinds = dict.fromkeys(kind for kind, _ in kept)
    mishaps = tuple(
        Mishaps(kind=kind, numbers=tuple(number for each, number in kept if each == kind))
        for kind in kinds
    )
    return msgspec.structs.replace(choices, mishaps=mishaps)


def without_nodes(choices: Choices, gone: Sequence[str]) -> Choices:
    """Remove nodes together with their faults and clients."""
    return msgspec.structs.replace(
        choices,
        nodes=tuple(node for node in choices.nodes if node not in gone),
        strikes=tuple(each for each in choices.strikes if each.node not in gone),
        # A client that belongs to a node ends with its name, as in `direct-a`.
        clients=tuple(each for each in choices.clients if each.name.split("-")[-1] not in gone),
    )


def earlier(choices: Choices, place: int, by_s: float) -> Choices:
    """Move the faults from `place` on, and the end of the run, earlier by `by_s`."""
    moved = tuple(
        msgspec.structs.replace(each, at_s=round(each.at_s - by_s, 3))
        for each in choices.strikes[place:]
    )
    return msgspec.structs.replace(
        choices,
        strikes=choices.strikes[:place] + moved,
        duration_s=choices.duration_s - by_s,
        heal_at_s=choices.heal_at_s - by_s,
    )


def plainer(choices: Choices, place: int) -> Iterator[Choices]:
    """Yield candidates with all draws of the fault at `place` set to 0, then each in turn."""
    strike = choices.strikes[place]
    drawn = [each for each, value in enumerate(strike.draws) if value]
    requests = [set(drawn)] if len(drawn) == 1 else [set(drawn), *({each} for each in drawn)]
    for zeros in requests if drawn else ():
        draws = tuple(0.0 if each in zeros else value for each, value in enumerate(strike.draws))
        plain = msgspec.structs.replace(strike, draws=draws)
        strikes = (*choices.strikes[:place], plain, *choices.strikes[place + 1 :])
        yield with_strikes(choices, strikes)


# ---- seeds


def shrink_seed(  # noqa: PLR0913 - one keyword for each input of a run
    seed: int,
    duration_s: float,
    *,
    engine: EngineName = "mariadb",
    consensus: Algorithm = "raft",
    is_time_left: Callable[[], bool],
    assembly: Assembly = genuine,
    on_run: Listener = unheard,
) -> tuple[Outcome, Outcome, Effort]:
    """Return a seed's failing run, the smallest run that fails the same way, and the effort.

    Raises `Rejected` if the seed does not fail. `assembly` can supply a mutant.
    """

    def run(choices: Choices | None) -> Outcome:
        verdict = run_seed(
            seed, duration_s, engine=engine, consensus=consensus, assembly=assembly, choices=choices
        )
        broken = verdict.broken
        name, text = (None, "") if broken is None else (broken.name, broken.text)
        return Outcome(name, text, verdict.at_s, verdict.choices)

    first = run(None)
    if first.broken is None:
        raise Rejected(
            f"seed {seed} violated no invariant in {first.at_s:.0f} s",
            hint="Shrink a seed that `sim run` reports as failed, with the same --seconds.",
        )
    noise = misfortunes(draw(seed, engine, consensus))
    shrinker = Shrinker(run, noise=noise, is_time_left=is_time_left, on_run=on_run)
    return first, shrinker.shrink(first), shrinker.effort
