"""What a seed decides: the settings, the kinds of work, and the faults of each round."""

import random
from dataclasses import dataclass, replace

WORK = (
    *("update", "delete", "large-value", "rewrite", "copy", "partition", "drop", "index"),
    *("truncate", "savepoints", "prepared", "readers"),
)
"""A seed picks from these. Small commits, retries and bulk loads always run."""
FREQUENT_WORK = ("foreign-text", "cancels", "sequences", "contention")
CRASHES = {"power-cut": 5, "kill-host": 2, "kill-database": 2}
OTHER_FAULTS = {
    "cut-links": 3,
    "clean-restart": 2,
    "kill-agent": 1,
    "kill-guard": 1,
    "kill-router": 1,
}
OPERATIONS = {"switchover": "primary", "rolling-restart": "all", "stall-disks": "all"}
TARGETS = {"primary": 5, "all": 3, "replica": 1, "replicas": 1}
PHASES = {
    "promotion": ("Seal", "Claim", "Drain", "BeginEpoch"),
    "rewind": ("SaveDiverged", "Rewind"),
    "clone": ("Clone",),
    "recovery": ("Start", "Salvage"),
    "catch-up": ("Follow",),
}
"""The phases in which a second fault strikes, and the agent's actions that begin them."""
STATEMENT_MOMENTS = ("check", "repair")
"""The steps between a statement that gives the replicas other values and its answer."""


@dataclass(frozen=True)
class Fault:
    kind: str
    target: str
    """One of `TARGETS`, "busy" for the node in the phase, or "pair" for the primary and another."""
    moment: str = "random"
    """Also "file-end", for the end of a log file, or one of `PHASES` or `STATEMENT_MOMENTS`."""
    stays_away: bool = False
    """Whether one victim, preferably the primary, returns only after writes have resumed."""
    exchanges_addresses: bool = False
    """Whether the two victims of a crash return with each other's addresses."""

    def __str__(self) -> str:
        away = ", one stays away" if self.stays_away else ""
        exchange = ", exchanging their addresses" if self.exchanges_addresses else ""
        return f"{self.kind} of {self.target} at {self.moment}{away}{exchange}"


@dataclass(frozen=True, kw_only=True)
class Setup:
    seed: int
    work: tuple[str, ...]
    log_file_bytes: int | None
    """The size of log files, if the server allows it. None keeps sizes and retention as usual."""
    statement_bytes_max: int
    commit_every_s: float
    backup_every_s: float
    shape: str = "three"
    router_processes: int = 1
    has_names: bool = False
    """Whether the nodes have host names, whose name servers are disturbed in every round."""
    has_reply_gate: bool = True
    """It is turned off only to show that the test then finds a loss."""


def draw_setup(seed: int, shape: str = "three") -> Setup:
    rng = random.Random(seed)
    log_file_bytes = rng.choice([4096, 1 << 16, 1 << 20, None])
    frequent = [each for each in FREQUENT_WORK if random.Random(f"{seed}/{each}").random() < 0.75]
    needs_clones = shape == "three" and random.Random(f"{seed}/differing").random() < 0.25
    frequent += ["computed", *["differing"] * needs_clones]
    return Setup(
        seed=seed,
        work=(*(each for each in WORK if rng.random() < 0.6), *frequent),
        log_file_bytes=log_file_bytes,
        statement_bytes_max=rng.choice([2, 6]) << 20 if log_file_bytes else 16 << 20,
        commit_every_s=rng.choice([0.05, 0.2, 1.0]),
        backup_every_s=rng.choice([60.0, 86400.0]),
        shape=shape,
        router_processes=3 if seed % 2 else 1,
    )


def draw_trouble(seed: int, number: int, *, has_exchange: bool) -> str:
    """Return what the name servers do during a round. A new address needs one that answers."""
    if has_exchange:
        return ("first-silent", "none")[(seed + number // 2) % 2]
    return ("both-silent", "first-silent", "both-fail")[(seed + number // 2) % 3]


def aimed(faults: list[Fault], seed: int, number: int, *, always: bool) -> list[Fault]:
    """Move most first faults that have no moment of their own into a check or a repair."""
    rng, first = random.Random(f"{seed}/{number}/aim"), faults[0]
    is_drawn = rng.random() < 0.75 and first.moment == "random"
    if first.kind not in CRASHES | OTHER_FAULTS or not (is_drawn or always):
        return faults
    return [replace(first, moment=rng.choice(STATEMENT_MOMENTS)), *faults[1:]]


def draw_round_with_names(seed: int, number: int) -> list[Fault]:
    """Every second round exchanges two addresses. The others are those of `draw_round`."""
    if number % 2:
        return draw_round(seed, number)
    target = random.Random(f"{seed}/{number}/names").choice(["pair", "replicas"])
    return [Fault("kill-host", target, exchanges_addresses=True)]


def draw_round(seed: int, number: int) -> list[Fault]:
    """Return one fault, or one that leads to a phase and another that strikes in it."""
    rng = random.Random(f"{seed}/{number}")

    def pick(weights: dict[str, int]) -> str:
        return rng.choices(list(weights), list(weights.values()))[0]

    moment, stays_away = rng.choice(["random", "file-end"]), rng.random() < 0.6
    shape = pick({"crash": 7, "two crashes": 7, "other": 4, "operation": 2})
    if shape == "operation":
        return [Fault(*rng.choice(list(OPERATIONS.items())))]
    if shape != "two crashes":
        kind = pick(CRASHES if shape == "crash" else OTHER_FAULTS)
        return [Fault(kind, pick(TARGETS), moment, stays_away)]
    phase = rng.choice(list(PHASES))
    if phase == "clone":
        first = Fault("reinit", "replica")
    else:
        target = "primary" if phase in ("promotion", "rewind") else pick(TARGETS)
        first = Fault(pick(CRASHES), target, moment, stays_away=phase != "recovery")
    target = pick({"busy": 3, "all": 1, "primary": 0 if phase == "promotion" else 3})
    return [first, Fault(pick(CRASHES), target, phase, stays_away)]
