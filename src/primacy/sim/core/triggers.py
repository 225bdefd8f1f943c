"""Named protocol steps at which a fault can be injected.

A fault at a random time rarely hits the millisecond between two steps of a protocol. A fault that
waits for a trigger does, without looking inside the code under test.
"""

from collections.abc import Callable
from enum import Enum

from primacy.model import NodeId


class Trigger(Enum):
    """A step that a database or store member has just completed, or a request about to be sent."""

    CLAIMED = "a primary record was created"
    VACANT = "a primary record ended"
    RECORDED = "a primary recorded a durability record"
    SEALED = "a node published its seal"
    ROW = "an epoch row was written"
    OPENED = "doors were opened"
    MARKED = "a marker was written"
    CLONED = "a clone was taken"
    VOTED = "a vote was granted"
    LED = "a member leads the store"
    INSTALLED = "a member took a snapshot of the store"
    CLAIM_SENT = "a claim was sent"
    SWAP_SENT = "a swap of the durability record was sent"
    OFFER_SENT = "an offer of the lead was sent"
    OFFERED = "the lead was offered to a replica"
    LOCKED_OUT = "a replica was locked out"
    LET_IN = "a replica was let in again"
    COUNTED = "a replica began to acknowledge"


SENT = frozenset({Trigger.CLAIM_SENT, Trigger.SWAP_SENT, Trigger.OFFER_SENT})
"""The triggers that fire just before their request is sent."""

Callback = Callable[[NodeId], None]


class Triggers:
    """The callbacks that wait for each trigger.

    A callback runs once, with the node concerned. It runs in the middle of a step, so it must defer
    anything that kills that step's process.
    """

    def __init__(self) -> None:
        self._waiting: dict[Trigger, list[Callback]] = {}

    def at_next(self, moment: Trigger, action: Callback) -> None:
        self._waiting.setdefault(moment, []).append(action)

    def clear(self) -> None:
        self._waiting.clear()

    def has_come(self, moment: Trigger, node: NodeId) -> None:
        """Fire a trigger: call the callbacks that wait for it, and forget them."""
        for action in self._waiting.pop(moment, ()):
            action(node)
