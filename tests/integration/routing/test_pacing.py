"""Many clients arrive at once, and the database answers them slowly."""

import asyncio

import pytest
from tests.integration.routing.conftest import A, B

from primacy.routing import pacing, session

pytestmark = pytest.mark.integration


def test_a_silent_database_gets_only_a_few_of_the_waiting_clients(world, told, monkeypatch):
    monkeypatch.setattr(pacing, "UNANSWERED_MAX", 4)
    monkeypatch.setattr(session, "ANSWER_TIMEOUT_S", 60.0)

    async def scenario():
        async with world:
            database = world.databases[A]
            database.is_greeting.clear()
            await world.lead(A, 1)
            await world.start(A, B)
            clients = [await world.connect(node) for node in (A, B) * 20]
            await world.until(lambda: world.routers[A].status().held_connections == 24, "no queue")
            await world.until(lambda: database.accepted == 4, "the first ones are not passed on")
            database.is_greeting.set()
            assert {await each.line() for each in clients} == {b"i am a\n"}

    told(scenario())


def test_a_deadline_moves_only_while_the_server_answers_and_not_for_ever():
    async def scenario():
        pacer, now_s = pacing.Pacer(), asyncio.get_running_loop().time()
        assert pacer.extended(now_s - 5, 10) == now_s - 5
        pacer.note_answer()
        assert now_s + 10 <= pacer.extended(now_s - 5, 10) < now_s + 60
        assert pacer.extended(now_s - 500, 10) == now_s - 500 + pacing.EXTENSION_MAX_S

    asyncio.run(scenario())
