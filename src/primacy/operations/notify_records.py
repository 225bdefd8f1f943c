"""The store records of notifications. They never contain a URL.

key under cluster/notify/   value          written by
ledger                      Ledger         the sending node, in each round
nodes/NODE                  Readiness      that node, when it changes
trials/ID                   Trial          `primacy notify test`, and the node that answers

A lasting fault, such as a replica that is down, is an *incident*. An *occurrence*, such as a
failover, is over when it is seen. Either is *announced* by queuing a message for each channel: the
webhook or the command. The heartbeat is a channel that only calls a URL while all is well.
`health/notify/decisions.py` explains how the ledger is used.
"""

from typing import Literal

import msgspec

from primacy.config.notify import Channel
from primacy.model import NodeId

LEDGER_KEY = "cluster/notify/ledger"
READINESS_PREFIX = "cluster/notify/nodes/"
TRIALS_PREFIX = "cluster/notify/trials/"

Kind = Literal[
    "problem", "worsened", "changed", "reminder", "resolved", "failover", "repair", "test"
]


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """What a message is about: a finding, or something that has happened."""

    check: str
    node: NodeId | None
    severity: str
    message: str
    remedy: str = ""
    is_problem: bool = False
    """Whether it is a present fault, which makes `primacy status` fail, rather than a risk."""
    topic: str = ""
    """The first words without figures. They identify a subject that has no code."""
    code: str = ""
    item: str = ""
    """Tells subjects with the same code and node apart, such as the name of a process."""
    cause_code: str = ""
    """The `ReasonCode` of a failover or a repair."""

    @property
    def identity(self) -> str:
        return f"{self.code}:{self.item}" if self.code else self.topic

    @property
    def key(self) -> str:
        return f"{self.check}/{self.node or ''}/{self.identity}"

    @property
    def rank(self) -> int:
        """The urgency, from 0 to 2: one point for a problem, and one for critical severity."""
        return self.is_problem + (self.severity == "critical")


class Message(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    incident: str
    kind: Kind
    subject: Subject
    since_wall_s: float
    wall_s: float
    note: str = ""


class Incident(msgspec.Struct, kw_only=True):
    """One fault from its first sighting to its end, during which its wording may change."""

    id: str
    subject: Subject
    since_wall_s: float
    is_present: bool = False
    lasted_s: float = 0.0
    """How long there has been something to say about it."""
    excused_s: float = 0.0
    """How long planned work has explained it."""
    absent_s: float = 0.0
    announced: Subject | None = None
    announced_at_s: float = 0.0
    announced_rank: int = 0
    announced_topics: list[str] = []
    announced_identities: list[str] = []
    """One for each of the last topics."""
    is_flapping: bool = False
    """Whether it keeps returning, so that its end is announced only after a long absence."""


class Outbox(msgspec.Struct, kw_only=True):
    """The deliveries of one channel. That of the heartbeat has no messages."""

    messages: list[Message] = []
    dropped: int = 0
    """How many messages a full queue has lost since the last delivery."""
    due_at_s: float = 0.0
    failures: int = 0
    error: str = ""
    failing_since_wall_s: float = 0.0


class Ledger(msgspec.Struct, kw_only=True):
    """What has been seen and sent. Any node can continue from it."""

    sender: NodeId
    now_s: float = 0.0
    """The sum of the senders' monotonic time, to which each `at_s` refers. A clock that is wrong or
    is set therefore neither delays nor repeats a message."""
    wall_s: float = 0.0
    serial: int = 0
    incidents: list[Incident] = []
    waiting: dict[str, float] = {}
    """When each occurrence that has yet to be announced was first seen."""
    known: dict[str, float] = {}
    """When each of the other occurrences was last seen."""
    announcements: list[tuple[str, float]] = []
    """The key of each subject that was announced recently, and when."""
    outboxes: dict[Channel, Outbox] = {}


class Readiness(msgspec.Struct, frozen=True):
    obstacles: dict[Channel, tuple[str, str]]
    """Why the node could not use a channel, such as a missing file, and the remedy."""


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The order to use each channel once."""

    id: str
    node: NodeId
    errors: dict[Channel, str] | None = None
    """The answer, with an empty string for each channel that worked."""

    @property
    def key(self) -> str:
        return TRIALS_PREFIX + self.id

    @property
    def is_answered(self) -> bool:
        return self.errors is not None
