"""The simulator's invariants for a store member's state and files."""

import pytest

from primacy.consensus.machine import Entry, Persist
from primacy.coordination.api import Delete, LeaseId, Op, Put, Txn
from primacy.coordination.embedded.commands import (
    Body,
    Command,
    Commit,
    Expire,
    Grant,
    OpenSession,
    SessionId,
    Write,
    encoded,
)
from primacy.coordination.embedded.leases import LeaseRecord, LeaseTable
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, Term
from primacy.sim.checks.snapshots import SeenKv
from primacy.sim.store.member_files import MemberFiles

GRANTED_AT = LogIndex(2)
LEASE = LeaseId(GRANTED_AT)


class KeepsKeys(LeaseTable):
    """A key that was deleted stays bound to its lease."""

    def detach(self, lease: LeaseId, key: str) -> None:
        return


def apply(kv: SeenKv, command: Command) -> None:
    kv.apply(LogIndex(kv.index + 1), Term(1), encoded(command))


def written(*ops: Op) -> SeenKv:
    """Grant a lease, then apply each operation as its own revision."""
    kv = SeenKv()
    apply(kv, OpenSession())
    bodies: list[Body] = [Grant(5.0), *(Commit(Txn(then=(op,))) for op in ops)]
    for number, body in enumerate(bodies, 1):
        apply(kv, Write(SessionId(1), number, number, body))
    return kv


def test_lease_expiry_that_deletes_unbound_key_is_violation() -> None:
    kv = written(Put("x", b"1", LEASE), Delete("x"), Put("x", b"2"))
    apply(kv, Expire(LEASE, GRANTED_AT))
    kv = written(Put("x", b"1", LEASE))
    kv.leases.__class__ = KeepsKeys
    apply(kv, Write(SessionId(1), 3, 3, Commit(Txn(then=(Delete("x"),)))))
    with pytest.raises(InvariantBroken, match="a-lease-ends-with-its-keys"):
        apply(kv, Expire(LEASE, GRANTED_AT))


def test_observer_is_notified_of_each_lease_expiry() -> None:
    heard: list[LeaseRecord] = []
    kv = written()
    kv.on_expired = heard.append
    apply(kv, Expire(LEASE, LogIndex(1)))  # The lease has been renewed since.
    assert not heard
    apply(kv, Expire(LEASE, GRANTED_AT))
    assert heard == [LeaseRecord(LEASE, 5.0, GRANTED_AT)]


def test_entries_that_leave_a_gap_are_refused_as_the_real_log_refuses_them() -> None:
    files = MemberFiles("disk-1")
    files.persist(Persist(1, entries=(Entry(Term(1), LogIndex(1), b""),)), {})
    with pytest.raises(InvariantBroken, match="log-is-dense"):
        files.persist(Persist(2, entries=(Entry(Term(1), LogIndex(3), b""),)), {})
