"""Actions that the planner can return. Each includes its reason.

The agent performs one action and then plans again, so an action must be safe in any state that the
previous one could leave, including after a crash. Class names appear in stored decisions and in
metrics, and must not change.
"""

from dataclasses import dataclass

import msgspec

from primacy.engines.api import Diverged
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.pull.acks import AckOn
from primacy.replication.records import BranchRecord, DurabilityRecord


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """Base: why it is taken, in words, with numbers."""

    reason: str


# ---- the server's life


class Initialise(Action, frozen=True, kw_only=True):
    """Make an empty database here."""


class Start(Action, frozen=True, kw_only=True):
    as_primary: bool
    """Keep commits that nobody acknowledged; otherwise they are cut."""


class Kill(Action, frozen=True, kw_only=True):
    """SIGKILL the database and see it gone."""


class Clone(Action, frozen=True, kw_only=True):
    donor: NodeId


class Salvage(Action, frozen=True, kw_only=True):
    """Apply what only the relay log holds."""


class SaveDiverged(Action, frozen=True, kw_only=True):
    """Read the stopped server's logs, save what the new history has not, publish the count."""

    epoch: Epoch
    """The newest: what is found is known by it."""
    branches: tuple[BranchRecord, ...]
    """Where each epoch begins, oldest first."""


class Rewind(Action, frozen=True, kw_only=True):
    """Take back, row by row, what was found and saved; then the node can follow again."""

    found: Diverged
    primary: NodeId
    epoch: Epoch


class ForgetOldData(Action, frozen=True, kw_only=True):
    """A healthy replica again: what was kept aside may go."""


class StopDatabase(Action, frozen=True, kw_only=True):
    """A clean stop of a replica's server; it is started again like any stopped one."""


class RestartAgent(Action, frozen=True, kw_only=True):
    """End this process and begin again with whatever is installed now; the database runs on."""


# ---- a replica


class Seal(Action, frozen=True, kw_only=True):
    """Rule 4: note, stop receiving, publish."""

    epoch: Epoch


class Follow(Action, frozen=True, kw_only=True):
    primary: NodeId
    epoch: Epoch
    acknowledge: bool
    upstream: NodeId | None = None
    """Of a cascade: the replica from which the log comes. None: from the primary."""


class Demote(Action, frozen=True, kw_only=True):
    """Doors are closed and another record stands: become able to follow; close the page."""

    epoch: Epoch
    """The one that ends here."""


# ---- winning the record


class HoldLease(Action, frozen=True, kw_only=True):
    """Take a lease for a claim that is about to come: a grant costs one round of the store."""


class Claim(Action, frozen=True, kw_only=True):
    """One transaction: raise the epoch and create the primary record, if nothing moved."""

    epoch: Epoch
    kind: str
    """bootstrap, failover, restart (rule 5a) or switchover."""
    compared_seals: tuple[tuple[NodeId, Revision], ...] = ()
    handover_mod: Revision = Revision(0)
    accepted_loss: tuple[NodeId, ...] = ()
    may_lose: str = ""
    """Why acknowledged writes may be missing in the new epoch; empty: none can."""


class Adopt(Action, frozen=True, kw_only=True):
    """The agent restarted under a running primary: go on with its lease."""

    lease: int
    epoch: Epoch


class GiveUp(Action, frozen=True, kw_only=True):
    """Close the page, see every database process gone, release the lease; in this order."""

    epoch: Epoch


class DropLease(Action, frozen=True, kw_only=True):
    """A lease held for a claim that did not come: nothing is bound to it."""


# ---- a primary


class Arm(Action, frozen=True, kw_only=True):
    """Hand the lease's deadline to the guard of a server that was just started."""

    epoch: Epoch


class Drain(Action, frozen=True, kw_only=True):
    """Apply all that was received."""


class BeginEpoch(Action, frozen=True, kw_only=True):
    """Write the epoch row, doors closed; from then on commits wait for `acks`; record where the
    epoch's branch begins."""

    epoch: Epoch
    acks: int


