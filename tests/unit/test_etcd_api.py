"""Key conversion, history, watches and concurrent writes of the etcd API, without sockets."""

import asyncio
import random
from contextlib import asynccontextmanager

import msgspec
import pytest
from grpclib import GRPCError

from primacy.clock import SystemClock
from primacy.coordination.api import Delete, KeyValue, Put, RangeResult, Txn
from primacy.coordination.backends.requests import check_request
from primacy.coordination.embedded.access import UserAccess
from primacy.coordination.embedded.binary_keys import to_bytes, to_text
from primacy.coordination.embedded.commands import Commit, Write
from primacy.coordination.embedded.limits import LEVEL_KEY
from primacy.coordination.embedded.protocol import Request
from primacy.coordination.memory import MemoryStore
from primacy.coordination.recipes.operations import background
from primacy.errors import Rejected, Unavailable
from primacy.gateway.etcd import kv, leases, peers
from primacy.gateway.etcd.history import History, Version
from primacy.gateway.etcd.keys import Span, deletes_for
from primacy.gateway.etcd.messages import pb
from primacy.gateway.etcd.mirror import Caller, Mirror
from primacy.gateway.etcd.service import Service
from primacy.gateway.etcd.watches import WatchStream
from primacy.runtime.features import Level

EVERYTHING = Span.of_prefix("")


async def put(store, key, value=b""):
    return (await store.txn(Txn(then=(Put(key, value),)))).revision


async def store_at(level, kind=MemoryStore):
    store = kind(SystemClock())
    await put(store, LEVEL_KEY, msgspec.msgpack.encode(level))
    return store


async def keys_in(store):
    return {to_bytes(item.key) for item in (await store.range("", is_prefix=True)).items}


async def test_deletes_cover_exactly_the_range_and_spare_reserved_keys():
    rng = random.Random(1)
    pieces = [b"\0", b"c", b"cluster", b"/", b"0", b"etcd-api/", b"z", b"\xc3", b"\xa9", b"\xff"]
    pieces += ["\U0010fe80".encode(), "\U0010ffff".encode()]
    for _ in range(300):
        store = await store_at(Level.V10)
        keys = sorted({b"".join(rng.choices(pieces, k=rng.randint(1, 3))) for _ in range(60)})
        await store.txn(Txn(then=tuple(Put(to_text(key), b"") for key in keys)))
        before = await keys_in(store)
        assert before == {*keys, LEVEL_KEY.encode()}
        start = rng.choice(keys)
        after_prefix = Span.of_prefix(to_text(start)).end
        span = Span.of(start, rng.choice([b"", b"\0", after_prefix, rng.choice(keys)]))
        await store.txn(Txn(then=tuple(deletes_for(span))))
        reserved = {key for key in before if key.startswith((b"cluster/", b"etcd-api/"))}
        assert await keys_in(store) == {key for key in before if not span.has(key)} | reserved


@pytest.mark.parametrize("in_txn", [False, True])
@pytest.mark.parametrize(("key", "end"), [(b"job/1", b"job/3x"), (b"\0", b"\0"), (b"a", b"z")])
async def test_range_delete_takes_a_key_that_appears_just_before_the_commit(key, end, in_txn):
    class RacingStore(MemoryStore):
        async def txn(self, txn):
            if isinstance(txn.then[0], Delete):
                await put(self, "job/2")
            return await super().txn(txn)

    store = await store_at(Level.V10, RacingStore)
    caller = Caller(Mirror(store, SystemClock()))
    request = pb.DeleteRequest(key=key, range_end=end, prev_kv=True)
    async with background(caller.mirror.run()):
        if in_txn:
            done = await kv.txn(caller, pb.TxnRequest(success=[{"request_delete_range": request}]))
            response = done.responses[0].response_delete_range
        else:
            response = await kv.delete(caller, request)
    assert [each.key for each in response.prev_kvs] == [b"job/2"]
    assert await keys_in(store) == {LEVEL_KEY.encode()}


async def test_range_delete_is_refused_until_all_members_understand_it():
    store = await store_at(Level.V9)
    await put(store, "a/1")
    ranged = Txn(then=(Delete("a", end=b"c"),))
    with pytest.raises(Rejected, match="cannot delete a range"):
        await store.txn(ranged)
    with pytest.raises(Rejected, match="cannot delete a range"):
        check_request(Commit(ranged))
    caller = Caller(Mirror(store, SystemClock()))
    async with background(caller.mirror.run()):
        with pytest.raises(Rejected, match="needs feature level 10"):
            await kv.delete(caller, pb.DeleteRequest(key=b"a", range_end=b"c"))
        assert (await kv.delete(caller, pb.DeleteRequest(key=b"a/", range_end=b"a0"))).deleted == 1


