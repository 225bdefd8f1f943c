"""The store's replicated state machine, with the data model of etcd v3.

Applying the same entries in order gives the same state and replies on every member. A transaction
is atomic, a session's write takes effect once, and the end of a lease deletes its keys in one
revision. Snapshots hold keys, leases, sessions and the Raft configuration, but no watch history.

The log's *index* counts entries, and the *revision* only those that change keys. A *session*
remembers the replies to one client's writes, so that a repeated write gets the same reply. The id
of a session or a lease is the index of the entry that created it. `Applied` is an entry's result:
the reply, the changes for watchers, and the leases that it has renewed.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Self, assert_never

from primacy.consensus.membership import Membership, membership_in
from primacy.coordination.api import (
    NO_LEASE,
    Delete,
    Done,
    KeyValue,
    Lease,
    LeaseId,
    Op,
    Put,
    Range,
    RangeResult,
    Txn,
    TxnResult,
    WatchBatch,
)
from primacy.coordination.embedded.commands import (
    LEASE_TTL_MIN_S,
    Applied,
    Body,
    Commit,
    Committed,
    Expire,
    Failure,
    Grant,
    Granted,
    OpenSession,
    Outcome,
    Refusal,
    Renew,
    Renewed,
    Revoke,
    Revoked,
    SessionId,
    SessionOpened,
    Write,
    decoded,
    problem_with,
    rejected,
)
from primacy.coordination.embedded.keyspace import (
    DELETE_KEYS_MAX,
    KEYS_MAX,
    READ_BYTES_MAX,
    STORE_BYTES_MAX,
    TXN_READ_BYTES_MAX,
    History,
    KeySpace,
    batch_of,
    put_bytes,
    weight_of,
)
from primacy.coordination.embedded.leases import LEASES_MAX, LeaseRecord, LeaseTable
from primacy.coordination.embedded.limits import LEVEL_KEY, Limits, limits_at
from primacy.coordination.embedded.sessions import Sessions
from primacy.coordination.embedded.snapshot_chunks import Restorer, pieces_of
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, Revision, Term

DIGEST_KEY = "cluster/verify/store-digest"
"""A write to this key makes every member keep a view of its state, for a comparison."""


class Kv:
    """The keys, leases and sessions as of one log index."""

    def __init__(self, *, ttl_min_s: float = LEASE_TTL_MIN_S) -> None:
        """`ttl_min_s` must be the same on all members. Only tests lower it."""
        self.ttl_min_s = ttl_min_s
        self._keys = KeySpace()
        self._sessions = Sessions()
        self.leases = LeaseTable()
        self.history = History(Revision(0))
        self.revision = Revision(0)
        self.index = LogIndex(0)
        """The last entry that was applied."""
        self.membership: Membership | None = None
        """The last Raft configuration that was applied, kept for snapshots."""
        self._frozen: tuple[Revision, Iterator[KeyValue | LeaseRecord]] | None = None
        """The revision and the contents of the last view that `DIGEST_KEY` has asked for."""

    def __len__(self) -> int:
        return len(self._keys)

    # ---- reading --------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        return self._keys.size_bytes

    @property
    def limits(self) -> Limits:
        return limits_at(self._keys.get(LEVEL_KEY))

    def problem_with(self, body: Body) -> Failure | None:
        """Validate a request against the limits in force."""
        return problem_with(body, ttl_min_s=self.ttl_min_s, limits=self.limits)

    def has_applied(self, write: Write) -> bool:
        return self._sessions.has_answer(write)

    def get(self, key: str) -> KeyValue | None:
        return self._keys.get(key)

    def sample(self, count: int) -> list[KeyValue]:
        return self._keys.sample(count)

    def range(self, op: Range) -> RangeResult:
        """Read the applied state. The caller must validate `op` with `problem_with_range`."""
        return self._keys.range(op, self.revision)

    # ---- the log --------------------------------------------------------------------------

    def apply(self, index: LogIndex, term: Term, data: bytes) -> Applied:
        """Apply one log entry. Empty `data` is the no-op that begins `term`."""
        if index != self.index + 1:
            raise InvariantBroken(
                "state-machine-safety", f"entry {index} of term {term} follows {self.index}"
            )
        self.index = index
        if not data:
            return Applied()
        if (membership := membership_in(data)) is not None:
            self.membership = membership
            return Applied()
        command = decoded(data)
        match command:
            case Write():
                return self._write(index, command)
            case Renew(leases):
                return self._renew(index, leases)
            case Expire(lease, renewal):
                return self._expire(lease, renewal)
            case OpenSession():
                session = SessionId(index)
                self._sessions.open(session)
                return Applied(SessionOpened(session))
            case _:
                assert_never(command)

    def _write(self, index: LogIndex, write: Write) -> Applied:
        """Execute a write, unless its session already has the answer."""
        stored_reply = self._sessions.answer_to(write)
        if stored_reply is not None:
            return Applied(stored_reply)
        applied = self._execute(index, write.body)
        if not isinstance(applied.reply, Outcome):
            raise InvariantBroken("a-write-has-an-outcome", f"entry {index}: {applied.reply}")
        self._sessions.keep(write, applied.reply)
        return applied

    def _execute(self, index: LogIndex, body: Body) -> Applied:
        problem = self.problem_with(body)
        if problem is not None:
            return Applied(problem)
        match body:
            case Commit():
                return self._commit(body.txn)
            case Grant(ttl_s):
                return self._grant(index, ttl_s)
            case Revoke(lease):
                return Applied(Revoked(), batch=self._end(lease))
            case _:
                assert_never(body)

    # ---- leases ---------------------------------------------------------------------------

    def _grant(self, index: LogIndex, ttl_s: float) -> Applied:
        if len(self.leases) >= LEASES_MAX:
            return Applied(
                rejected(
                    f"the store holds {LEASES_MAX} leases",
                    "Revoke some leases, or let them expire.",
                )
            )
        lease = LeaseId(index)
        self.leases.add(LeaseRecord(lease, ttl_s, index))
        return Applied(Granted(Lease(lease, ttl_s)), renewed=(lease,))

    def _renew(self, index: LogIndex, leases: tuple[LeaseId, ...]) -> Applied:
        renewed = tuple(each for each in dict.fromkeys(leases) if self.leases.renew(each, index))
        return Applied(tuple(map(self.renewal_reply, leases)), renewed=renewed)

    def renewal_reply(self, lease: LeaseId) -> Renewed | Failure:
        record = self.leases.get(lease)
        return _lease_lost(lease) if record is None else Renewed(Lease(lease, record.ttl_s))

    def _expire(self, lease: LeaseId, renewal: LogIndex) -> Applied:
        """End a lease if `renewal` is still the index of its last renewal."""
        record = self.leases.get(lease)
        if record is None or record.renewal != renewal:
            return Applied()  # The lease has ended, or was renewed after this was proposed.
        return Applied(batch=self._end(lease))

    def _end(self, lease: LeaseId) -> WatchBatch | None:
        """End a lease and delete its keys. Return that change, or None if it had no keys."""
        keys = self.leases.remove(lease)
        if not keys:
            return None
        for key in keys:
            self._keys.delete(key)
        return self._advance(dict.fromkeys(keys))

    # ---- transactions ---------------------------------------------------------------------

    def _commit(self, txn: Txn) -> Applied:
        is_success = all(map(self._keys.holds, txn.compares))
        ops = txn.then if is_success else txn.otherwise
        puts = [op for op in ops if isinstance(op, Put)]
        refusal = self._refusal_of(puts)
        if refusal is None and len(puts) < len(ops):
            deletes = [op for op in ops if isinstance(op, Delete)]
            refusal = self._refusal_of_deletes(deletes) or self._refusal_of_reads(ops)
        if refusal is not None:
            return Applied(refusal)
        changes: dict[str, KeyValue | None] = {}
        results = self._perform(ops, changes)
        batch = self._advance(changes) if changes else None
        return Applied(Committed(TxnResult(is_success, self.revision, results)), batch=batch)

    def _refusal_of(self, puts: list[Put]) -> Outcome | None:
        """Check the puts in advance, so that a transaction cannot fail halfway."""
        keys_by_lease: dict[LeaseId, list[str]] = {}
        for put in puts:
            if put.lease != NO_LEASE:
                keys_by_lease.setdefault(put.lease, []).append(put.key)
        for lease, keys in keys_by_lease.items():
            if self.leases.get(lease) is None:
                return _lease_lost(lease)
            if not self.leases.has_capacity_for(lease, dict.fromkeys(keys), self.limits.lease_keys):
                return rejected(f"lease {lease} has too many keys", "Spread them over leases.")
        if len(self._keys) + len(puts) > KEYS_MAX:
            return rejected(f"the store holds {KEYS_MAX} keys", "Delete some first.")
        if puts and self._keys.size_bytes + put_bytes(puts) > STORE_BYTES_MAX:
            return rejected(f"the store holds {STORE_BYTES_MAX} bytes", "Delete keys first.")
        return None

    def _refusal_of_deletes(self, deletes: list[Delete]) -> Outcome | None:
        count = sum(
            len(self._keys.matching(each)) if each.is_prefix or each.end else 1 for each in deletes
        )
        if count > DELETE_KEYS_MAX:
            return rejected(
                f"a transaction deletes {count} keys", f"At most {DELETE_KEYS_MAX}: split it."
            )
        return None

    def _refusal_of_reads(self, ops: tuple[Op, ...]) -> Outcome | None:
        """Check the total size of single-key reads, which cannot be truncated like prefix reads."""
        written_bytes: dict[str, int] = {}
        for op in ops:
            if isinstance(op, Put):
                written_bytes[op.key] = max(written_bytes.get(op.key, 0), put_bytes([op]))
        read_bytes = 0
        for op in ops:
            if isinstance(op, Range) and not op.is_prefix:
                item = self._keys.get(op.key)
                stored_bytes = 0 if item is None else weight_of(item)
                read_bytes += max(stored_bytes, written_bytes.get(op.key, 0))
        if read_bytes > READ_BYTES_MAX:
            return rejected(
                f"a transaction reads {read_bytes} bytes", f"At most {READ_BYTES_MAX}: split it."
            )
        return None

    def _perform(
        self, ops: tuple[Op, ...], changes: dict[str, KeyValue | None]
    ) -> tuple[RangeResult | Done, ...]:
        """Run the operations in order, recording each key's final state in `changes`."""
        results: list[RangeResult | Done] = []
        next_revision = Revision(self.revision + 1)
        bytes_left = TXN_READ_BYTES_MAX
        for op in ops:
            match op:
                case Put():
                    changes[op.key] = self._put(op, next_revision)
                    results.append(Done(1))
                case Delete():
                    keys = self._keys.matching(op)
                    for each in keys:
                        self._delete(each)
                        changes[each] = None
                    results.append(Done(len(keys)))
                case Range():
                    revision = next_revision if changes else self.revision
                    result = self._keys.range(op, revision, bytes_max=bytes_left)
                    bytes_left = max(0, bytes_left - sum(map(weight_of, result.items)))
                    results.append(result)
                case _:
                    assert_never(op)
        return tuple(results)

    def _put(self, op: Put, revision: Revision) -> KeyValue:
        before = self._keys.get(op.key)
        if before is not None and before.lease != NO_LEASE:
            self.leases.detach(before.lease, op.key)
        if op.lease != NO_LEASE:
            self.leases.attach(op.lease, op.key)
        return self._keys.put(op, revision)

    def _delete(self, key: str) -> None:
        before = self._keys.delete(key)
        if before is not None and before.lease != NO_LEASE:
            self.leases.detach(before.lease, key)

    def _advance(self, changes: dict[str, KeyValue | None]) -> WatchBatch:
        """Count a new revision, and add its changes to the history. None stands for a deletion."""
        self.revision = Revision(self.revision + 1)
        batch = batch_of(self.revision, changes)
        self.history.add(batch)
        if DIGEST_KEY in changes:
            leases = sorted(self.leases, key=lambda each: each.lease)
            view = (self.revision, chain[KeyValue | LeaseRecord](self._keys.frozen(), leases))
            self._frozen = view if changes[DIGEST_KEY] else None
        return batch

    def take_frozen(self) -> tuple[Revision, Iterator[KeyValue | LeaseRecord]] | None:
        """Hand over the keys and leases as they were when `DIGEST_KEY` was written.

        Return None if there is no such view, or it has been taken already.
        """
        frozen, self._frozen = self._frozen, None
        return frozen

    # ---- snapshots ------------------------------------------------------------------------

    def freeze(self) -> Iterator[bytes]:
        """Return the current state in pieces of bounded size, unaffected by later entries.

        A shallow copy is taken at the call, and the pieces are encoded lazily.
        """
        return pieces_of(
            index=self.index,
            revision=self.revision,
            keys=self._keys.frozen(),
            leases=tuple(self.leases),
            sessions=self._sessions.frozen(),
            membership=self.membership,
        )

    @classmethod
    def from_pieces(cls, pieces: Iterator[bytes], *, ttl_min_s: float = LEASE_TTL_MIN_S) -> Self:
        """Restore the output of `freeze`. Raises `Corrupt` if it is damaged or incomplete."""
        restorer = Restorer()
        for piece in pieces:
            restorer.add(piece)
        return cls.from_restorer(restorer, ttl_min_s=ttl_min_s)

    @classmethod
    def from_restorer(cls, restorer: Restorer, *, ttl_min_s: float = LEASE_TTL_MIN_S) -> Self:
        """Build the state from a restorer, which can be fed gradually to avoid blocking."""
        whole = restorer.finished()
        kv = cls(ttl_min_s=ttl_min_s)
        kv.index = whole.index
        kv.revision = whole.revision
        kv.history = History(whole.revision)
        kv.membership = whole.membership
        kv._keys = whole.keys
        kv.leases = whole.leases
        kv._sessions = whole.sessions
        return kv


def _lease_lost(lease: LeaseId) -> Failure:
    return Failure(
        Refusal.LEASE_LOST,
        f"lease {lease} has ended",
        "Its keys have been deleted. Request a new lease.",
    )
