"""What a shard's router refuses, because its server cannot."""

import asyncio

import pytest

from primacy.routing.moving.mysql import shard_names, sql_text
from primacy.routing.moving.mysql.code import reader_for
from primacy.routing.moving.mysql.questions import GuardedNames
from primacy.routing.moving.mysql.unreplicated import ReplicationGuard
from primacy.routing.moving.postgresql import shard_copy
from primacy.routing.moving.postgresql.tracker import Tracker
from primacy.routing.pgwire import messages

GUARDED = GuardedNames({b"app": {b"orders": (False, "part"), b"plans": (True, "copy")}})


def request(text):
    return sql_text.read(text.encode(), reader_for("mariadb", 101100))


@pytest.mark.parametrize(
    ("database", "text", "error"),
    [
        (b"app", "SELECT /*!40001 SQL_NO_CACHE */ * FROM `Orders`", "part"),
        (b"app", "SET @n = (SELECT count(*) FROM orders)", "part"),
        (b"app", "HANDLER orders OPEN", "part"),
        (b"app", "CHECKSUM TABLE orders", "part"),
        (b"app", "EXECUTE IMMEDIATE @text", "part"),
        (b"app", "EXECUTE IMMEDIATE 'SELECT * FROM orders'", "part"),
        (b"app", "TRUNCATE plans", "copy"),
        (b"other", "SELECT * FROM app.orders", "part"),
        (b"other", "USE app; SELECT * FROM orders", "part"),
        (b"other", "SELECT * FROM orders", ""),
        (b"app", "SELECT 'orders' FROM plans", ""),
        (b"app", "SHOW CREATE TABLE orders", ""),
        (b"app", "ALTER TABLE orders ADD note text", ""),
    ],
)
def test_mysql_request_with_a_guarded_name_is_refused(database, text, error):
    assert shard_names.refusal(request(text), database, GUARDED).partition(".")[0] == error


def test_mysql_session_passes_from_setting_the_variable_until_it_is_reset():
    guard, query = ReplicationGuard(lambda _: True), request("SELECT * FROM orders")
    assert not guard.lets_pass(query)
    assert guard.lets_pass(request("SET @primacy_one_shard = 1"))
    assert guard.lets_pass(query)
    guard.on_reset()
    assert not guard.lets_pass(query)


async def test_guarded_names_expire_and_survive_a_question_without_an_answer():
    listing, answers = shard_names.Listing(), [GUARDED, None]

    def ask():
        return asyncio.sleep(0, answers.pop(0))

    for now_s in (10.0, 11.0):
        assert not listing.is_fresh(now_s, ask)
        await listing.renewed()
        assert listing.is_fresh(now_s + 0.4, ask)
        assert listing.names == GUARDED


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (b"COPY Public . orders (id, total) TO stdout;", ((b'"public"."orders"',), True)),
        (b'/* nightly */ copy"a b"."c""d"("e)")to stdout', ((b'"a b"."c""d"',), True)),
        (b"COPY BINARY orders TO '/tmp/orders'", ((b'"orders"',), True)),
        (b"COPY a TO stdout; SELECT ';'; COPY b TO stdout", ((b'"a"', b'"b"'), False)),
        (b"COPY orders FROM stdin", None),
        (b"COPY (SELECT * FROM orders) TO stdout", None),
        (b"SELECT '; COPY orders TO stdout'", None),
    ],
)
def test_tables_of_postgresql_copy_are_found(text, found):
    assert shard_copy.find(text, is_first=True, has_escapes=False) == found


def test_postgresql_copy_in_a_batch_is_held_and_then_replaced():
    tracker, first = Tracker(), messages.parse(b"", b"SELECT 1")
    rest = messages.parse(b"s", b"COPY t TO stdout") + messages.SYNC
    assert tracker.from_client(first + rest) == first
    assert (tracker.copy, tracker.held_bytes) == (((b'"t"',), False), len(rest))
    tracker.copy_refusals[tracker.copy] = refusal = b"DO 'a text that is longer'"
    assert tracker.from_client(rest) == messages.parse(b"s", refusal) + messages.SYNC
    assert tracker.request == 1
