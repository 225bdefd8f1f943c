"""Derives a run's cluster, policy, network and fault weights from its seed.

Each run makes some faults frequent and omits others (swarm testing), so that common faults do not
hide rare combinations.

`draw` starts with a random mixture (`_mixed_setup`), and the seed's number can then specialize it:

- A seed with `seed % X_EVERY == X_PLACE` concentrates on one subject. A *moment* is a single timed
  fault together with the policy that it needs.
- The ranges `X_SEEDS` add features such as restores, upgrades and damaged disks.

The rules apply in the order of these steps. A seed matches at most one row of each step, and at
most one of the residues. "Raft" and "MariaDB" restrict a row to that algorithm or engine.

| Step | Seeds                                      | Effect                                     |
| ---- | ------------------------------------------ | ------------------------------------------ |
| 1    | `DAMAGE_SEEDS`, Raft                       | Has its own setup, and skips steps 2 to 4. |
| 1    | `STALL_SEEDS`, Raft                        | Likewise.                                  |
| 1    | `PARTIAL_SEEDS`                            | Likewise.                                  |
| 1    | `FORK_SEEDS`, MariaDB                      | Likewise.                                  |
| 1    | `STATEMENT_SEEDS`, MariaDB                 | Likewise.                                  |
| 2    | seed % 6 == 4                              | Replaces the faults by one of `FOCUSED`.   |
| 2    | seed % 18 == 13                            | Replaces them by `STORE_FAULTS`.           |
| 2    | seed % 18 == 12                            | Replaces them by one of `MOMENTS`.         |
| 2    | seed % 18 == 6                             | Replaces them by one of `SERVER_MOMENTS`.  |
| 2    | seed % 36 == 0                             | Replaces them by one of `LATE_MOMENTS`.    |
| 2    | seed % 72 == 54                            | Replaces them by `REQUESTS`.               |
| 2    | seed % 36 == 23, Raft, not `REGION_SEEDS`  | Replaces them by `MEMBERSHIP_FAULTS`.      |
| 3    | `REGION_SEEDS`                             | Spreads five nodes over locations.         |
| 3    | `UPGRADE_SEEDS`, `ROLLING_SEEDS`, MariaDB  | Adds upgrades to the faults.               |
| 3    | Otherwise `RESTORE_SEEDS`, seed % 72 == 39 | Adds restores to the faults.               |
| 4    | `SHUTDOWN_SEEDS`, including `DRAIN_SEEDS`  | Makes switchovers frequent.                |

SQLite's features (`_with_engine_features`) are drawn after the policy of `MOMENTS` is applied, and
before that of the rows below it. Where two rules set the same field, the later one wins.
`parameters.py` describes the fields of a `Setup`.

Tests record seeds that once found a bug, so a new feature must not change what those seeds draw.

*Shrinking* reduces a failing run to a smaller one. Its `Choices` name the nodes to keep and, in
`quiet`, the *misfortunes* to remove: rates of network and disk trouble, and clock skew.
"""

import random
from collections.abc import Mapping
from dataclasses import MISSING, fields, replace
from typing import Literal

from primacy.cluster.policy import Policy
from primacy.consensus.interface import Algorithm
from primacy.consensus.raft.node import Limits, Timing
from primacy.coordination.embedded.member import MemberLimits
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.replication.pull.acks import AckOn
from primacy.sim.core.choices import Choices
from primacy.sim.core.disk import DiskRates
from primacy.sim.core.network import NetworkRates
from primacy.sim.core.world import CLOCK_SKEW_MAX
from primacy.sim.faults.damage import DAMAGE_FAULTS
from primacy.sim.faults.forks import FORK_FAULTS
from primacy.sim.faults.injector import FAULTS, STORE_FAULTS
from primacy.sim.faults.membership import MEMBERSHIP_FAULTS
from primacy.sim.faults.partial import PARTIAL_FAULTS, STALL_FAULTS
from primacy.sim.faults.statements import STATEMENT_FAULTS
from primacy.sim.parameters import EngineName, Setup

PARTS = ("network", "disk")
"""The parts of a setup whose rates shrinking can reset to their defaults."""

