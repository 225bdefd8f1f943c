"""A case of a late acknowledgement, which runs on MariaDB and on MySQL, and its steps."""

import asyncio
from dataclasses import replace

from tests.integration.mariadb.conftest import A, B, Node, Trio

from primacy.engines.mariadb.late_acknowledgement import acknowledge_received
from primacy.engines.mariadb.observe import Status
from primacy.model import Epoch


def insert(number: int) -> str:
    return f"INSERT INTO shop.t VALUES ({number}, {number})"


async def late_acknowledgement_covers_what_was_received(trio: Trio) -> None:
    async with trio, asyncio.TaskGroup() as tasks:
        await trio.up()
        for node in trio.nodes.keys() - {A}:
            await trio[node].engine.follow(A, Epoch(1), acknowledge=False)
        early = await status_of(trio[B])
        for number in range(3):
            writing = tasks.create_task(trio[A].app(insert(number)))
            await trio[A].until(lambda seen: seen.sending.waiting_commits == 1)
            await trio.caught_up(A, B)
            of_another_epoch = replace(await status_of(trio[B]), epochs=())
            for status in (early, of_another_epoch):
                await acknowledge(trio[A], status)
            assert not (await asyncio.wait([writing], timeout=0.3))[0]
            await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
            await writing
            await trio[A].app(insert(100 + number))
            await trio[A].until(lambda seen: seen.sending.acknowledging_count == 1)
            await trio[B].engine.follow(A, Epoch(1), acknowledge=False)


async def status_of(node: Node) -> Status:
    return await node.engine._server.status()  # noqa: SLF001 - the engine does not report offsets.


async def acknowledge(primary: Node, status: Status) -> None:
    dialect, session = primary.settings.dialect, primary.session()
    try:
        await session.run(
            lambda c: acknowledge_received(c, status, dialect, server_id=0), within_s=60
        )
    finally:
        session.reset()
