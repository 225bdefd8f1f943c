"""Many clients arrive at once, and the database answers them slowly."""

import asyncio

import pytest
from tests.integration.routing.conftest import A, B
from tests.polling import eventually

from primacy.routing import pacing, session
from primacy.routing.mysql import MySqlSession, continues_login
from primacy.routing.sqlprotocol import SqliteSession

pytestmark = pytest.mark.integration


async def test_a_silent_database_gets_only_a_few_of_the_waiting_clients(world, monkeypatch):
    monkeypatch.setattr(pacing, "UNANSWERED_MAX", 4)
    monkeypatch.setattr(session, "ANSWER_TIMEOUT_S", 60.0)

    async with world:
        database = world.databases[A]
        database.is_greeting.clear()
        await world.lead(A, 1)
        await world.start(A, B)
        clients = [await world.connect(node) for node in (A, B) * 20]
        await eventually(lambda: world.routers[A].status().held_connections == 24, "no queue")
        await eventually(lambda: database.accepted == 4, "the first ones are not passed on")
        database.is_greeting.set()
        assert {await each.line() for each in clients} == {b"i am a\n"}


async def test_forwarded_client_does_not_wait_for_all_of_the_routers_own(monkeypatch):
    monkeypatch.setattr(pacing, "UNANSWERED_MAX", 2)
    pacer, served = pacing.Pacer(), []

    async def client(is_forwarded):
        with await pacer.take_turn(is_forwarded=is_forwarded):
            served.append(is_forwarded)
            await asyncio.sleep(0)

    await asyncio.gather(*map(client, [False] * 20 + [True]))
    assert served.index(True) == 2


async def test_a_deadline_moves_only_while_the_server_answers_and_not_for_ever():
    pacer, now_s = pacing.Pacer(), asyncio.get_running_loop().time()
    assert pacer.extended(now_s - 5, 10) == now_s - 5
    pacer.note_answer()
    assert now_s + 10 <= pacer.extended(now_s - 5, 10) < now_s + 60
    assert pacer.extended(now_s - 500, 10) == now_s - 500 + pacing.EXTENSION_MAX_S


async def test_answers_postpone_a_timeout_that_is_already_running():
    pacer, loop = pacing.Pacer(), asyncio.get_running_loop()
    began_s = loop.time()
    loop.call_soon(pacer.note_answer)
    with pytest.raises(TimeoutError):
        async with pacer.timeout(began_s + 0.05, 0.3):
            await asyncio.Event().wait()
    assert loop.time() >= began_s + 0.3


@pytest.mark.parametrize(
    ("reply", "continues"),
    [
        (b"\x02\0\0\x02\x01\x04", True),  # The password is not cached.
        (b"\x2c\0\0\x02\xfemysql_native_password", True),
        (b"\x16\x03\x03\0\x7a\x02", True),
        (b"\x02\0\0\x02\x01\x03", False),
        (b"\x07\0\0\x02\0\0\0\x02\0\0\0", False),
        (b"\x48\0\0\x02\xff\x15\x04", False),
        (b"\x17\x03\x03\0\x1c\x01", False),
    ],
)
def test_the_end_of_a_mysql_login_is_recognized(reply, continues):
    assert continues_login(reply) is continues


@pytest.mark.parametrize("session_type", [MySqlSession, SqliteSession])
async def test_a_greeted_client_keeps_its_turn_until_it_has_logged_in(
    world, monkeypatch, session_type
):
    monkeypatch.setattr(pacing, "UNANSWERED_MAX", 1)
    monkeypatch.setattr(session, "ANSWER_TIMEOUT_S", 60.0)

    async with world:
        await world.lead(A, 1)
        await world.start(A, session_type=session_type)
        first, second, third = [await world.connect(A) for _ in range(3)]
        assert await first.line() == b"i am a\n"
        await asyncio.sleep(0.1)
        assert world.databases[A].accepted == 1
        await first.ask("login")
        assert await second.line() == b"i am a\n"
        second.writer.close()
        assert await third.line() == b"i am a\n"