CLOCK_RATES = "clock_rates"

SWARM_FACTORS = (0.0, 1.0, 1.0, 3.0)
"""On average, a quarter of the faults are absent from a run and a quarter are frequent."""

# The frequent faults, each of which gets some seeds to itself. An "ambush" is not one kind of
# fault: it injects a random one at a random step of the protocol. The seeds take these in turn, so
# adding or removing one would change what they draw.
FOCUSED = tuple(
    "restart-agents" if name == "crash-agent" else name  # Mixed runs already crash single agents.
    for name, weight in FAULTS.items()
    if weight >= 1.5 and name != "ambush"
)
FOCUSED_EVERY, FOCUSED_PLACE = 6, 4
"""Chosen so that none of the recorded regression seeds is a single-fault seed."""

SPECIAL_EVERY, STORE_PLACE, MOMENT_PLACE, SERVER_PLACE = 18, 13, 12, 6
"""Of every 18 seeds, one targets the store, one a race in the planner and one a server.

These too avoid the recorded regression seeds.
"""

# Faults by name, each with the fields of the policy that it overrides.
Kinds = tuple[tuple[str, Mapping[str, object]], ...]

MOMENTS: Kinds = (
    ("wiped-primary", {"never_promote": frozenset()}),
    ("sealed-and-gone", {"acks": 0, "never_promote": frozenset()}),
    ("late-taker", {}),
    ("slow-record", {"on_timeout": "degrade", "timeout_s": 1.0, "degrade_failover": "refuse"}),
    ("brief-lead", {}),
)
"""The faults of `data_loss.py` that run alone in such a seed, each with the policy it needs."""

SERVER_MOMENTS: Mapping[str, Kinds] = {
    "mariadb": (("guard-asleep", {}), ("full-primary", {})),
    "sqlite": (
        ("guard-asleep", {}),
        ("parted-once", {"acks": 1, "ack_on": "received", "upstreams": {}}),
        ("short-of-space", {}),
    ),
}
"""Like `MOMENTS`, for faults that target each engine's server and log."""

LATE_EVERY = 36
"""One seed in this many tests nodes that act on stale state or report their own too early."""

LATE_MOMENTS: Kinds = (
    ("fresh-holder", {"acks": 1, "never_promote": frozenset()}),
    ("late-reader", {"acks": 1}),
    ("switchover", {"never_promote": frozenset()}),
    ("stale-offer", {"acks": 1, "never_promote": frozenset(), "lease_ttl_s": 3.0}),
    ("late-proof", {"lease_ttl_s": 3.0}),
)

FOLLOW_S = (0.05, 0.6)
"""The range of `Setup.follow_s` in those seeds. In the others it is 0."""

LATE_TIMEOUT_S = 0.5
"""The store timeout in those seeds, which is shorter than the delay of many requests."""

REQUESTS_EVERY, REQUESTS_PLACE = 72, 54
"""One seed in 72 makes frequent operator requests."""

REQUESTS: Kinds = (("operator", {"degrade_failover": "refuse"}),)

MEMBERSHIP_EVERY, MEMBERSHIP_PLACE = 36, 23
"""One Raft seed in 36 changes the members all the time."""


SHUTDOWN_SEEDS = range(7_000_000, 8_000_000)
"""In these seeds switchovers are frequent, and the MariaDB model shuts down for them."""

DRAIN_SEEDS = range(7_500_000, 8_000_000)
"""In this part of `SHUTDOWN_SEEDS`, a switchover also waits for the routers."""

RESTORE_EVERY, RESTORE_PLACE = 72, 39
RESTORE_SEEDS = range(8_000_000, 9_000_000)
"""These seeds, and one in 72 of the others, add restores in place to their faults."""
ROLL_FORWARD_SEEDS = range(8_500_000, 9_000_000)
"""In this part of `RESTORE_SEEDS`, restores use a newer archive, mostly without a primary."""

UPGRADE_SEEDS = range(6_000_000, 6_500_000)
ROLLING_SEEDS = range(6_500_000, 7_000_000)
"""On the MariaDB model, `UPGRADE_SEEDS` add conversions, and these add rolling upgrades."""