def test_store_user_cannot_delete_a_range_that_begins_in_its_prefix():
    grants = KeyValue("cluster/grants/jobs", b'{"write": ["jobs/"]}', 1, 1, 1)
    user = UserAccess("jobs", b"secret", lambda _: RangeResult((grants,), 1))
    write = Write(1, 1, 1, Commit(Txn(then=(Delete("jobs/", end=b"z"),))))
    assert "may not write" in user.refusal(Request(1, write)).what


def test_trimmed_history_still_answers_for_the_revisions_it_keeps():
    rng, history, states = random.Random(1), History(bytes_max=5000), [{}]
    for revision in range(1, 300):
        item = Version(rng.choice([b"a", b"b", b"c"]), revision, 1, rng.randrange(2))
        history.add(item)
        states.append(states[-1] | {item.key: item})
        assert revision - history.trimmed <= 8
        for past in range(history.trimmed, revision + 1):
            expected = sorted(each for each in states[past].values() if each.version)
            assert list(history.read(EVERYTHING, past)) == expected


def test_transaction_reads_what_another_client_wrote_just_before_the_commit():
    class RacingStore(MemoryStore):
        async def txn(self, txn):
            await super().txn(Txn(then=(Put("lock/rival", b""),)))
            return await super().txn(txn)

    async def scenario():
        caller = Caller(Mirror(RacingStore(SystemClock()), SystemClock()))
        ops = [
            {"request_put": {"key": b"lock/own"}},
            {"request_range": {"key": b"lock/", "range_end": b"lock0", "sort_target": "CREATE"}},
        ]
        async with background(caller.mirror.run()):
            response = await kv.txn(caller, pb.TxnRequest(success=ops))
        return [each.key for each in response.responses[1].response_range.kvs]

    assert asyncio.run(scenario()) == [b"lock/rival", b"lock/own"]


async def test_new_mirror_recovers_keys_and_leases_without_the_stores_history(monkeypatch):
    monkeypatch.setattr("primacy.coordination.embedded.keyspace.HISTORY_MAX", 1)

    store = MemoryStore(SystemClock())
    old, new = (Caller(Mirror(store, SystemClock())) for _ in range(2))
    async with background(old.mirror.run()):
        await leases.grant(old, pb.GrantRequest(ID=77, TTL=600))
        done = await kv.put(old, pb.PutRequest(key=b"a", lease=77))
    async with background(new.mirror.run()):
        assert (await kv.read(new, pb.RangeRequest(key=b"a"))).kvs[0].lease == 77
        assert new.mirror.history.trimmed == done.header.revision


@pytest.mark.parametrize("seed", range(10))
def test_history_that_is_taken_from_a_peer_equals_the_peers(seed, monkeypatch):
    monkeypatch.setattr("primacy.gateway.etcd.history.PAGE_BYTES", 2000)
    rng, whole, new = random.Random(seed), History(), History(bytes_max=60_000)
    for revision in range(1, 200):
        for key in rng.sample([b"a", b"b", b"c", b"d"], rng.randint(0, 3)):
            is_deletion = rng.random() < 0.4 and any(whole.read(Span.of(key), revision))
            item = Version(key, revision) if is_deletion else Version(key, revision, 1, 1, b"v")
            whole.add(item)
            if revision > 100:
                new.add(item)
        if revision == 100:
            new.load(whole.read(EVERYTHING, revision), revision)
        if revision >= 100:
            new.prepend(whole.page(new.trimmed))
            assert new.size_bytes == whole.size_bytes
            kept = new.updates(EVERYTHING, new.trimmed + 1)
            assert kept == whole.updates(EVERYTHING, new.trimmed + 1)
            assert len(kept) <= 100
            assert revision != 120 or new.trimmed < 80
            for past in range(new.trimmed, revision + 1, 3):
                assert list(new.read(EVERYTHING, past)) == list(whole.read(EVERYTHING, past))


@pytest.fixture
def forgetful(monkeypatch):
    """A store that has no history for a new mirror, as after a snapshot."""
    monkeypatch.setattr("primacy.coordination.embedded.keyspace.HISTORY_MAX", 1)
    return MemoryStore(SystemClock())


async def requests_of(*requests):
    for request in requests:
        yield request


@asynccontextmanager
async def watching(mirror, **options):
    """Yield a function that waits for the next response after the watch's creation."""
    responses = asyncio.Queue()
    requests = requests_of(pb.WatchRequest(create_request=options))

    async def receive():
        return await asyncio.wait_for(responses.get(), 30)

    async with background(WatchStream(Caller(mirror), responses.put).run(requests)):
        assert (await receive()).created
        yield receive


