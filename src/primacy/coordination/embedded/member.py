"""One member of the store as a pure state machine: consensus, keys, leases and open requests.

Every request is answered once. A write is answered when it is applied, and a linearizable read
or a renewal in memory after leadership is confirmed. If leadership is lost, appended writes fail as
UNKNOWN. Requests that arrive between two ticks share one proposal and one read confirmation.

The host writes a snapshot on `SnapshotDue`. After `Install`, nothing is applied until it calls
`install`.

A write moves from `_writes` to `_proposed` when it is given to consensus, and to `_waiting` when it
has a log index. A read moves from `_reads` through `_confirming` to `_confirmed`, where it waits
until its index has been applied.

A renewal *in memory* extends a lease without a log entry: the leader notes the time, and a round of
heartbeats confirms it like a read. `_stamps.noted` has those times. A *serializable* read is
answered from this member's own state, which may be outdated. The *host* is the code that does this
member's I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

from primacy.consensus.interface import Consensus
from primacy.consensus.machine import (
    Accepted,
    Appended,
    Apply,
    Effect,
    Entry,
    Event,
    Excluded,
    Install,
    Propose,
    ReadIndex,
    ReadReady,
    Received,
    Refused,
    Send,
    SnapshotMeta,
    Tick,
)
from primacy.consensus.membership import Target
from primacy.consensus.raft.core import Restored, State
from primacy.consensus.raft.messages import Heartbeat, Message, VoteReply
from primacy.consensus.raft.node import Raft
from primacy.coordination.api import LeaseId, StoreStatus
from primacy.coordination.embedded.commands import (
    Answer,
    Applied,
    Command,
    Failure,
    OpenSession,
    Refusal,
    Renew,
    StatusRead,
    Write,
    encoded,
    problem_with_range,
)
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.leases import LeaseStamps
from primacy.coordination.embedded.limits import LEVEL_KEY, RENEWED_IN_MEMORY_AT_LEVEL, level_in
from primacy.coordination.embedded.requests import (
    Changes,
    ClientRequest,
    MemberEffect,
    MemberEvent,
    Read,
    ReadStatus,
    RenewLease,
    Replaced,
    Reply,
    SnapshotDue,
)
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId, Term

TARGET_KEY = "cluster/membership/target"
"""Holds the `Target` that the Raft leader moves the store's members towards."""

REQUESTS_MAX = 10_000
"""The limit on a member's unanswered requests. Further ones are refused at once."""

BATCH_MAX = 512
"""With this many queued writes, they are proposed without waiting for the next tick."""

EXPIRE_AGAIN_S = 0.05
"""How long a leader waits before retrying a lease expiry whose proposal was refused."""


@dataclass(frozen=True, slots=True)
class MemberLimits:
    """How much the log may grow before the next snapshot is taken."""

    snapshot_entries: int = 10_000
    snapshot_bytes: int = 16 << 20


class _Slot(msgspec.Struct, frozen=True):
    """The requests waiting for one log entry. A `Renew` has one per lease."""

    request_ids: tuple[int, ...]
    term: Term = Term(0)
    """The term in which the entry was appended, or 0 while it is only proposed."""


UNKNOWN = Failure(
    Refusal.UNKNOWN,
    "leadership was lost before the entry was applied",
    "Send it again under the same session and sequence.",
)
OTHER_CLUSTER = Failure(
    Refusal.UNAVAILABLE,
    "this member has a different cluster.id",
    "The cluster was recovered or restored. Use its current configuration file.",
)
BUSY = Failure(
    Refusal.UNAVAILABLE, f"{REQUESTS_MAX} requests are already waiting", "Retry a little later."
)