class SetAcks(Action, frozen=True, kw_only=True):
    acks: int
    may_release: bool = False
    """The record already allows fewer: commits that wait may be let go."""


class SetAckOn(Action, frozen=True, kw_only=True):
    ack_on: AckOn


class Mark(Action, frozen=True, kw_only=True):
    """Begin a transition: write the marker row that must be acknowledged under `record`."""

    record: DurabilityRecord
    base_mod: Revision


class Swap(Action, frozen=True, kw_only=True):
    """Record D' in the place of the record written at `base_mod`, while the claim stands."""

    record: DurabilityRecord
    base_mod: Revision


class Abandon(Action, frozen=True, kw_only=True):
    """Forget a transition whose swap was never sent."""


class Open(Action, frozen=True, kw_only=True):
    """Own D is recorded: open the doors, then the page."""

    epoch: Epoch


class Exclude(Action, frozen=True, kw_only=True):
    """Cut a node off, so that it can acknowledge nothing any more."""

    node: NodeId
    is_alarm: bool = False
    """It acknowledged, and no record names it."""


class CutStrangers(Action, frozen=True, kw_only=True):
    """Lock out receivers that are no node of this cluster: one of them acknowledges. On a replica:
    who was locked out by the primary for that, before this server may lead."""

    accounts: tuple[str, ...]


class Admit(Action, frozen=True, kw_only=True):
    node: NodeId


# ---- a switchover


class AskSwitchover(Action, frozen=True, kw_only=True):
    """Ask for a switchover as an operator would: the policy says where the primary belongs."""

    request_id: str
    target: NodeId


class BeginHandover(Action, frozen=True, kw_only=True):
    """Tell the routers that the doors close next: they hold their clients back."""

    mod: Revision
    target: NodeId
    """From now on the request names it: whoever leads when it has taken over has nothing to do."""


class OfferHandover(Action, frozen=True, kw_only=True):
    """Close the doors, then offer the lead at the log's last sequence."""

    request_id: str
    target: NodeId
    epoch: Epoch


class WithdrawHandover(Action, frozen=True, kw_only=True):
    """Take the offer back; only then open the doors again."""

    request_id: str
    epoch: Epoch


class EndRequest(Action, frozen=True, kw_only=True):
    """Answer an operator's request and remove it."""

    key: str
    mod: Revision
    request_id: str
    is_done: bool


class EndTask(Action, frozen=True, kw_only=True):
    """Answer what an operator asked of `node` and remove it."""

    node: NodeId
    mod: Revision
    request_id: str
    is_done: bool


AnyAction = (
    Initialise
    | Start
    | Kill
    | Clone
    | Salvage
    | SaveDiverged
    | Rewind
    | ForgetOldData
    | StopDatabase
    | RestartAgent
    | Seal
    | Follow
    | Demote
    | HoldLease
    | Claim
    | Adopt
    | GiveUp
    | DropLease
    | Arm
    | Drain
    | BeginEpoch
    | SetAcks
    | SetAckOn
    | Mark
    | Swap
    | Abandon
    | Open
    | Exclude
    | CutStrangers
    | Admit
    | AskSwitchover
    | BeginHandover
    | OfferHandover
    | WithdrawHandover
    | EndRequest
    | EndTask
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The next step, or what this node waits for."""

    action: AnyAction | None
    reason: str
    look_again_s: float | None = None
    """Plan again after this long even if nothing changes; None where only a change matters."""
    donor: NodeId | None = None
    """From whom this node copies its data, or wants to."""


def act(action: AnyAction) -> Plan:
    donor = action.donor if isinstance(action, Clone) else None
    return Plan(action=action, reason=action.reason, donor=donor)


def wait(reason: str, look_again_s: float | None = None, *, donor: NodeId | None = None) -> Plan:
    return Plan(action=None, reason=reason, look_again_s=look_again_s, donor=donor)
