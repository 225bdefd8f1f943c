"""Actions that the planner can return. Each includes its reason.

The agent performs one action and then plans again, so an action must be safe in any state that the
previous one could leave, including after a crash. Class names appear in stored decisions and in
metrics, and must not change.

`executor.py` performs the actions. A field whose name ends in `mod` holds the revision of the store
record on which the plan was based; the store refuses the change if it differs. The rules are
numbered as in docs/contributors/protocols/failover.md.
"""

from dataclasses import dataclass

import msgspec

from primacy.codes import Reason, ReasonCode
from primacy.engines.api import Diverged
from primacy.model import Epoch, Member, NodeId, Position, Revision
from primacy.replication.pull.acks import AckOn
from primacy.replication.records import BranchRecord, DurabilityRecord
from primacy.replication.suspicion import Cause


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of actions. `reason` explains the choice to an operator."""

    reason: str


class Intervention(Action, frozen=True, kw_only=True):
    """An action that interrupts a server or replaces its data, so programs need to know why."""

    code: ReasonCode


# ---- server lifecycle


class Initialise(Action, frozen=True, kw_only=True):
    """Create an empty database on this node."""


class Start(Action, frozen=True, kw_only=True):
    as_primary: bool
    """Whether to keep unacknowledged commits instead of truncating them."""


class Kill(Intervention, frozen=True, kw_only=True):
    """Kill the database with SIGKILL and wait for it to exit."""


class Clone(Intervention, frozen=True, kw_only=True):
    donor: NodeId


class Salvage(Action, frozen=True, kw_only=True):
    """Apply the transactions that exist only in the relay log."""


class SaveDiverged(Action, frozen=True, kw_only=True):
    """Save the diverged transactions from the stopped server's logs and publish their count."""

    epoch: Epoch
    """The newest epoch, which identifies the saved transactions."""
    branches: tuple[BranchRecord, ...]
    """Where each epoch begins, oldest first."""


class Rewind(Action, frozen=True, kw_only=True):
    """Undo the saved diverged transactions so that the node can replicate again."""

    found: Diverged
    """What `SaveDiverged` has found and saved."""
    primary: NodeId
    epoch: Epoch


class ForgetOldData(Action, frozen=True, kw_only=True):
    """Delete the data that was set aside, now that the replica is healthy again."""


class StopDatabase(Action, frozen=True, kw_only=True):
    """Shut down a replica's server cleanly. The planner then starts it again as usual."""


class RestartAgent(Action, frozen=True, kw_only=True):
    """Restart the agent with the currently installed code. The database keeps running."""


# ---- damage


class ReportDamage(Action, frozen=True, kw_only=True):
    """Mark this node's data as wrong in the store, because it has failed a check of its own."""

    cause: Cause
    detail: str


class ReportMismatch(Action, frozen=True, kw_only=True):
    """Mark the copies that lose a mismatch, or all of them if no group has a majority."""

    groups: tuple[tuple[Member, ...], ...]
    """The copies, grouped so that those in one group agree about the record."""
    detail: str


class Overrule(Action, frozen=True, kw_only=True):
    """Apply the log up to `epoch` although a record does not match this node's rows.

    The primary that wrote the record has turned out to be the one with the wrong data.
    """

    epoch: Epoch


class InheritMark(Action, frozen=True, kw_only=True):
    """Give this node's new copy the mark that its donor's data has."""


class KeepOldData(Action, frozen=True, kw_only=True):
    """Keep the data that the last clone replaced, and record where it is."""


class DiscardKeptData(Action, frozen=True, kw_only=True):
    """Delete kept data that an operator has dismissed."""

    ident: str


# ---- replica


class Seal(Action, frozen=True, kw_only=True):
    """Durably refuse epochs below `epoch`, stop receiving, and publish the log's end (rule 4)."""

    epoch: Epoch


class Follow(Action, frozen=True, kw_only=True):
    primary: NodeId
    epoch: Epoch
    acknowledge: bool
    upstream: NodeId | None = None
    """The replica to replicate from in a cascade, or None to replicate from the primary."""