REGION_SEEDS = range(9_000_000, 10_000_000)
"""These seeds have locations, acknowledgements from another one and, mostly, a reserved replica."""

DAMAGE_SEEDS = range(5_000_000, 6_000_000)
"""These seeds damage, shorten and roll back the disks of three data nodes, one at a time."""

STALL_SEEDS = range(3_500_000, 4_000_000)
"""On Raft, these seeds stall the disks of one host or of all, including those of the store."""

PARTIAL_SEEDS = range(4_000_000, 4_500_000)
"""These seeds give one of three data nodes a partial failure or a heavy load at a time."""

FORK_SEEDS = range(4_500_000, 5_000_000)
"""On the MariaDB model, these seeds add PostgreSQL's torn records and rewinds to failovers."""

STATEMENT_SEEDS = range(3_000_000, 3_500_000)
"""On the MariaDB model, these seeds run statements whose results are checked and repaired."""

APPLIED_SHARE = 0.3
"""The fraction of seeds that use `ack_on = applied`, on engines that support it."""

MORE_ACKS_SHARE = 0.3
"""The fraction of seeds on those engines that draw any `acks` up to the number of replicas."""

CASCADE_SHARE = 0.4
CASCADE_NODES_MIN = 3

FAULT_EVERY_TTLS = (1.0, 2.0, 3.0, 6.0)
"""Mean fault intervals, in lease TTLs. A fault tests more if the cluster has recovered first."""


def draw(seed: int, engine: EngineName = "mariadb", consensus: Algorithm = "raft") -> Setup:
    """Derive a setup. Engine features use separate streams, so the rest is the same for all."""
    if seed in DAMAGE_SEEDS and consensus == "raft":
        return _damage_setup(seed, engine)
    if seed in STATEMENT_SEEDS and engine == "mariadb":
        return replace(_statement_setup(seed), consensus=consensus)
    has_stalls = seed in STALL_SEEDS and consensus == "raft"
    if has_stalls or seed in PARTIAL_SEEDS or (seed in FORK_SEEDS and engine == "mariadb"):
        return replace(_partial_failure_setup(seed, engine), consensus=consensus)
    return _general_setup(seed, engine, consensus)


def _general_setup(seed: int, engine: EngineName, consensus: Algorithm) -> Setup:
    """Take steps 2 to 4."""
    setup = _base_setup(seed)
    if engine != "mariadb":
        setup = _with_engine_features(setup, engine)
    if seed % SPECIAL_EVERY == SERVER_PLACE:
        setup = _with_single_fault(setup, SERVER_MOMENTS[engine])
    if seed % LATE_EVERY == 0:
        setup = _with_stale_state(setup)
    if seed % REQUESTS_EVERY == REQUESTS_PLACE:
        setup = _with_single_fault(setup, REQUESTS, every=REQUESTS_EVERY)
    is_membership_seed = seed % MEMBERSHIP_EVERY == MEMBERSHIP_PLACE and seed not in REGION_SEEDS
    if is_membership_seed and consensus == "raft":
        faults = tuple(MEMBERSHIP_FAULTS.items())
        every_s = setup.policy.lease_ttl_s * 0.7
        setup = replace(_with_store_faults(setup), faults=faults, fault_every_s=every_s)
    setup = _with_operations(setup, engine)
    if seed in SHUTDOWN_SEEDS:
        weights = dict(setup.faults) | {"switchover": sum(weight for _, weight in setup.faults) / 2}
        setup = replace(
            setup, faults=tuple(weights.items()), stops_for_handover=engine == "mariadb"
        )
    if seed in DRAIN_SEEDS:
        setup = replace(setup, policy=replace(setup.policy, drain_s=setup.policy.lease_ttl_s / 2))
    return replace(setup, ack_on=setup.policy.ack_on, consensus=consensus)


