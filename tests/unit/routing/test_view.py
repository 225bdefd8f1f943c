"""The view never goes back in time, whichever of watch and read is behind."""

from primacy.coordination.api import Change, KeyValue, RangeResult, WatchBatch
from primacy.model import Epoch, Incarnation, NodeId, Revision
from primacy.replication.records import (
    EPOCH_KEY,
    NODES_PREFIX,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    NodeStatus,
    PrimaryRecord,
    SwitchoverRequest,
    encoded,
)
from primacy.routing.view import RouterView, confirmed, followed, listed


def item(key: str, value: bytes, mod: int) -> KeyValue:
    return KeyValue(key, value, Revision(mod), Revision(mod), 1)


def primary(node: str, epoch: int, mod: int) -> KeyValue:
    record = PrimaryRecord(node=NodeId(node), incarnation=Incarnation("1"), epoch=Epoch(epoch))
    return item(PRIMARY_KEY, encoded(record), mod)


def test_a_watch_that_is_behind_a_read_does_not_bring_an_old_primary_back() -> None:
    start = listed(RouterView(), RangeResult((), Revision(1)), sent_at_s=1.0, now_s=1.0)
    ahead = confirmed(start, RangeResult((), Revision(9)), sent_at_s=2.0)
    late = WatchBatch(Revision(5), (Change(PRIMARY_KEY, primary("a", 1, 5)),))
    assert followed(ahead, late, now_s=2.1).primary is None
    current = WatchBatch(Revision(10), (Change(PRIMARY_KEY, primary("b", 2, 10)),))
    after = followed(ahead, current, now_s=2.2)
    assert after.primary is not None
    assert after.primary.node == "b"


def test_a_read_that_is_behind_the_watch_confirms_and_changes_nothing() -> None:
    batch = WatchBatch(Revision(7), (Change(PRIMARY_KEY, primary("b", 2, 7)),))
    ahead = followed(RouterView(), batch, now_s=1.0)
    after = confirmed(ahead, RangeResult((primary("a", 1, 3),), Revision(6)), sent_at_s=1.5)
    assert after.primary == ahead.primary
    assert after.confirmed_at_s == 1.5


def test_only_reads_confirm_view_as_of_their_send_time() -> None:
    first = listed(RouterView(), RangeResult((), Revision(1)), sent_at_s=1.0, now_s=9.0)
    assert first.confirmed_at_s == 1.0
    assert followed(first, WatchBatch(Revision(2), ()), now_s=5.0).confirmed_at_s == 1.0
    late = confirmed(first, RangeResult((), Revision(2)), sent_at_s=0.5)
    assert late.confirmed_at_s == 1.0


def test_relisting_keeps_age_of_unchanged_records() -> None:
    """A member of the store that restarts makes each router list again."""
    request = encoded(SwitchoverRequest(request_id="1", is_begun=True))
    silent = item(f"{NODES_PREFIX}a", encoded(NodeStatus(node=NodeId("a"))), 3)
    heard = (
        item(f"{NODES_PREFIX}b", encoded(NodeStatus(node=NodeId("b"), wall_s=at)), 4)
        for at in (1.0, 2.0)
    )
    view = RouterView()
    for now_s, own in zip((10.0, 20.0), heard, strict=True):
        found = RangeResult((item(SWITCHOVER_KEY, request, 2), silent, own), Revision(4))
        view = listed(view, found, sent_at_s=now_s, now_s=now_s)
    assert {node: seen.at_s for node, seen in view.nodes.items()} == {"a": 10.0, "b": 20.0}
    assert view.switchover_seen_at_s == 10.0


def test_a_record_that_cannot_be_read_is_reported_and_counts_as_none() -> None:
    found = RangeResult(
        (
            item(EPOCH_KEY, encoded(Epoch(3)), 2),
            item(f"{NODES_PREFIX}a", b"\xc1", 3),
            item(f"{NODES_PREFIX}b", encoded(NodeStatus(node=NodeId("b"))), 3),
            item(PRIMARY_KEY, b"\x01", 3),
        ),
        Revision(3),
    )
    after = listed(RouterView(), found, sent_at_s=1.0, now_s=1.0)
    assert after.primary is None
    assert set(after.unreadable) == {PRIMARY_KEY, f"{NODES_PREFIX}a"}
    assert set(after.nodes) == {"b"}
    assert after.epoch == 3
