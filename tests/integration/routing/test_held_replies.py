"""Which connections a closed reply gate holds, and what becomes of their replies."""

import asyncio
from contextlib import asynccontextmanager, closing

import msgspec
import pytest
from tests.integration.routing.conftest import A, B
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.engines.postgresql.parameters import BARRIER_REQUEST
from primacy.replication.records import PRIMARY_KEY
from primacy.routing.listeners import PortKind
from primacy.routing.reply_gate.gate import ReplyGate
from primacy.routing.reply_gate.witness import Witness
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
