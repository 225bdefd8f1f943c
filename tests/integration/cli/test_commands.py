"""The commands against a real store: three members, real sockets, real processes."""

import asyncio
import json
import os
import select
import signal
from pathlib import Path
from typing import Any, Protocol

import pytest

from primacy.coordination.api import Delete, Put, Store, Txn
from primacy.coordination.embedded.client import StoreClient
from primacy.model import Epoch, Incarnation, Member, NodeId, Position
from primacy.replication.records import (
    DECISIONS_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    OUTCOMES_PREFIX,
    PAUSE_KEY,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    Decision,
    DurabilityRecord,
    FailoverRequest,
    HistoryRecord,
    NodeStatus,
    PrimaryRecord,
    RequestOutcome,
    SwitchoverRequest,
    decoded,
    encoded,
    epoch_key,
)
from primacy.runtime.pidfd import pidfd_open

pytestmark = [
    pytest.mark.integration,
    # If a loop stops while accepting a connection, asyncio leaves the socket to the garbage
    # collector. This is harmless in an exiting process.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

LINE_WITHIN_S = 60.0


class ShopLike(Protocol):
    """The interface of the `shop` fixture in conftest.py."""

    folder: Path

    def run(self, *arguments: str) -> Any: ...
    def running(self, *arguments: str) -> Any: ...
    def client(self) -> StoreClient: ...
    def start(self, node: NodeId) -> None: ...
    def stop(self, node: NodeId) -> None: ...


def told(shop: ShopLike, *ops: Put | Delete) -> None:
    async def report() -> None:
        async with shop.client() as store:
            await store.txn(Txn(then=ops))

    asyncio.run(report())


async def first_value(store: Store, key: str) -> bytes:
    """Wait until the key exists and return its value."""
    async with asyncio.timeout(LINE_WITHIN_S):
        found = await store.range(key)
        if found.items:
            return found.items[0].value
        async with store.watch(key, from_revision=found.revision) as batches:
            async for batch in batches:
                for change in batch.changes:
                    if change.after is not None:
                        return change.after.value
    raise AssertionError(f"the watch of {key} ended")


def test_a_key_is_put_read_listed_and_removed(shop: ShopLike) -> None:
    assert shop.run("kv", "put", "colours/sky", "blue").code == 0
    assert shop.run("kv", "get", "colours/sky").out == "blue\n"
    item = shop.run("kv", "get", "colours/sky", "--json").json()
    assert (item["value"], item["version"]) == ("blue", 1)
    assert shop.run("kv", "list", "colours/").out == "colours/sky\n"
    assert shop.run("kv", "delete", "colours/sky", "--json").json()["count"] == 1
    gone = shop.run("kv", "get", "colours/sky")
    assert (gone.code, gone.err) == (1, "primacy: there is no key colours/sky\n")


def test_kv_delete_removes_a_prefix_but_never_the_keys_of_the_cluster(shop):
    for key in ("fruit/apple", "fruit/pear", "fruits"):
        assert shop.run("kv", "put", key, "x").code == 0
    for prefix in ("", "clu", "cluster/", "cluster/history/"):
        assert "managed by the agents" in shop.run("kv", "delete", "--prefix", prefix).err
    assert shop.run("kv", "delete", "--prefix", "fruit/").out == "keys removed: 2\n"
    assert shop.run("kv", "list", "fruit").out == "fruits\n"


def test_kv_list_is_complete_and_unambiguous(shop):
    for number in range(6):
        told(shop, Put(f"big/{number}", b"x" * 900_000))
    told(shop, Put("big/a\n\x1b[31m", b"\xff"), Put("big/b", rb"\xff"))
    items = shop.run("kv", "list", "big/", "--json").json()["items"]
    assert [each.get("value_base64") for each in items] == [*[None] * 6, "/w==", None]
    assert shop.run("kv", "list", "big/a").out == "big/a\\n\\x1b[31m\n"
    told(shop, Delete("big/", is_prefix=True))


def test_kv_refuses_to_write_agent_keys(shop: ShopLike) -> None:
    refused = shop.run("kv", "put", "cluster/epoch", "9")
    assert refused.code == 2
    assert "managed by the agents" in refused.err


def test_watch_prints_each_change(shop: ShopLike) -> None:
    with shop.running("kv", "watch", "watched/", "--from-revision", "1", "--json") as process:
        shop.run("kv", "put", "watched/x", "1")
        change = json.loads(process.stdout.readline())
    assert (change["key"], change["after"]["value"]) == ("watched/x", "1")


def test_status_shows_what_the_store_says_of_each_node(shop: ShopLike) -> None:
    life = Incarnation("life")
    position = Position(Epoch(3), 40)
    status = NodeStatus(
        node=NodeId("b"),
        incarnation=life,
        state="running",
        received=position,
        applied=position,
        is_receiving=True,
        is_applying=True,
        position_text="0-1-40",
    )
    record = DurabilityRecord(
        epoch=Epoch(3),
        primary=Member(NodeId("a"), life),
        acks=1,
        members=(Member(NodeId("b"), life),),
    )
    told(
        shop,
        Put(EPOCH_KEY, encoded(Epoch(3))),
        Put(
            PRIMARY_KEY,
            encoded(PrimaryRecord(node=NodeId("a"), incarnation=life, epoch=Epoch(3))),
        ),
        Put(DURABILITY_KEY, encoded(record)),
        Put(f"{NODES_PREFIX}b", encoded(status)),
    )
    shown = shop.run("status", "--json").json()
    assert (shown["primary"], shown["epoch"]) == ("a", 3)
    assert shown["store"]["has_majority"] is True
    assert shown["store"]["leader"] in {"a", "b", "c"}
    assert shown["nodes"][1]["is_in_sync_set"] is True
    text = shop.run("status")
    assert text.code == 1  # The cluster is unhealthy because node a has not reported.
    assert "cluster shop: primary a, epoch 3" in text.out
    assert "0-1-40" in text.out


def test_pause_and_resume_write_and_remove_one_key(shop: ShopLike) -> None:
    assert shop.run("pause", "--reason", "new disks").code == 0
    assert "new disks" in shop.run("status").out
    assert "Nothing changed" in shop.run("pause").out
    assert shop.run("resume").code == 0
    assert "Nothing changed" in shop.run("resume").out
    assert shop.run("kv", "get", PAUSE_KEY).code == 1


def test_history_and_why_read_what_the_agents_recorded(shop: ShopLike) -> None:
    record = HistoryRecord(
        epoch=Epoch(3),
        node=NodeId("a"),
        kind="failover",
        reason="most advanced of 2 sealed",
        steps_s={"sealing": 0.12},
        wall_s=1_800_000_000.0,
    )
    decision = Decision(
        node=NodeId("b"),
        number=4,
        action="follow a",
        reason="a was elected primary for epoch 3",
        epoch=Epoch(3),
        wall_s=1_800_000_000.0,
    )
    told(
        shop,
        Put(epoch_key(HISTORY_PREFIX, Epoch(3)), encoded(record)),
        Put(f"{DECISIONS_PREFIX}b/4", encoded(decision)),
    )
    assert "most advanced of 2 sealed" in shop.run("history").out
    assert "follow a, because a was elected primary" in shop.run("why").out
    assert "a: nothing decided yet" in shop.run("why").out
    assert list(shop.run("why", "--json").json()) == ["b"]


def test_a_switchover_waits_for_its_outcome(shop: ShopLike) -> None:
    async def answer() -> SwitchoverRequest:
        async with shop.client() as store:
            request = decoded(SwitchoverRequest, await first_value(store, SWITCHOVER_KEY))
            outcome = RequestOutcome(
                request_id=request.request_id, is_done=True, detail="b is primary in epoch 4"
            )
            key = f"{OUTCOMES_PREFIX}{request.request_id}"
            await store.txn(Txn(then=(Delete(SWITCHOVER_KEY), Put(key, encoded(outcome)))))
            return request

    with shop.running("switchover", "--to", "b") as process:
        request = asyncio.run(answer())
        out, err = process.communicate(timeout=LINE_WITHIN_S)
    assert (process.returncode, err) == (0, "")
    assert "done: b is primary in epoch 4" in out
    assert request.target == "b"


def test_unaccepted_switchover_is_withdrawn(shop: ShopLike) -> None:
    ended = shop.run("switchover", "--timeout", "0.5")
    assert ended.code == 1
    assert "withdrawn" in ended.err
    assert shop.run("kv", "get", SWITCHOVER_KEY).code == 1


def test_switchover_to_invalid_target_is_rejected_up_front(shop: ShopLike) -> None:
    ended = shop.run("switchover", "--to", "z")
    assert ended.code == 2
    assert "the nodes are a, b, c" in ended.err


def test_a_failover_that_is_refused_says_why_and_fails(shop: ShopLike) -> None:
    async def answer() -> FailoverRequest:
        async with shop.client() as store:
            request = decoded(FailoverRequest, await first_value(store, FAILOVER_KEY))
            outcome = RequestOutcome(
                request_id=request.request_id, is_done=False, detail="a is primary and well"
            )
            key = f"{OUTCOMES_PREFIX}{request.request_id}"
            await store.txn(Txn(then=(Delete(FAILOVER_KEY), Put(key, encoded(outcome)))))
            return request

    with shop.running("failover", "c", "b", "--accept-loss") as process:
        request = asyncio.run(answer())
        _, err = process.communicate(timeout=LINE_WITHIN_S)
    assert process.returncode == 1
    assert "not done: a is primary and well" in err
    assert request.accept_loss == ("b", "c")


def test_failover_requires_explicit_acceptance_of_loss(shop: ShopLike) -> None:
    ended = shop.run("failover", "b")
    assert ended.code == 2
    assert "--accept-loss" in ended.err


def test_lock_passes_token_to_command_and_returns_its_exit_code(shop: ShopLike) -> None:
    ended = shop.run("lock", "nightly", "--", "sh", "-c", "echo token $PRIMACY_TOKEN; exit 7")
    assert ended.code == 7
    assert ended.out.startswith("token ")
    again = shop.run("lock", "nightly", "--", "sh", "-c", "echo token $PRIMACY_TOKEN")
    assert int(again.out.split()[1]) > int(ended.out.split()[1])


def test_a_second_holder_waits_for_the_first(shop: ShopLike) -> None:
    with shop.running("lock", "one", "--", "sh", "-c", "echo held; exec sleep 600") as process:
        assert process.stdout.readline() == "held\n"
        late = shop.run("lock", "one", "--within", "0.5", "--", "true")
        assert late.code == 1
        assert "was not free within 0.5 s" in late.err
        elsewhere = shop.run("lock", "one", "--no-wait", "--", "true")
        assert elsewhere.code == 1
        assert "another process holds" in elsewhere.err
    assert shop.run("lock", "one", "--within", "30", "--", "true").code == 0
    assert shop.run("lock", "one", "--no-wait", "--", "true").code == 0


def test_unrunnable_command_is_a_usage_error(shop: ShopLike) -> None:
    ended = shop.run("lock", "odd", "--", "/no/such/program")
    assert ended.code == 2
    assert "/no/such/program" in ended.err


def test_an_elected_command_dies_with_primacy(shop: ShopLike) -> None:
    with shop.running("elect", "boss", "--", "sh", "-c", "echo $$; exec sleep 600") as process:
        pid = int(process.stdout.readline())
        watched = pidfd_open(pid)
        process.send_signal(signal.SIGKILL)
        ended = has_exited(watched)
        os.close(watched)
    assert ended


def test_an_election_passes_on_when_its_winner_ends(shop: ShopLike) -> None:
    with shop.running("elect", "heir", "--", "sh", "-c", "echo one; exec sleep 600") as first:
        assert first.stdout.readline() == "one\n"
        with shop.running("elect", "heir", "--", "sh", "-c", "echo two; exec sleep 600") as second:
            first.send_signal(signal.SIGTERM)
            assert second.stdout.readline() == "two\n"


def test_without_a_majority_the_command_is_stopped_and_the_status_says_so(
    shop: ShopLike,
) -> None:
    # This test stops two of the three shared members and restarts them afterwards.
    try:
        with shop.running(
            "lock", "lost", "--ttl", "4", "--", "sh", "-c", "echo held; exec sleep 600"
        ) as process:
            assert process.stdout.readline() == "held\n"
            shop.stop(NodeId("a"))
            shop.stop(NodeId("b"))
            _, err = process.communicate(timeout=LINE_WITHIN_S)
        assert process.returncode == 1
        assert "the lock lost was lost and the command stopped" in err
        assert "`primacy locks break`" in err
        status = shop.run("status", "--json").json()
        assert status["store"]["has_majority"] is False
        assert status["source"] == "c"
        assert status["primary"] == "a"
        assert "no majority: 1 of 3 members answer" in status["problems"][0]
    finally:
        shop.start(NodeId("a"))
        shop.start(NodeId("b"))


def has_exited(pidfd: int) -> bool:
    """Wait for the process to exit, which makes its pidfd readable."""
    readable, _, _ = select.select([pidfd], [], [], LINE_WITHIN_S)
    return bool(readable)
