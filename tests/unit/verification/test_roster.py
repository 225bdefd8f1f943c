"""A comparison does not yield to a busy host while a new copy waits for its vote."""

import pytest
from msgspec.structs import replace
from tests.unit.operations.evidences import evidence

from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.operations.verify.roster import has_new_copy
from primacy.replication.records import NODES_PREFIX, encoded
from primacy.replication.suspicion import COPIES_PREFIX, CopyRecord


@pytest.mark.parametrize(
    ("voter", "compared", "expected"),
    [("", "ab", True), ("old", "ab", True), ("new", "ab", False), ("", "a", False)],
)
async def test_copy_is_new_until_it_has_a_vote(voter, compared, expected):
    store = MemoryStore(SystemClock())
    status = replace(evidence().status.nodes["b"], incarnation="new")
    copy = CopyRecord(node="b", donor="a", epoch=1, voter=voter)
    puts = Put(NODES_PREFIX + "b", encoded(status)), Put(COPIES_PREFIX + "b", encoded(copy))
    await store.txn(Txn(then=puts))
    assert await has_new_copy(store, list(compared)) == expected
