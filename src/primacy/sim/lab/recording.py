"""Runs a lab script and records one frame per event, for the page to step through.

The *lab* is a web page that animates the election algorithms. A script names an algorithm and timed
*actions*, such as a crash. A *frame* is one event with the nodes' states after it, and a *flight*
is one message on its way. A *routine* frame, such as a heartbeat, changes no node's state. A
*token* is a leader's term or ballot, which Bully and Ring lack.
"""

from typing import Literal

import msgspec

from primacy.consensus.machine import Entry, Propose
from primacy.consensus.quorum import majority_of
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.sim.lab.cluster import ROUTINE, Cluster, Packet
from primacy.sim.lab.nodes import Node, Status
from primacy.sim.lab.scripts import Action, Script

DELAY_S = 0.04
FRAMES_MAX = 8000

Kind = Literal["routine", "message", "timer", "action", "accepted", "rejected"]

_ACTION_TEXTS = {
    "crash": "Crashed {}.",
    "pause": "Paused {}.",
    "revive": "Brought back {}.",
    "isolate": "Partitioned {} from the rest.",
    "rejoin": "Reconnected {}.",
    "backoff": "Turned on random backoff for {}.",
}


class NodeState(msgspec.Struct, frozen=True):
    name: str
    status: Status
    role: str
    summary: str
    is_isolated: bool
    # Whether it claims to lead, and no majority has moved to a higher term.
    can_act: bool


class Flight(msgspec.Struct, frozen=True):
    sender: str
    to: str
    kind: str
    sent_s: float
    arrives_s: float
    is_routine: bool


class Frame(msgspec.Struct, frozen=True, kw_only=True):
    at_s: float
    kind: Kind
    text: str
    state: int
    """An index into `Recording.states`."""
    actions_done: int
    sent_count: int
    """How many messages have been sent so far."""
    flight: int | None
    """The message that this frame handles, as an index into `Recording.flights`."""
    outcome: str
    fields: str
    """The fields of the handled message, as text."""


class Recording(msgspec.Struct):
    frames: list[Frame] = []
    states: list[list[NodeState]] = []
    flights: list[Flight] = []


def record(script: Script) -> Recording:
    """Run `script` for its duration or `FRAMES_MAX` frames. `Rejected` if it is inconsistent."""
    for action in script.actions:
        if isinstance(action.target, int) and not 1 <= action.target <= script.nodes:
            raise Rejected(f"there is no node {action.target}", hint=f"Use 1 to {script.nodes}.")
    return _Recorder(script).run()