def _damage_setup(seed: int, engine: EngineName) -> Setup:
    """Derive the setup of a seed that damages disks: three data nodes and the default policy.

    No messages are lost, because the other nodes must count as up.
    """
    setup = _mixed_setup(seed)
    rng = random.Random(f"{seed}/damage")
    nodes = setup.nodes[:3]
    faults = ((name, weight * rng.choice(SWARM_FACTORS)) for name, weight in DAMAGE_FAULTS.items())
    return replace(
        setup,
        engine=engine,
        nodes=nodes,
        data_nodes=nodes,
        clock_rates=setup.clock_rates[:3],
        policy=Policy(data_nodes=nodes, lease_ttl_s=setup.policy.lease_ttl_s),
        network=NetworkRates(delay_s=setup.network.delay_s, repeat=setup.network.repeat),
        disk=DiskRates(fsync_s=setup.disk.fsync_s),
        faults=(*faults, ("switchover", 0.2)),
        fault_every_s=0.7,
        wall_rate=30.0,  # Fast wall clocks let the failover back-off expire within the run.
    )


def _partial_failure_setup(seed: int, engine: EngineName) -> Setup:
    """Derive the setup of a seed with partial failures, stalls or forks, and the default lease.

    It takes the three data nodes, the lossless network and the short fault interval from
    `_damage_setup`. The faults are replaced, so no disk is damaged.

    In odd seeds, the planner treats positions as bytes, as it does for PostgreSQL.
    """
    setup = _damage_setup(seed, engine)
    policy = Policy(data_nodes=setup.nodes, position_unit="bytes" if seed % 2 else "transactions")
    timing = Timing.for_lease(policy.lease_ttl_s)
    has_forks = seed in FORK_SEEDS
    kinds = STALL_FAULTS if seed in STALL_SEEDS else PARTIAL_FAULTS
    faults = tuple((FORK_FAULTS if has_forks else kinds).items())
    return replace(setup, policy=policy, timing=timing, faults=faults, has_forks=has_forks)


def _statement_setup(seed: int) -> Setup:
    """Writes never degrade, so that accepting the loss of a primary loses none of them."""
    setup = _mixed_setup(seed)
    return replace(
        setup,
        policy=replace(setup.policy, on_timeout="block"),
        faults=tuple(STATEMENT_FAULTS.items()),
        fault_every_s=2 * setup.policy.lease_ttl_s,
        wall_rate=30.0,
        has_statements=True,
    )


def _with_operations(setup: Setup, engine: EngineName) -> Setup:
    """Add locations, upgrades or restores if the seed calls for them."""
    seed = setup.seed
    if seed in REGION_SEEDS:
        return _with_sites(setup)
    if engine == "mariadb" and (seed in UPGRADE_SEEDS or seed in ROLLING_SEEDS):
        return _with_upgrades(setup)
    if seed in RESTORE_SEEDS or seed % RESTORE_EVERY == RESTORE_PLACE:
        return _with_restores(setup)
    return setup


def _with_upgrades(setup: Setup) -> Setup:
    """Make a third of the faults upgrades.

    They are rolling only if there is a spare replica and every node can be primary.
    """
    policy = setup.policy
    # A replica is spare if it is neither the primary nor one of the `acks` that a commit needs.
    can_roll = len(policy.ack_nodes) > policy.acks + 1 and not policy.never_promote
    kind = "rolling-upgrade" if setup.seed in ROLLING_SEEDS and can_roll else "convert"
    weight = sum(weight for _, weight in setup.faults) / 2
    return replace(setup, upgrades=True, faults=(*setup.faults, (kind, weight)))


def _with_restores(setup: Setup) -> Setup:
    """Make a third of the faults restores, and sometimes delay a node that is not needed."""
    rng = random.Random(f"{setup.seed}/restores")
    policy = setup.policy
    # A delayed node does not acknowledge, so the others must supply the primary and `acks`
    # replicas. Unlike a rolling upgrade, a delay is drawn only under synchronous replication.
    has_spare_replica = len(setup.data_nodes) > policy.acks + 1
    can_delay = has_spare_replica and policy.acks > 0 and not policy.never_promote
    if can_delay and rng.random() < 0.3:
        delayed = frozenset([rng.choice(setup.data_nodes)])
        preferred = policy.preferred - delayed
        policy = replace(
            policy,
            passive=delayed,
            never_promote=delayed,
            delayed=delayed,
            preferred=preferred,
            upstreams={},
        )
    weight = sum(weight for _, weight in setup.faults) / 2
    kind = "roll-forward" if setup.seed in ROLL_FORWARD_SEEDS else "restore"
    return replace(setup, policy=policy, faults=(*setup.faults, (kind, weight)))


