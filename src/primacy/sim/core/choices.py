"""Records the random choices of a run, so that it can be replayed, edited and shrunk.

A run without `Choices` draws them from its seed. A run given its own record repeats every event.

    strikes   each fault, with its time, its node and its further random draws
    clients   which clients start, and when
    nodes     the nodes of the cluster
    mishaps   the numbers of lost, repeated or slow messages and of stalled fsyncs
    quiet     the fault rates and clock skews that are reset to their defaults
    salt      varies network delays, fsync times and election timeouts

To *shrink* a failing run is to remove choices for as long as it still fails. A *strike* is a fault
that is injected on purpose, such as a crash, and a *mishap* a minor one that occurs at some rate.
The policy, the rates and ordinary delays always come from the seed.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal, Protocol

import msgspec

from primacy.consensus.interface import Algorithm
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.runtime.features import NEWEST_LEVEL


class Cluster(Protocol):
    """The part of a run's setup that is saved with its choices."""

    @property
    def engine(self) -> Literal["mariadb", "sqlite"]: ...
    @property
    def consensus(self) -> Algorithm: ...
    @property
    def nodes(self) -> tuple[NodeId, ...]: ...


class Strike(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One fault of a run."""

    number: int
    """The fault's index in the original run, which seeds its random stream."""
    at_s: float
    fault: str
    node: str | None = None
    """None if the run ended before the fault was injected."""
    draws: tuple[float, ...] = ()
    """The fault's random draws, each in [0, 1). Any further draws come from its own stream."""


class Client(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    start_s: float


class Mishaps(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The occurrences of one kind of mishap, numbered among all opportunities for it."""

    kind: str
    numbers: tuple[int, ...]


class Choices(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All choices of a run. `primacy sim shrink` saves them as JSON."""

    seed: int
    engine: Literal["mariadb", "sqlite"] = "mariadb"
    consensus: Algorithm = "raft"
    level: int = NEWEST_LEVEL
    """The cluster's feature level."""
    duration_s: float
    heal_at_s: float
    """When all faults are healed. They never are if this is at least `duration_s`."""
    is_converging: bool = True
    """Whether a client must get a write acknowledged after the faults are healed."""
    salt: int = 0
    broken: str | None = None
    """The invariant that these choices broke when they were saved."""
    nodes: tuple[str, ...]
    clients: tuple[Client, ...]
    quiet: tuple[str, ...] = ()
    strikes: tuple[Strike, ...] = ()
    mishaps: tuple[Mishaps, ...] | None = None
    """If None, mishaps are drawn at the seed's rates."""

    @property
    def mishaps_count(self) -> int:
        return sum(len(each.numbers) for each in self.mishaps or ())

    def __str__(self) -> str:
        quiet = f", quiet: {' '.join(self.quiet)}" if self.quiet else ""
        return (
            f"{len(self.strikes)} faults, {len(self.clients)} clients, {len(self.nodes)} nodes,"
            f" {self.duration_s:.1f} s, {self.mishaps_count} minor faults{quiet}"
        )


class Draws(random.Random):
    """A random number generator that records its draws and can replay given ones.

    Overriding only `random` makes all other methods use it.
    """

    def __init__(self, stream: str, replayed: Sequence[float] = ()) -> None:
        super().__init__(stream)
        self.drawn: list[float] = []
        self._replayed = replayed

    def random(self) -> float:
        place = len(self.drawn)
        draw = self._replayed[place] if place < len(self._replayed) else super().random()
        self.drawn.append(draw)
        return draw


class Luck:
    """Decides whether each mishap occurs, at random or from a replay, and records the result.

    A replay still draws a number, so that the random stream stays in step with the original run.
    """

    def __init__(self, replayed: tuple[Mishaps, ...] | None = None) -> None:
        self._replayed = (
            None if replayed is None else {each.kind: set(each.numbers) for each in replayed}
        )
        self._opportunities: dict[str, int] = {}
        self._happened: dict[str, list[int]] = {}

    def strikes(self, kind: str, rng: random.Random, rate: float) -> bool:
        """Return whether a mishap of this kind occurs now. `rate` is its probability."""
        number = self._opportunities[kind] = self._opportunities.get(kind, 0) + 1
        is_drawn = rng.random() < rate
        does_occur = is_drawn if self._replayed is None else number in self._replayed.get(kind, ())
        if does_occur:
            self._happened.setdefault(kind, []).append(number)
        return does_occur

    @property
    def record(self) -> tuple[Mishaps, ...]:
        return tuple(
            Mishaps(kind=kind, numbers=tuple(numbers))
            for kind, numbers in sorted(self._happened.items())
        )


@dataclass(slots=True)
class Striking:
    """A fault in progress, with its random generators and its node once that is chosen."""

    number: int
    at_s: float
    fault: str
    node: NodeId | None
    lot: random.Random
    """Chooses the time, the fault and the node. Only these results are recorded, not the draws."""
    # Supplies the fault's own further draws, which are recorded.
    rng: Draws

    @property
    def record(self) -> Strike:
        return Strike(
            number=self.number,
            at_s=self.at_s,
            fault=self.fault,
            node=self.node,
            draws=tuple(self.rng.drawn),
        )


@dataclass(slots=True)
class Chooser:
    """Supplies a run's choices, drawn or replayed, and records them."""

    seed: int
    replayed: Choices | None = None
    clients: list[Client] = field(default_factory=list)
    _strikes: list[Striking] = field(default_factory=list)

    # ---- faults

    @property
    def replayed_strikes(self) -> tuple[Strike, ...]:
        return () if self.replayed is None else self.replayed.strikes

    def next_strike(
        self, now_s: float, every_s: float, fault_of: Callable[[random.Random], str]
    ) -> Striking | None:
        """Return the next fault, or None when a replay has no more.

        `every_s` is the mean interval between faults, and `fault_of` draws a fault's name.
        """
        place = len(self._strikes)
        if self.replayed is None:
            lot = self._lot(place)
            at_s = now_s + lot.expovariate(1.0 / every_s)
            strike = Strike(number=place, at_s=at_s, fault=fault_of(lot))
        elif place < len(self.replayed.strikes):
            strike = self.replayed.strikes[place]
            lot = self._lot(strike.number)
        else:
            return None
        striking = Striking(
            strike.number,
            strike.at_s,
            strike.fault,
            None if strike.node is None else NodeId(strike.node),
            lot,
            Draws(f"{self.seed}/fault/{strike.number}", strike.draws),
        )
        self._strikes.append(striking)
        return striking

    def _lot(self, number: int) -> random.Random:
        return random.Random(f"{self.seed}/fault/{number}/lot")

    # ---- clients

    def check_clients(self, names: Sequence[str]) -> None:
        replayed = () if self.replayed is None else self.replayed.clients
        unknown = [each.name for each in replayed if each.name not in names]
        if unknown:
            raise Rejected(
                f"the choices name the unknown clients {', '.join(unknown)}; the clients are"
                f" {', '.join(names)}",
                hint="Correct the choices file.",
            )

    def start_of(self, name: str, drawn_s: float) -> float | None:
        """Return and record a client's start time, or None if the replay omits the client."""
        if self.replayed is None:
            start_s: float | None = drawn_s
        else:
            start_s = next(
                (each.start_s for each in self.replayed.clients if each.name == name), None
            )
        if start_s is not None:
            self.clients.append(Client(name=name, start_s=start_s))
        return start_s

    # ---- the record

    def record(
        self, setup: Cluster, duration_s: float, heal_at_s: float, *, broken: str | None, luck: Luck
    ) -> Choices:
        """Return the run's choices. The caller still has to set their `level`."""
        replayed = self.replayed
        return Choices(
            seed=self.seed,
            engine=setup.engine,
            consensus=setup.consensus,
            duration_s=duration_s,
            heal_at_s=heal_at_s,
            is_converging=replayed is None or replayed.is_converging,
            salt=0 if replayed is None else replayed.salt,
            broken=broken,
            nodes=setup.nodes,
            clients=tuple(self.clients),
            quiet=() if replayed is None else replayed.quiet,
            strikes=tuple(each.record for each in self._strikes),
            mishaps=luck.record,
        )


# ---- files


def encoded(choices: Choices) -> bytes:
    """Encode the choices as indented JSON that can be edited by hand."""
    return msgspec.json.format(msgspec.json.encode(choices), indent=2) + b"\n"


def decoded(data: bytes, source: str) -> Choices:
    """Parse a choices file, or raise `Rejected`. `source` names it in error messages."""
    try:
        choices = msgspec.json.decode(data, type=Choices)
    except msgspec.DecodeError as error:
        raise Rejected(
            f"{source} is not a choices file: {error}", hint="Use a file written by `sim shrink`."
        ) from error
    times_s = [choices.duration_s, choices.heal_at_s, *(each.at_s for each in choices.strikes)]
    times_s += [each.start_s for each in choices.clients]
    draws = [draw for strike in choices.strikes for draw in strike.draws]
    if min(times_s) < 0.0 or not all(0.0 <= draw < 1.0 for draw in draws):
        raise Rejected(
            f"{source}: a time is negative, or a draw is outside the range [0, 1)",
            hint="Correct it by hand, or shrink the seed again.",
        )
    if any(later.at_s < sooner.at_s for sooner, later in pairwise(choices.strikes)):
        raise Rejected(
            f"{source}: the faults in `strikes` are not sorted by time", hint="Sort them."
        )
    return choices