class Demote(Action, frozen=True, kw_only=True):
    """Prepare a former primary to follow its successor, and close the deadline page.

    Writes must already be disabled.
    """

    epoch: Epoch
    """The epoch that is ending."""


# ---- election


class HoldLease(Action, frozen=True, kw_only=True):
    """Take a lease ahead of an expected claim, to save a round trip to the store later."""


class Claim(Action, frozen=True, kw_only=True):
    """Atomically raise the epoch and create the primary record, if the inputs are unchanged."""

    epoch: Epoch
    kind: str
    """bootstrap, failover, restart (rule 5a), switchover, restore or upgrade."""
    compared_seals: tuple[tuple[NodeId, Revision], ...] = ()
    """The nodes whose seals the decision counted, each with the revision of its seal."""
    handover_mod: Revision = Revision(0)
    """In a switchover, the revision of the offer that is accepted. Otherwise 0."""
    accepted_loss: tuple[NodeId, ...] = ()
    """The nodes whose writes an operator has agreed to lose."""
    may_lose: str = ""
    """Why the new epoch may lack acknowledged writes. Empty if it cannot."""


class Adopt(Action, frozen=True, kw_only=True):
    """Resume the lease of a primary that kept running while its agent restarted."""

    lease: int
    epoch: Epoch


class GiveUp(Intervention, frozen=True, kw_only=True):
    """Step down: close the deadline page, wait for the database to exit, then release the lease."""

    epoch: Epoch


class DropLease(Action, frozen=True, kw_only=True):
    """Release a lease that was taken for a claim but never used."""


# ---- primary


class Arm(Action, frozen=True, kw_only=True):
    """Hand the lease's deadline to the guard of a server that was just started."""

    epoch: Epoch


class Drain(Action, frozen=True, kw_only=True):
    """Apply all received transactions."""


class BeginEpoch(Action, frozen=True, kw_only=True):
    """Write the epoch row while writes are disabled, and record where the epoch begins.

    Later commits wait for `acks` acknowledgements.
    """

    epoch: Epoch
    acks: int


class SetAcks(Action, frozen=True, kw_only=True):
    acks: int
    may_release: bool = False
    """Whether waiting commits may be released because the durability record allows fewer acks."""


class SetAckOn(Action, frozen=True, kw_only=True):
    ack_on: AckOn


class Mark(Action, frozen=True, kw_only=True):
    """Begin a change of the sync set by writing a marker row to the log.

    `Swap` follows once the members of `record`, the new durability record, have that row.
    """

    record: DurabilityRecord
    base_mod: Revision


class Swap(Action, frozen=True, kw_only=True):
    """Replace the durability record written at `base_mod`, if this node is still primary."""

    record: DurabilityRecord
    base_mod: Revision


class Abandon(Action, frozen=True, kw_only=True):
    """Forget a change of the sync set that `Mark` has begun and whose `Swap` was never sent."""


class Open(Action, frozen=True, kw_only=True):
    """Enable writes, then open the deadline page. Requires this epoch's durability record."""

    epoch: Epoch


class Exclude(Action, frozen=True, kw_only=True):
    """Block and disconnect a replica so that it can no longer acknowledge writes."""

    node: NodeId
    is_alarm: bool = False
    """Whether the node acknowledged writes without being in the durability record."""


class CutStrangers(Action, frozen=True, kw_only=True):
    """Lock out unknown replication clients because one of them acknowledges writes.

    A replica locks the accounts that the primary locked, before it can become primary itself.
    """

    accounts: tuple[str, ...]


class Admit(Action, frozen=True, kw_only=True):
    """Undo `Exclude`, so that the replica can connect again."""

    node: NodeId


# ---- switchover


class AskSwitchover(Intervention, frozen=True, kw_only=True):
    """Request a switchover to the primary that the policy prefers, as an operator would."""

    request_id: str
    target: NodeId