def _with_sites(setup: Setup) -> Setup:
    """Spread five nodes over two or three locations. A reserved node models a purpose replica or a
    disaster-recovery site; its delay is modelled in the planner only."""
    rng = random.Random(f"{setup.seed}/sites")
    nodes = rng.sample(setup.data_nodes, len(setup.data_nodes))
    reserved = frozenset(nodes[-1:] if rng.random() < 0.7 else ())
    policy = replace(
        setup.policy,
        acks=min(setup.policy.acks, 2),
        # Each letter is the location of one node.
        ack_sites=dict(zip(nodes, rng.choice(["xxyyz", "xxyzz", "xxyyy"]), strict=True)),
        passive=reserved,
        never_promote=reserved,
        delayed=reserved if rng.random() < 0.5 else frozenset(),
        preferred=setup.policy.preferred - reserved,
        upstreams={},
    )
    return replace(setup, policy=policy)


def _with_engine_features(setup: Setup, engine: EngineName) -> Setup:
    """Draw the features that the MariaDB model lacks: `applied`, more `acks` and cascades."""
    rng = random.Random(f"{setup.seed}/{engine}")
    ack_on: AckOn = "applied" if rng.random() < APPLIED_SHARE else "received"
    policy = setup.policy
    if policy.acks and rng.random() < MORE_ACKS_SHARE:
        policy = replace(policy, acks=rng.randint(1, len(setup.data_nodes) - 1))
    upstreams = _cascade(setup.seed, setup.data_nodes)
    policy = replace(policy, ack_on=ack_on, upstreams=upstreams)
    return replace(setup, engine=engine, policy=policy)


def _cascade(seed: int, data_nodes: tuple[NodeId, ...]) -> Mapping[NodeId, NodeId]:
    """Sometimes cascade one node of three, or two of five in a chain or side by side."""
    rng = random.Random(f"{seed}/cascade")
    if len(data_nodes) < CASCADE_NODES_MIN or rng.random() >= CASCADE_SHARE:
        return {}
    order = rng.sample(data_nodes, len(data_nodes))
    # A cascaded node follows one that precedes it in `order`, which rules out cycles, but never the
    # first. Of [a, b, c], c follows b. Of [a, b, c, d, e], d follows b or c, and e follows b, c
    # or d.
    cascaded = order[2:3] if len(data_nodes) == CASCADE_NODES_MIN else order[3:]
    return {node: rng.choice(order[1 : order.index(node)]) for node in cascaded}


def _base_setup(seed: int) -> Setup:
    """Return the random mixture, specialized to the store or to one of `MOMENTS` for some seeds."""
    setup = _mixed_setup(seed)
    if seed % SPECIAL_EVERY == STORE_PLACE:
        return _with_store_faults(setup)
    if seed % SPECIAL_EVERY == MOMENT_PLACE:
        return _with_single_fault(setup, MOMENTS)
    return setup


def _with_stale_state(setup: Setup) -> Setup:
    """Specialize a seed to one of `LATE_MOMENTS`, with slow changes of upstream."""
    follow_s = random.Random(f"{setup.seed}/follow").uniform(*FOLLOW_S)
    setup = _with_single_fault(setup, LATE_MOMENTS, every=LATE_EVERY)
    # A bound switchover request has a lease and expires with it, as a request of the CLI does.
    return replace(
        setup, follow_s=follow_s, are_requests_bound=True, store_patience_s=LATE_TIMEOUT_S
    )