class StoreMember:
    """Wraps a consensus member, and is driven in the same way through `step` and `wake_at_s`."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        node: NodeId,
        raft: Consensus,
        kv: Kv,
        *,
        restored: Restored,
        now_s: float,
        limits: MemberLimits = MemberLimits(),
        cluster_id: str = "",
    ) -> None:
        """`kv` must be the state in `restored.snapshot`, and `raft` be built from `restored`."""
        if kv.index != restored.snapshot.index:
            raise InvariantBroken(
                "state-machine-safety",
                f"the state is of entry {kv.index}, the snapshot of {restored.snapshot.index}",
            )
        self.kv = kv
        self._node = node
        self._raft = raft
        self._limits = limits
        self._cluster_id = cluster_id
        unapplied = [entry for entry in restored.entries if entry.index > kv.index]
        self._stamps = LeaseStamps(now_s, kv.leases, unapplied)
        """When each lease was last renewed, on this member's clock."""
        self._now_s = now_s
        self._applied_term = restored.snapshot.term
        self._ready_term = Term(0)
        """Equals the current term once an entry of that term has been applied."""
        self._installing: SnapshotMeta | None = None
        self._held: list[Entry] = []
        """The committed entries that wait while a snapshot is being installed."""
        self._excluded: Excluded | None = None
        """Why the peers last refused this member as a voter."""

        self._writes: list[tuple[int, Command]] = []
        self._renewals: list[tuple[int, LeaseId]] = []
        self._reads: list[ClientRequest] = []
        self._proposed: dict[int, list[_Slot]] = {}
        self._expiring: set[int] = set()
        """The ids of the open proposals that end leases."""
        self._waiting: dict[LogIndex, _Slot] = {}
        self._confirming: dict[int, list[ClientRequest]] = {}
        self._confirmed: list[tuple[LogIndex, list[ClientRequest]]] = []
        self._open_count = 0
        self._last_id = 0
        self._expire_not_before_s = now_s
        self._grown_entries = self._grown_bytes = 0
        """How much has been applied since the last snapshot."""
        self._effects: list[MemberEffect] = []
        self.wake_at_s = raft.wake_at_s

    # ---- queries from the host ------------------------------------------------------------

    @property
    def raft(self) -> Consensus:
        """The consensus member, for inspection. Only `step` may drive it."""
        return self._raft

    @property
    def is_ready_leader(self) -> bool:
        """Whether this member leads and is up to date, having applied an entry of its term."""
        return self._raft.state is State.LEADER and self._ready_term == self._raft.term

    def status(self, now_s: float) -> StoreStatus:
        left_s = self._stamps.left_s(now_s) if self.is_ready_leader else {}
        excluded = None if self._raft.is_admitted else self._excluded
        return StoreStatus(
            node=self._node,
            leader=self._raft.leader,
            term=self._raft.term,
            commit_index=self._raft.commit_index,
            applied_index=self.kv.index,
            revision=self.kv.revision,
            lease_left_s=dict(left_s),
            excluded_reason=None if excluded is None else excluded.reason,
            membership=self.kv.membership,
        )

    def freeze(self) -> tuple[SnapshotMeta, Iterator[bytes]]:
        """Return a snapshot of the applied state, whose pieces are encoded lazily."""
        return SnapshotMeta(index=self.kv.index, term=self._applied_term), self.kv.freeze()

    # ---- stepping -------------------------------------------------------------------------

    def step(self, now_s: float, event: MemberEvent) -> list[MemberEffect]:
        self._now_s = now_s
        match event:
            case ClientRequest():
                self._take(event)
                if len(self._writes) + len(self._renewals) >= BATCH_MAX:
                    self._flush()
            case Tick():
                if isinstance(self._raft, Raft):
                    self._raft.set_target(self._target())
                self._drive(event)
                self._flush()
            case Received(_, message):
                self._stamps.noted.learn(now_s, message)
                self._drive(event)
            case _:
                self._drive(event)
        return self._finished()

    def install(
        self, now_s: float, meta: SnapshotMeta, pieces: Iterator[bytes]
    ) -> list[MemberEffect]:
        """Decode and install the snapshot announced by `Install(meta)`. See `installed`."""
        return self.installed(now_s, meta, Kv.from_pieces(pieces, ttl_min_s=self.kv.ttl_min_s))

    def installed(self, now_s: float, meta: SnapshotMeta, kv: Kv) -> list[MemberEffect]:
        """Install a decoded snapshot, unless a later `Install` has superseded it."""
        self._now_s = now_s
        if self._installing != meta:
            return []
        if kv.index != meta.index:
            raise InvariantBroken(
                "state-machine-safety", f"the snapshot of {meta.index} holds {kv.index}"
            )
        self.kv = kv
        self._applied_term = meta.term
        self._installing = None
        self._grown_entries = self._grown_bytes = 0
        self._stamps.installed(now_s, kv.leases)
        self._effects.append(Replaced())
        held, self._held = self._held, []
        self._apply(held)
        return self._finished()

    def _target(self) -> Target | None:
        """Return the members that the store should have, or None unless this is a ready leader."""
        item = self.kv.get(TARGET_KEY) if self.is_ready_leader else None
        try:
            return None if item is None else msgspec.msgpack.decode(item.value, type=Target)
        except msgspec.DecodeError:
            return None

    def _has_renewals_in_memory(self) -> bool:
        level = level_in(self.kv.get(LEVEL_KEY))
        return isinstance(self._raft, Raft) and level >= RENEWED_IN_MEMORY_AT_LEVEL

    def _finished(self) -> list[MemberEffect]:
        """End a step: work out when the member must next be woken, and return the effects."""
        effects, self._effects = self._effects, []
        wake_at_s = self._raft.wake_at_s
        if self._writes or self._renewals or self._reads:
            wake_at_s = self._now_s
        elif self.is_ready_leader and (end_s := self._stamps.next_end_s) is not None:
            wake_at_s = min(wake_at_s, max(end_s, self._expire_not_before_s))
        self.wake_at_s = wake_at_s
        return effects

    # ---- requests -------------------------------------------------------------------------

    def _take(self, request: ClientRequest) -> None:
        """Answer a request at once if possible, and otherwise queue it for the next `_flush`."""
        self._open_count += 1
        refusal = self._refusal_of(request)
        if refusal is not None:
            self._answer(request.request_id, refusal)
            return
        match request.body:
            case Read(op, is_serializable):
                if is_serializable:
                    self._answer(request.request_id, self.kv.range(op))
                else:
                    self._reads.append(request)
            case ReadStatus():
                self._answer(request.request_id, StatusRead(self.status(self._now_s)))
            case RenewLease(lease):
                self._renewals.append((request.request_id, lease))
            case OpenSession() | Write() as command:
                self._writes.append((request.request_id, command))

    def _refusal_of(self, request: ClientRequest) -> Failure | None:
        """Return why a request cannot be taken, or None.

        All but status requests and serializable reads need the leader.
        """
        match request.body:
            case ReadStatus():
                return None
            case Read(cluster_id=wanted) | OpenSession(cluster_id=wanted) if wanted not in (
                None,
                self._cluster_id,
            ):
                return OTHER_CLUSTER
            case Read(op, is_serializable):
                problem = problem_with_range(op)
                if problem is not None or is_serializable:
                    return problem
            case Write() as write:
                problem = self.kv.problem_with(write.body)
                if problem is not None:
                    return problem
            case RenewLease() | OpenSession():
                pass
        if self._raft.state is not State.LEADER:
            return self._not_leader()
        return BUSY if self._open_count > REQUESTS_MAX else None

    def _not_leader(self) -> Failure:
        return Failure(Refusal.NOT_LEADER, leader=self._raft.leader)

    def _answer(self, request_id: int, answer: Answer) -> None:
        self._open_count -= 1
        self._effects.append(Reply(request_id, answer))

    def _flush(self) -> None:
        """Submit the queued requests as one proposal and one read confirmation."""
        if self._raft.state is not State.LEADER:
            self._refuse_queued()
            return
        if self._renewals and self.is_ready_leader and self._has_renewals_in_memory():
            self._renew_in_memory()
        slots = [_Slot((request_id,)) for request_id, _ in self._writes]
        commands = [command for _, command in self._writes]
        if self._renewals:
            slots.append(_Slot(tuple(request_id for request_id, _ in self._renewals)))
            commands.append(Renew(tuple(lease for _, lease in self._renewals)))
        self._writes = []
        self._renewals = []
        if commands:
            self._propose(commands, slots)
        if self._reads:
            reads, self._reads = self._reads, []
            self._confirming[self._next_id()] = reads
            self._drive(ReadIndex(self._last_id))
        self._propose_ends()

    def _renew_in_memory(self) -> None:
        """Note the queued renewals that need no entry, and confirm them together with the reads."""
        queued, self._renewals = self._renewals, []
        for request_id, lease in queued:
            if self._stamps.may_renew_in_memory(lease):
                self._stamps.noted.note(self._now_s, (lease,))
                self._reads.append(ClientRequest(request_id, RenewLease(lease)))
            else:
                self._renewals.append((request_id, lease))

    def _refuse_queued(self) -> None:
        refused = [request_id for request_id, _ in (*self._writes, *self._renewals)]
        refused += [request.request_id for request in self._reads]
        self._writes = []
        self._renewals = []
        self._reads = []
        for request_id in refused:
            self._answer(request_id, self._not_leader())

    def _propose(self, commands: Sequence[Command], slots: list[_Slot]) -> None:
        self._proposed[self._next_id()] = slots
        self._drive(Propose(tuple(encoded(command) for command in commands), self._last_id))

    def _propose_ends(self) -> None:
        """As the leader, propose to end the leases that have expired."""
        if not self.is_ready_leader or self._now_s < self._expire_not_before_s:
            return
        ended = self._stamps.ended(self._now_s)
        if ended:
            self._expiring.add(self._last_id + 1)  # The id that `_propose` is about to use.
            self._propose(ended, [_Slot(()) for _ in ended])

    def _next_id(self) -> int:
        self._last_id += 1
        return self._last_id

    # ---- Raft -----------------------------------------------------------------------------

    def _drive(self, event: Event[Message]) -> None:
        """Pass an event to the consensus member, and handle its effects."""
        led_term = self._raft.term if self._raft.state is State.LEADER else None
        for effect in self._raft.step(self._now_s, event):
            self._on_effect(effect)
        leads_still = self._raft.state is State.LEADER and self._raft.term == led_term
        if led_term is not None and not leads_still:
            self._lost_the_lead()

    def _on_effect(self, effect: Effect[Message]) -> None:
        match effect:
            case Apply(entries):
                if self._installing is None:
                    self._apply(entries)
                else:
                    self._held += entries
            case Appended(entries):
                self._stamps.appended(self._now_s, entries)
            case Install(meta):
                self._installing = meta
                self._held = []
                self._effects.append(effect)
            case Accepted(proposal_id, term, first_index):
                self._expiring.discard(proposal_id)
                for place, slot in enumerate(self._proposed.pop(proposal_id)):
                    self._waiting[LogIndex(first_index + place)] = _Slot(slot.request_ids, term)
            case Refused(request_id, _, reason):
                self._refused(request_id, reason)
            case ReadReady(read_id, index):
                self._confirmed.append((index, self._confirming.pop(read_id)))
                self._answer_reads()
            case Excluded():
                self._excluded = effect
                self._effects.append(effect)
            case _:
                self._effects.append(self._with_renewals(effect))

    def _with_renewals(self, effect: MemberEffect) -> MemberEffect:
        """Add what is known about renewals in memory to an outgoing heartbeat or vote.

        Every heartbeat names all unconfirmed renewals, because a later round also confirms an
        earlier one. A vote carries the ages of the noted renewals to the next leader.
        """
        match effect:
            case Send(to, Heartbeat() as heartbeat) if self._confirming:
                bodies = (each.body for group in self._confirming.values() for each in group)
                leases = {body.lease for body in bodies if isinstance(body, RenewLease)}
                return Send(to, msgspec.structs.replace(heartbeat, renewed=tuple(sorted(leases))))
            case Send(to, VoteReply(is_granted=True) as vote):
                return Send(to, self._stamps.noted.added_to(vote, self._now_s))
            case _:
                return effect

    def _refused(self, number: int, reason: str) -> None:
        """Fail the requests of a refused proposal or read. They can safely be retried."""
        request_ids = [each.request_id for each in self._confirming.pop(number, ())]
        for slot in self._proposed.pop(number, ()):
            request_ids += slot.request_ids
        if number in self._expiring:
            self._expiring.discard(number)
            self._stamps.propose_again()
            self._expire_not_before_s = self._now_s + EXPIRE_AGAIN_S
        failure = Failure(Refusal.UNAVAILABLE, f"the store's leader refused: {reason}", "Retry.")
        if self._raft.state is not State.LEADER:
            failure = self._not_leader()
        for request_id in request_ids:
            self._answer(request_id, failure)

    def _lost_the_lead(self) -> None:
        """Fail appended writes as `UNKNOWN`, and other unconfirmed requests as `NOT_LEADER`."""
        waiting, self._waiting = self._waiting, {}
        for slot in waiting.values():
            for request_id in slot.request_ids:
                self._answer(request_id, UNKNOWN)
        reads = [each for group in self._confirming.values() for each in group]
        self._confirming = {}
        for request in reads:
            self._answer(request.request_id, self._not_leader())
        self._refuse_queued()

    # ---- applying -------------------------------------------------------------------------

    def _apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            applied = self.kv.apply(entry.index, entry.term, entry.data)
            self._applied_term = entry.term
            self._stamps.applied(self._now_s, entry.index, applied.renewed)
            if applied.batch is not None:
                self._effects.append(Changes(applied.batch))
            self._answer_slot(entry, applied)
            self._grown_entries += 1
            self._grown_bytes += len(entry.data)
            if entry.term == self._raft.term and entry.term != self._ready_term:
                self._ready_term = entry.term
                self._stamps.lead(has_renewals_in_memory=self._has_renewals_in_memory())
        self._answer_reads()
        if (
            self._grown_entries >= self._limits.snapshot_entries
            or self._grown_bytes >= self._limits.snapshot_bytes
        ):
            self._grown_entries = self._grown_bytes = 0
            meta = SnapshotMeta(index=self.kv.index, term=self._applied_term)
            self._effects.append(SnapshotDue(meta))

    def _answer_slot(self, entry: Entry, applied: Applied) -> None:
        slot = self._waiting.pop(entry.index, None)
        if slot is None:
            return
        match applied.reply:
            # Another leader's entry has taken this index.
            case _ if slot.term != entry.term:
                for request_id in slot.request_ids:
                    self._answer(request_id, UNKNOWN)
            # A `Renew` has one reply for each lease.
            case tuple() as replies:
                for request_id, reply in zip(slot.request_ids, replies, strict=True):
                    self._answer(request_id, reply)
            case None:
                pass  # No request waits for a lease expiry.
            case reply:
                for request_id in slot.request_ids:
                    self._answer(request_id, reply)

    def _answer_reads(self) -> None:
        if not self._confirmed or self._installing is not None:
            return
        waiting = []
        for index, requests in self._confirmed:
            if index > self.kv.index:
                waiting.append((index, requests))
                continue
            for request in requests:
                if isinstance(request.body, Read):
                    self._answer(request.request_id, self.kv.range(request.body.op))
                elif isinstance(request.body, RenewLease):
                    self._answer(request.request_id, self.kv.renewal_reply(request.body.lease))
        self._confirmed = waiting