class BeginHandover(Action, frozen=True, kw_only=True):
    """Make the routers queue new connections because writes are about to be disabled."""

    mod: Revision
    target: NodeId
    """Stored in the request, so that the target sees it as complete once it has taken over."""


class OfferHandover(Action, frozen=True, kw_only=True):
    """Disable writes, then offer the primary role at the log's last sequence number."""

    request_id: str
    target: NodeId
    epoch: Epoch


class WithdrawHandover(Action, frozen=True, kw_only=True):
    """Withdraw the offer, and only then enable writes again."""

    request_id: str
    epoch: Epoch


class EndRequest(Action, frozen=True, kw_only=True):
    """Answer an operator's request and remove it."""

    key: str
    mod: Revision
    request_id: str
    is_done: bool


class EndTask(Action, frozen=True, kw_only=True):
    """Record the outcome of an operator's task for `node` and remove the task."""

    node: NodeId
    mod: Revision
    request_id: str
    is_done: bool


# ---- restore in place


class StopWrites(Action, frozen=True, kw_only=True):
    """Disable writes, and record where the log ends."""

    epoch: Epoch


class Reseed(Action, frozen=True, kw_only=True):
    """Replace this node's data with the restored data, and refuse epochs below `epoch`."""

    epoch: Epoch


class FailRestore(Action, frozen=True, kw_only=True):
    """Report that this node cannot start from the restored data."""


# ---- upgrade


class SwitchPrograms(Action, frozen=True, kw_only=True):
    """Stop a replica cleanly, and use the programs in `bin_dir` from then on."""

    bin_dir: str


class BeginUpgrade(Action, frozen=True, kw_only=True):
    """Have the routers hold their clients."""


class StopForUpgrade(Action, frozen=True, kw_only=True):
    """Shut the primary down cleanly, and record where its log ends."""


class StopAtEnd(Action, frozen=True, kw_only=True):
    """Shut a replica down cleanly at the end of the primary's log, and report that."""

    end: Position


class Convert(Action, frozen=True, kw_only=True):
    """Build the data of the new version beside the old data."""


class SwitchToUpgrade(Action, frozen=True, kw_only=True):
    """Begin the history of the converted data."""


class Relink(Action, frozen=True, kw_only=True):
    """Make this node's old files the data of the current history, instead of cloning."""

    donor: NodeId | None
    """The node that has the new catalogs, or None if the cluster has gone back."""


class FailUpgrade(Action, frozen=True, kw_only=True):
    """End the attempt before the switch."""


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
    | ReportDamage
    | ReportMismatch
    | Overrule
    | InheritMark
    | KeepOldData
    | DiscardKeptData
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
    | StopWrites
    | Reseed
    | FailRestore
    | SwitchPrograms
    | BeginUpgrade
    | StopForUpgrade
    | StopAtEnd
    | Convert
    | SwitchToUpgrade
    | Relink
    | FailUpgrade
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The next step, or what this node waits for."""

    action: AnyAction | None
    reason: str
    look_again_s: float | None = None
    """Seconds after which to plan again even if nothing changes. None waits for a change."""
    donor: NodeId | None = None
    """The node from which this node is cloning or intends to clone."""
    code: ReasonCode | None = None


def act(action: AnyAction) -> Plan:
    donor = action.donor if isinstance(action, Clone) else None
    code = action.code if isinstance(action, Intervention) else None
    return Plan(action=action, reason=action.reason, donor=donor, code=code)


def give_up(epoch: Epoch, reason: Reason) -> Plan:
    return act(GiveUp(epoch=epoch, code=reason.code, reason=reason.text))


def kill(code: ReasonCode, reason: str) -> Plan:
    return act(Kill(code=code, reason=reason))


def wait(
    reason: str,
    look_again_s: float | None = None,
    *,
    donor: NodeId | None = None,
    code: ReasonCode | None = None,
) -> Plan:
    return Plan(action=None, reason=reason, look_again_s=look_again_s, donor=donor, code=code)