async def test_watch_of_an_unchanged_key_needs_no_history(forgetful):
    await put(forgetful, "holder")
    start = await put(forgetful, "changed")
    await put(forgetful, "other")
    mirror = Mirror(forgetful, SystemClock())
    async with background(mirror.run()):
        for lost in ({"key": b"changed"}, {"key": b"gone"}, {"key": b"h", "range_end": b"i"}):
            async with watching(mirror, start_revision=start, **lost) as receive:
                assert (await receive()).compact_revision == start + 2
        async with watching(mirror, key=b"holder", start_revision=start) as receive:
            await forgetful.txn(Txn(then=(Delete("holder"),)))
            assert [each.type for each in (await receive()).events] == [pb.Event.DELETE]


async def test_watch_on_a_restarted_node_waits_for_the_history_of_a_peer(forgetful):
    old = Mirror(forgetful, SystemClock())
    may_answer = asyncio.Event()

    async def down(_until):
        return None

    async def slow(until):
        await may_answer.wait()
        return old.history.page(until)

    new = Mirror(forgetful, SystemClock(), lambda: [down, slow])
    async with background(old.run()):
        for value in (b"1", b"2", b"3"):
            await kv.put(Caller(old), pb.PutRequest(key=b"k", value=value))
        options = {"key": b"a", "range_end": b"z", "start_revision": 2, "prev_kv": True}
        async with background(new.run()), watching(new, **options) as receive:
            may_answer.set()
            changes = [(each.prev_kv.value, each.kv.value) for each in (await receive()).events]
            assert changes == [(b"1", b"2"), (b"2", b"3")]
        with pytest.raises(GRPCError, match="permission denied"):
            await peers.answer(Caller(old, "user"), pb.CompactRequest(revision=2))


async def test_quiet_watch_hears_of_a_revision_before_the_history_drops_its_last():
    mirror = Mirror(MemoryStore(SystemClock()), SystemClock())
    mirror.history = History(bytes_max=24_000)  # That is 40 changes.
    async with background(mirror.run()), watching(mirror, key=b"a/", range_end=b"a0") as receive:
        for _ in range(5):
            for _ in range(23):
                await kv.put(Caller(mirror), pb.PutRequest(key=b"other"))
            progress = await receive()
            assert not progress.events
            assert progress.header.revision > mirror.history.trimmed


async def test_deletion_that_is_larger_than_the_history_ends_no_watch():
    mirror = Mirror(MemoryStore(SystemClock()), SystemClock())
    mirror.history = History(bytes_max=24_000)
    caller = Caller(mirror)
    async with background(mirror.run()):
        for number in range(5):
            await kv.put(caller, pb.PutRequest(key=b"big/%d" % number, value=bytes(10_000)))
        async with watching(mirror, key=b"a/", range_end=b"a0") as receive:
            request = pb.DeleteRequest(key=b"big/", range_end=b"big0")
            assert (await kv.delete(caller, request)).deleted == 5
            await kv.put(caller, pb.PutRequest(key=b"a/1"))
            while not (response := await receive()).events:
                assert not response.canceled
            assert [each.kv.key for each in response.events] == [b"a/1"]


async def test_only_clients_that_require_a_leader_are_told_that_there_is_none():
    class CutOffStore(MemoryStore):
        is_cut_off = False

        async def range(self, key, **options):
            if self.is_cut_off:
                raise Unavailable("no leader", hint="Retry.")
            return await super().range(key, **options)

    store = await store_at(Level.V10, CutOffStore)
    mirror = Mirror(store, SystemClock())
    service = Service(mirror, cluster="c", node="a", members=list)
    methods = {each.rpc: each for each in service.methods}
    responses = asyncio.Queue()
    watch = ("Watch/Watch", pb.WatchRequest(create_request={"key": b"k"}))
    read = ("KV/Range", pb.RangeRequest(key=b"k", serializable=True))

    def call(rpc, request, **options):
        return service.call(methods[rpc], None, requests_of(request), responses.put, **options)

    async with asyncio.timeout(30), background(mirror.run()):
        stream = asyncio.create_task(call(*watch, requires_leader=True))
        assert (await responses.get()).created
        store.is_cut_off = True
        async with background(call(*watch)):
            assert (await responses.get()).created
            for refused in (stream, call(*read, requires_leader=True)):
                with pytest.raises(GRPCError, match="etcdserver: no leader"):
                    await refused
            await call(*read)
            assert (await responses.get()).count == 0
            store.is_cut_off = False
            await kv.txn(Caller(mirror), pb.TxnRequest(success=[{"request_put": {"key": b"k"}}]))
            assert (await responses.get()).events[0].kv.key == b"k"
            await call(*read, requires_leader=True)
