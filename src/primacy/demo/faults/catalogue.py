"""The list of faults, what each needs from the machine, and the schedule of a demo run."""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from primacy.demo.database import database_of
from primacy.demo.faults import cluster, damage, disks, network, primary, regions, replicas
from primacy.demo.faults.context import Run
from primacy.errors import Rejected
from primacy.local.disks import why_no_disk
from primacy.local.relay_network import why_no_cuts

NETWORK = "network"
DISK = "disk"
NEEDS: Mapping[str, Callable[[str], str]] = {
    NETWORK: lambda _engine: why_no_cuts(),
    DISK: lambda engine: why_no_disk(
        supports_user_namespace=database_of(engine).supports_user_namespace
    ),
}
"""For each requirement, a function of the engine that says why it cannot be met here, if so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    name: str
    run: Run
    """The function that injects the fault."""
    need: str = ""
    """`NETWORK` or `DISK` if the fault needs to cut links or fill a disk, and otherwise empty."""
    is_pairable: bool = True
    """Whether it can run together with another fault. One that waits for recovery cannot."""


FAULTS: Mapping[str, Fault] = {
    each.name: each
    for each in (
        Fault(name="crash", run=primary.crash),
        Fault(name="host", run=primary.host),
        Fault(name="switchover", run=primary.switchover),
        Fault(name="laggard", run=replicas.laggard),
        Fault(name="freeze", run=primary.freeze),
        Fault(name="agent", run=primary.agent),
        Fault(name="guard", run=primary.guard),
        Fault(name="hang", run=primary.hang),
        Fault(name="partition", run=network.partition, need=NETWORK),
        Fault(name="one-way", run=network.one_way, need=NETWORK, is_pairable=False),
        Fault(name="store-cut", run=network.store_cut, need=NETWORK),
        Fault(name="log-cut", run=network.log_cut, need=NETWORK),
        Fault(name="store-leader", run=replicas.store_leader, is_pairable=False),
        Fault(name="replica-restart", run=replicas.replica_restart),
        Fault(name="mid-promotion", run=replicas.mid_promotion),
        Fault(name="replica-agent", run=replicas.replica_agent),
        Fault(name="broken-replica", run=replicas.broken_replica),
        Fault(name="no-restart", run=primary.no_restart),
        Fault(name="disk-full", run=disks.disk_full, need=DISK, is_pairable=False),
        Fault(name="bit-flip", run=damage.bit_flip, is_pairable=False),
        Fault(name="stale-disk", run=damage.stale_disk, is_pairable=False),
        Fault(name="blackout", run=cluster.blackout),
        Fault(name="power", run=cluster.power),
    )
}

REGION = Fault(name="region", run=regions.region, need=NETWORK)
"""It needs a cluster of its own, so it is not among `FAULTS`."""
ALL = "all"
RANDOM = "random"
PAIR_SHARE = 0.5
"""The fraction of random rounds that have two faults at once."""

Round = tuple[Fault, ...]
"""One fault, or two at the same time."""


def named(round_: Round) -> str:
    return "+".join(fault.name for fault in round_)


@dataclass(frozen=True, slots=True)
class FaultSchedule:
    """The rounds of a demo, and the reason for each skipped fault."""

    rounds: tuple[Round, ...]
    skipped: Mapping[str, str]

    def needs(self, need: str) -> bool:
        return any(fault.need == need for round_ in self.rounds for fault in round_)


def build_schedule(asked: str, *, engine: str, rounds: int, rng: random.Random) -> FaultSchedule:
    """Build the schedule for `all`, `random` or a comma-separated list of faults.

    Raises `Rejected` for a listed fault that is unknown or impossible on this machine.
    """
    if asked in (ALL, RANDOM):
        lacking = {need: why for need, why_lacking in NEEDS.items() if (why := why_lacking(engine))}
        skipped = {
            each.name: lacking[each.need] for each in FAULTS.values() if each.need in lacking
        }
        possible = [each for each in FAULTS.values() if each.name not in skipped]
        if asked == ALL:
            return FaultSchedule(tuple((each,) for each in possible) * rounds, skipped)
        return FaultSchedule(tuple(_random_round(possible, rng) for _ in range(rounds)), skipped)
    names = asked.split(",")
    if REGION.name in names:
        if asked != REGION.name:
            raise Rejected("--fault region uses a cluster of its own", hint="Run it alone.")
        return FaultSchedule(((REGION,),) * rounds, {})
    unknown = [name for name in names if name not in FAULTS]
    if unknown:
        known = ", ".join((*FAULTS, REGION.name, ALL, RANDOM))
        raise Rejected(f"--fault {','.join(unknown)} is not known", hint=f"Known: {known}.")
    for name in names:
        need = FAULTS[name].need
        why = NEEDS[need](engine) if need else ""
        if why:
            raise Rejected(
                f"--fault {name} is not possible on this machine: {why}", hint="Leave it out."
            )
    return FaultSchedule(tuple((FAULTS[name],) for name in names) * rounds, {})


def _random_round(possible: Sequence[Fault], rng: random.Random) -> Round:
    pairable = [each for each in possible if each.is_pairable]
    if len(pairable) > 1 and rng.random() < PAIR_SHARE:
        return tuple(rng.sample(pairable, 2))
    return (rng.choice(possible),)
