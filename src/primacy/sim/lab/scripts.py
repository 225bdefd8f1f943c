"""The input of the election lab: a script of timed actions, and the prepared scenarios."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from primacy.sim.lab.nodes import Algorithm

DURATION_MAX_S = 60.0
ACTIONS_MAX = 50
NODES_MAX = 9

Seconds = Annotated[float, Meta(ge=0, le=DURATION_MAX_S)]


class Action(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Something done to the cluster from outside."""

    at_s: Seconds
    kind: Literal["crash", "pause", "revive", "isolate", "rejoin", "write", "backoff"]
    target: int | Literal["leader", "minority", "majority", "all"] = "all"
    """A node's number or a group. The minority and the majority both include the leader."""
    after_frame: Annotated[int, Meta(ge=0)] = 0
    """Orders the action among events of the same instant: it waits for this frame."""


class Script(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A whole experiment. The same script always gives the same frames."""

    algorithm: Algorithm = "raft"
    nodes: Annotated[int, Meta(ge=2, le=NODES_MAX)] = 5
    actions: Annotated[tuple[Action, ...], Meta(max_length=ACTIONS_MAX)] = ()
    duration_s: Seconds = 12.0


class Scenario(msgspec.Struct, frozen=True):
    title: str
    description: str
    script: Script


SCENARIOS = {
    "split-brain": Scenario(
        "Split brain",
        "A partition cuts off the leader with a minority. Under Bully and Ring each side then has"
        " a leader, and both write. Choose Raft or Multi-Paxos to see a quorum prevent this.",
        Script(
            "bully",
            actions=(Action(4, "isolate", "minority"), Action(8, "write"), Action(9, "rejoin")),
        ),
    ),
    "no-quorum": Scenario(
        "No quorum",
        "A majority crashes. Under Raft and Multi-Paxos the survivors keep asking for support, but"
        " have no leader until the others restart. Bully and Ring carry on without them.",
        Script("raft", actions=(Action(4, "crash", "majority"), Action(8, "revive"))),
    ),
    "duelling-proposers": Scenario(
        "Duelling proposers",
        "Two Paxos proposers retry at the same fixed interval. Each Prepare invalidates the other's"
        " Accept, so no value is chosen until they switch to a random backoff.",
        Script(
            "synod",
            nodes=3,
            actions=(Action(0, "write", 1), Action(0.06, "write", 2), Action(0.5, "backoff")),
        ),
    ),
    "paused-leader": Scenario(
        "Paused leader and fencing token",
        "The leader is paused and replaced. When it resumes, it writes before it learns this. The"
        " shared storage rejects its old term or ballot. Bully and Ring have no such token.",
        Script(
            "raft",
            actions=(
                Action(3.5, "write"),
                Action(4, "pause", "leader"),
                Action(8, "write"),
                Action(8.5, "revive"),
                Action(8.5, "write"),
            ),
        ),
    ),
}