def _with_single_fault(setup: Setup, moments: Kinds, *, every: int = SPECIAL_EVERY) -> Setup:
    """Keep a single kind of fault, with its policy. Successive such seeds take them in turn."""
    name, policy = moments[setup.seed // every % len(moments)]
    return replace(
        setup,
        policy=replace(setup.policy, **policy),  # type: ignore[arg-type]  # Keys are its fields.
        faults=((name, 1.0),),
        fault_every_s=setup.policy.lease_ttl_s * 3.0,
        # At the end, a removed data disk comes back only if the cluster cannot do without it.
        are_disks_returned=False,
    )


def _with_store_faults(setup: Setup) -> Setup:
    """Target only the store.

    Short logs make members restart from snapshots and send them, and small messages keep several in
    flight.
    """
    rng = random.Random(f"{setup.seed}/store")
    weights = ((name, weight * rng.choice(SWARM_FACTORS)) for name, weight in STORE_FAULTS.items())
    return replace(
        setup,
        limits=Limits(
            trailing_entries=rng.choice([1, 3, 10]),
            append_entries_max=rng.choice([1, 3, 1024]),
            inflight_messages_max=rng.choice([2, 4, 64]),
        ),
        member_limits=MemberLimits(snapshot_entries=rng.choice([8, 25])),
        faults=tuple(weights),
        fault_every_s=setup.policy.lease_ttl_s * rng.choice([0.7, 1.5, 3.0]),
    )


def _mixed_setup(seed: int) -> Setup:
    """Draw the general setup, in which all kinds of fault occur with random weights."""
    rng = random.Random(f"{seed}/setup")
    shape = rng.choices(["three", "witness", "five"], [6, 2, 2])[0]
    shape = "five" if seed in REGION_SEEDS else shape
    count = 5 if shape == "five" else 3
    nodes = tuple(NodeId(name) for name in "abcde"[:count])
    data_nodes = nodes[:2] if shape == "witness" else nodes
    ttl_s = rng.choice([1.0, 1.0, 3.0])
    return Setup(
        seed=seed,
        nodes=nodes,
        data_nodes=data_nodes,
        policy=_policy(rng, data_nodes, ttl_s, seed=seed),
        timing=Timing.for_lease(ttl_s),
        limits=Limits(trailing_entries=rng.choice([20, 200, 5000])),
        member_limits=MemberLimits(snapshot_entries=rng.choice([100, 400, 10_000])),
        network=NetworkRates(
            delay_s=rng.choice([0.0003, 0.0003, 0.002, 0.006]),
            spike=rng.choice([0.0, 0.0, 0.001, 0.01]),
            loss=rng.choice([0.0, 0.0, 0.002, 0.02]),
            repeat=rng.choice([0.0, 0.0, 0.002, 0.02]),
        ),
        disk=DiskRates(
            fsync_s=rng.choice([0.0003, 0.001, 0.004]),
            stall=rng.choice([0.0, 0.0, 0.0005]),
        ),
        clock_rates=tuple(1.0 + rng.uniform(-CLOCK_SKEW_MAX, CLOCK_SKEW_MAX) for _ in nodes),
        faults=_focus_faults(
            seed,
            tuple((name, weight * rng.choice(SWARM_FACTORS)) for name, weight in FAULTS.items()),
        ),
        fault_every_s=ttl_s * rng.choice(FAULT_EVERY_TTLS),
        # Wall clocks that run 30 times too fast let the failover back-off expire within the run.
        wall_rate=rng.choice([1.0, 30.0, 30.0]),
        write_every_s=rng.choice([0.1, 0.15, 0.3]),
        store_patience_s=rng.choice([0.7, 1.5, 3.0]),
    )


def _focus_faults(
    seed: int, faults: tuple[tuple[str, float], ...]
) -> tuple[tuple[str, float], ...]:
    """Give every sixth seed a single kind of fault, taking those of `FOCUSED` in turn.

    They wait for rare situations, which other faults would usually disturb.
    """
    turn, place = divmod(seed, FOCUSED_EVERY)
    if place != FOCUSED_PLACE:
        return faults
    only = FOCUSED[turn % len(FOCUSED)]
    return ((only, 1.0),)


def _policy(
    rng: random.Random, data_nodes: tuple[NodeId, ...], ttl_s: float, *, seed: int
) -> Policy:
    acks = rng.choices([1, 0, 2], [8, 1, 1 if len(data_nodes) > 3 else 0])[0]
    on_timeout: Literal["block", "degrade"] = rng.choice(["block", "degrade"])
    degrade_failover: Literal["refuse", "lossy"] = rng.choice(["refuse", "refuse", "lossy"])
    never_promote, preferred = _preferences(seed, data_nodes)
    return Policy(
        data_nodes=data_nodes,
        never_promote=never_promote,
        preferred=preferred,
        return_to_preferred=bool(preferred),
        return_calm_s=5.0,
        acks=acks,
        on_timeout=on_timeout,
        timeout_s=rng.choice([1.0, 2.0]),
        degrade_failover=degrade_failover,
        lease_ttl_s=ttl_s,
        lossy_wait_s=ttl_s,
    )


def _preferences(
    seed: int, data_nodes: tuple[NodeId, ...]
) -> tuple[frozenset[NodeId], frozenset[NodeId]]:
    """Draw the never-promoted and the preferred nodes, usually none, from a separate stream."""
    rng = random.Random(f"{seed}/preferences")
    never_promote: set[NodeId] = set()
    if len(data_nodes) > 2 and rng.random() < 0.2:
        never_promote = {rng.choice(data_nodes)}
    promotable = [node for node in data_nodes if node not in never_promote]
    preferred = {rng.choice(promotable)} if rng.random() < 0.3 else set()
    return frozenset(never_promote), frozenset(preferred)


def misfortunes(setup: Setup) -> tuple[str, ...]:
    """Return the names that `Choices.quiet` may list for this setup."""
    names = [
        f"{part}.{each.name}"
        for part in PARTS
        for each in fields(getattr(setup, part))
        if each.default is not MISSING and getattr(getattr(setup, part), each.name) != each.default
    ]
    return (*names, CLOCK_RATES)


def narrowed(setup: Setup, choices: Choices) -> Setup:
    """Restrict a setup to the nodes in `choices`, and reset the rates in `choices.quiet`."""
    unknown_nodes = [name for name in choices.nodes if name not in setup.nodes]
    unknown_rates = [name for name in choices.quiet if name not in misfortunes(setup)]
    if unknown_nodes or unknown_rates:
        raise Rejected(
            f"the choices name {', '.join(unknown_nodes + unknown_rates)}, which the run of seed"
            f" {setup.seed} does not have ({setup})",
            hint="The file is for another seed or another version of primacy.",
        )
    kept_indexes = [place for place, node in enumerate(setup.nodes) if node in choices.nodes]
    data_nodes = tuple(node for node in setup.data_nodes if node in choices.nodes)
    narrow = replace(
        setup,
        nodes=tuple(setup.nodes[place] for place in kept_indexes),
        data_nodes=data_nodes,
        policy=_restricted(setup.policy, data_nodes),
        clock_rates=tuple(setup.clock_rates[place] for place in kept_indexes),
    )
    for name in choices.quiet:
        narrow = _reset_misfortune(narrow, name)
    return narrow


def _restricted(policy: Policy, data_nodes: tuple[NodeId, ...]) -> Policy:
    """Remove every reference to other nodes from a policy."""
    kept = frozenset(data_nodes)
    return replace(
        policy,
        data_nodes=data_nodes,
        never_promote=policy.never_promote & kept,
        preferred=policy.preferred & kept,
        passive=policy.passive & kept,
        delayed=policy.delayed & kept,
        ack_sites={node: site for node, site in policy.ack_sites.items() if node in kept},
        upstreams={node: up for node, up in policy.upstreams.items() if {node, up} <= kept},
    )


def _reset_misfortune(setup: Setup, name: str) -> Setup:
    """Reset one of the `misfortunes` to its default."""
    if name == CLOCK_RATES:
        return replace(setup, clock_rates=(1.0,) * len(setup.nodes))
    part, rate = name.split(".")
    rates = getattr(setup, part)
    default = next(each.default for each in fields(rates) if each.name == rate)
    changed = replace(rates, **{rate: default})
    return replace(setup, **{part: changed})
