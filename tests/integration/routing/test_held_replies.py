"""Which connections a closed reply gate holds, and what becomes of their replies."""

import asyncio
import subprocess
from contextlib import asynccontextmanager, closing, suppress

import msgspec
import pytest
from tests.integration.routing.conftest import A, B
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.engines.postgresql.parameters import BARRIER_REQUEST
from primacy.replication.records import PRIMARY_KEY
from primacy.routing.listeners import PortKind
from primacy.routing.reply_gate.gate import ReplyGate
from primacy.routing.reply_gate.witness import RESERVED_BYTES, Witness
from primacy.runtime.features import LEVEL_KEY, NEWEST_LEVEL

pytestmark = pytest.mark.integration


@asynccontextmanager
async def holding(world, log, request):
    """Yield a client whose reply is held, and the event that lets barriers complete."""
    has_replica = asyncio.Event()
    has_replica.set()
    log.touch()

    async def barrier():
        await has_replica.wait()
        return False

    with closing(Witness(log)) as witness:
        gate = ReplyGate(witness, barrier, SystemClock())
        async with world:
            await world.put(LEVEL_KEY, msgspec.msgpack.encode(NEWEST_LEVEL))
            await world.lead(A, 1)
            await world.start(A, gate=gate)
            await world.start(B)
            client = await world.connect(B)
            await client.line()
            has_replica.clear()
            log.write_bytes(b"\n" + BARRIER_REQUEST)
            client.writer.write(request)
            await eventually(lambda: gate.held_count == 1)
            yield client, has_replica


async def test_read_only_ports_still_reach_the_primary(world, tmp_path):
    async with holding(world, tmp_path / "log", b"held\n"):
        for node in (A, B):
            reader = await world.connect(node, PortKind.RO)
            assert await reader.line() == b"i am a\n"


async def test_a_large_reply_and_the_end_of_the_connection_follow_in_order(world, tmp_path):
    async with holding(world, tmp_path / "log", b"a\nblast 5000000\nquit\n") as (client, replica):
        await asyncio.sleep(0.05)
        assert world.routers[A].status().held_replies == 1, "only one chunk is kept"
        replica.set()
        assert await client.rest() == b"echo a\n" + b"x" * 5_000_000 + b"bye\n"


@pytest.mark.parametrize("ended_by", ["page", "store"])
async def test_the_end_of_the_epoch_resets_a_client_that_waits(world, tmp_path, ended_by):
    async with holding(world, tmp_path / "log", b"held\n") as (client, has_replica):
        if ended_by == "page":
            world.pages[A].open_epoch = None
            has_replica.set()
        else:
            await world.delete(PRIMARY_KEY)
        with pytest.raises(ConnectionResetError):
            await client.line()


@pytest.fixture
def small_disk(tmp_path):
    mount = ["mount", "-t", "tmpfs", "-o", f"size={2 * RESERVED_BYTES}", "tmpfs", tmp_path]
    if subprocess.run(mount, check=False).returncode != 0:
        pytest.skip("unavailable: mounting a file system")
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


@pytest.mark.servers
def test_a_full_disk_makes_every_look_a_doubt_before_any_text_is_lost(small_disk):
    path, filler = small_disk / "log", small_disk / "filler"
    with path.open("ab", buffering=0) as log, closing(Witness(path)) as witness:

        def has_new_doubt():
            before = witness.doubts
            if not witness.look():
                witness.catch_up()
            return witness.doubts > before

        witness.catch_up()
        with suppress(OSError):
            filler.write_bytes(bytes(2 * RESERVED_BYTES))
        doubts = []
        for _ in range(4):
            assert log.write(bytes(RESERVED_BYTES // 5)) == RESERVED_BYTES // 5
            doubts.append(has_new_doubt())
        assert [*doubts, has_new_doubt()] == [False, False, True, True, True]
        filler.unlink()
        assert [has_new_doubt(), has_new_doubt()] == [True, False]