class _Recorder:
    def __init__(self, script: Script) -> None:
        self._script = script
        self._cluster = Cluster(script.algorithm, script.nodes, seed=1, delay_s=DELAY_S)
        self._recording = Recording()
        self._actions_done = self._highest_token = 0

    def run(self) -> Recording:
        self._add("action", f"Started {self._script.nodes} nodes.")
        for action in self._script.actions:
            # An action waits first for its frame, which orders it within an instant, and then for
            # its time.
            self._advance(self._script.duration_s, min(action.after_frame + 1, FRAMES_MAX))
            self._advance(action.at_s)
            self._actions_done += 1
            self._perform(action)
        self._advance(self._script.duration_s)
        self._recording.flights = [
            Flight(p.sender, p.to, p.kind, p.sent_s, p.arrives_s, p.kind in ROUTINE)
            for p in self._cluster.sent
        ]
        return self._recording

    def _advance(self, until_s: float, frames_max: int = FRAMES_MAX) -> None:
        """Record a frame for each event until `until_s`, or until there are `frames_max` frames."""
        cluster, frames = self._cluster, self._recording.frames
        while len(frames) < frames_max and (event := cluster.step(until_s)) is not None:
            sent = sorted({packet.kind for packet in cluster.sent[frames[-1].sent_count :]})
            # An event is either a node whose timer has fired, or a message that has arrived or is
            # lost.
            if isinstance(event, Node):
                sends = f" and sends {', '.join(sent)}" if sent else ""
                text = f"Node {event.name} times out{sends}."
                self._add("routine" if ROUTINE.issuperset(sent) else "timer", text)
            else:
                outcome = "" if event.outcome == "delivered" else f" ({event.outcome})"
                text = f"{event.sender} → {event.to}: {event.kind}{outcome}"
                self._add("routine" if event.kind in ROUTINE else "message", text, event)

    def _perform(self, action: Action) -> None:
        cluster = self._cluster
        nodes = self._targets(action)
        if action.kind == "write":
            self._write(nodes)
            return
        for node in nodes:
            match action.kind:
                case "crash":
                    node.status = "down"
                case "pause":
                    node.status = "down" if node.status == "down" else "paused"
                case "revive":
                    cluster.revive(node)
                case "isolate":
                    cluster.isolated.add(node.name)
                case "rejoin":
                    cluster.isolated.discard(node.name)
                case "backoff":
                    node.has_backoff = True
        names = (
            f"node{'s' if len(nodes) > 1 else ''} {', '.join(sorted(node.name for node in nodes))}"
        )
        subject = "all nodes" if action.target == "all" else names
        self._add("action", _ACTION_TEXTS[action.kind].format(subject))

    def _targets(self, action: Action) -> list[Node]:
        """Return the node that an action names, or the members of its group, leaders first."""
        nodes = self._cluster.nodes
        if isinstance(action.target, int):
            return [nodes[NodeId(str(action.target))]]
        majority = majority_of(len(nodes))
        counts = {"leader": 1, "minority": max(1, len(nodes) - majority), "majority": majority}
        leaders_first = sorted(nodes.values(), key=lambda node: node.leader != node.name)
        # "all" has no count, so the slice takes every node.
        return leaders_first[: counts.get(action.target)]

    def _write(self, nodes: list[Node]) -> None:
        """Each node that believes it leads writes to a storage service that checks tokens."""
        cluster = self._cluster
        # Single-decree Paxos needs no leader, so any running node may propose.
        is_synod = self._script.algorithm == "synod"
        able = cluster.running() if is_synod else cluster.claimants()
        writers = [node for node in nodes if node in able]
        if not writers:
            self._add("action", "No leader is running, so nothing is written.")
        for node in writers:
            token = node.token
            value = f"v{node.name}"
            if is_synod:
                cluster.handle(node, Propose((value.encode(),), 0))
                self._add("action", f"Node {node.name} proposes {value}.")
            elif token is None:
                self._add("accepted", f"Node {node.name} writes with no token: accepted.")
            elif token < self._highest_token:
                reason = f"rejected, because token {self._highest_token} has been seen"
                self._add("rejected", f"Node {node.name} writes with token {token}: {reason}.")
            else:
                self._highest_token = token
                self._add("accepted", f"Node {node.name} writes with token {token}: accepted.")

    def _add(self, kind: Kind, text: str, packet: Packet | None = None) -> None:
        cluster, states = self._cluster, self._recording.states
        acting = cluster.acting_leaders()
        state = [
            NodeState(name, node.status, *node.describe(), name in cluster.isolated, node in acting)
            for name, node in cluster.nodes.items()
        ]
        if not states or state != states[-1]:
            states.append(state)
            # An event that has changed a node's state is not routine after all.
            if kind == "routine":
                kind = "timer" if packet is None else "message"
        frame = Frame(
            at_s=cluster.now_s,
            kind=kind,
            text=text,
            state=len(states) - 1,
            actions_done=self._actions_done,
            sent_count=len(cluster.sent),
            flight=None if packet is None else packet.number,
            outcome="" if packet is None else packet.outcome,
            fields="" if packet is None else _format(packet.body),
        )
        self._recording.frames.append(frame)


_OF_LEASES = ("renewed", "noted_for_s", "renewal_ages_s")
"""The fields of Raft's messages that only the store fills in."""


def _format(value: object) -> str:
    match value:
        case Entry():
            return f"{_format(value.data)}@{value.term}"
        case msgspec.Struct():
            fields = msgspec.structs.asdict(value).items()
            shown = ((k, v) for k, v in fields if "incarnation" not in k and k not in _OF_LEASES)
            return " ".join(f"{k}={_format(v)}" for k, v in shown)
        case tuple():
            return f"[{', '.join(map(_format, value))}]"
        case bytes():
            return value.decode(errors="replace") or "no-op"
        case _:
            return str(value)
