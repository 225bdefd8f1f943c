"""The driver's core against scripted servers: discovery and retries."""

from asyncio import CancelledError
from contextlib import nullcontext

import pytest
from tests.unit.driver.world import Gone, Server, Silent, World, done

from primacy import errors
from primacy.driver.exceptions import (
    DataError,
    IntegrityError,
    InterfaceError,
    OutcomeUnknown,
    ProgrammingError,
    StatementRefused,
    TransactionAborted,
    Unavailable,
)
from primacy.driver.results import Results
from primacy.driver.session import Session
from primacy.sqlwire.protocol import (
    Access,
    Branch,
    CloseCursor,
    Done,
    End,
    Failure,
    Fetch,
    FromClient,
    FromServer,
    Run,
    ServerRole,
)
from primacy.sqlwire.tokens import key_at

KEY = key_at(1_700_000_000_000, "order-1")
WRITE = "INSERT INTO t VALUES (1)"


def replica(name: str, leader: str = "") -> Server:
    return Server(name, role=ServerRole.REPLICA, leader=leader)


def not_primary(message: FromClient) -> list[FromServer]:
    assert isinstance(message, Run)
    return [Failure(message.number, Branch.NOT_PRIMARY, "demoted", "", leader="b:3307")]


def refused(message: FromClient) -> list[FromServer]:
    assert isinstance(message, Run)
    what = "UNIQUE constraint failed: t.a"
    return [Failure(message.number, Branch.REJECTED, what, "Change it.", 2067, "X")]


def first_row(message: FromClient) -> list[FromServer]:
    assert isinstance(message, Run)
    return [Done(message.number, ["a"], [(1,)], 5, -1, 0, "", is_in_transaction=False)]


def execute(world: World, session: Session, sql: str = WRITE, *, key: str = "") -> Results:
    results = Results()
    world.run(session.execute(results, sql, (), key=key))
    return results


# ---- discovery


def test_the_first_host_that_is_the_primary_is_taken() -> None:
    world = World(Server("a"), Server("b"))
    session = world.session()
    world.run(session.core.open())
    assert session.core.greeting is not None
    assert session.core.greeting.node == "a"


def test_redirect_to_primary_is_followed_beyond_host_list() -> None:
    world = World(replica("a", leader="c:3307"), Server("b", is_up=False))
    world.servers.update(World(Server("c")).servers)
    session = world.session()
    world.run(session.core.open())
    assert session.core.greeting is not None
    assert session.core.greeting.node == "c"
    assert world.now_s < 0.1


def test_silent_redirect_target_falls_back_to_known_host() -> None:
    a, b = replica("a", leader="b:3307"), Server("b", is_frozen=True)
    world = World(a, b)
    session = world.session(hosts="a")
    with pytest.raises(Unavailable, match="a is not the primary"):
        world.run(session.core.open())
    assert a.accepted_count > 3
    assert world.now_s <= 10


def test_hosts_are_tried_again_until_one_becomes_the_primary() -> None:
    a, b = replica("a"), Server("b", is_up=False)
    world = World(a, b)
    session = world.session(options="?connect_timeout_s=5")
    with pytest.raises(Unavailable, match=r"a:3307: a is not the primary; b:3307: refused"):
        world.run(session.core.open())
    assert 4 < world.now_s <= 5.1
    a.role = ServerRole.PRIMARY
    world.run(session.core.open())


def test_a_pause_that_outlasts_the_call_ends_it_as_unavailable() -> None:
    world = World(Server("a", is_up=False))
    world.oversleeps_s = 100.0
    with pytest.raises(Unavailable, match=r"no primary was found in time: .*refused"):
        execute(world, world.session())


def test_replica_target_falls_back_to_primary() -> None:
    world = World(Server("a"), replica("b"))
    session = world.session(options="?target=replica")
    world.run(session.core.open())
    assert session.core.greeting is not None
    assert session.core.greeting.node == "b"
    alone = World(Server("a"))
    session = alone.session(options="?target=replica")
    alone.run(session.core.open())
    assert session.core.greeting is not None
    assert session.core.greeting.node == "a"


# ---- retries


def test_a_write_whose_answer_is_lost_is_not_sent_again() -> None:
    a = Server("a", answers=[Gone])
    world = World(a)
    session = world.session()
    with pytest.raises(OutcomeUnknown, match="Read on this connection") as caught:
        execute(world, session)
    assert isinstance(caught.value, errors.OutcomeUnknown)
    assert len(a.runs) == 1


@pytest.mark.parametrize(
    ("sql", "key", "level"),
    [
        ("SELECT 1", "", None),
        ("WITH x AS (SELECT 1) SELECT * FROM x", "", None),
        (WRITE, KEY, None),
        (WRITE, "", ""),
    ],
    ids=["a read", "a read by WITH", "a write with a key", "a transaction's first request"],
)
def test_idempotent_requests_are_retried(sql: str, key: str, level: str | None) -> None:
    a = Server("a", answers=[Gone, Gone])
    world = World(a, replica("b"))
    session = world.session(isolation_level=level)
    world.run(session.execute(Results(), sql, (), key=key))
    assert [each.key for each in a.runs] == [key] * 3
    assert len({each.number for each in a.runs}) == 3


@pytest.mark.parametrize(
    ("sql", "is_repeated"),
    [
        ("PRAGMA foreign_key_list(t)", True),
        ("pragma user_version", True),
        ("PRAGMA foreign_keys = ON", True),
        ("PRAGMA main.USER_VERSION /* next */ = 2", False),
        ("PRAGMA application_id(7)", False),
    ],
)
def test_pragma_is_repeated_unless_it_stores_a_value(sql, is_repeated) -> None:
    a = Server("a", answers=[Gone])
    session = (world := World(a)).session()
    with nullcontext() if is_repeated else pytest.raises(OutcomeUnknown):
        execute(world, session, sql)
    assert len(a.runs) == (2 if is_repeated else 1)


@pytest.mark.parametrize("behind", [None, 0, 1])
def test_write_is_repeated_only_if_the_last_message_says_that_it_did_not_arrive(behind) -> None:
    def last_message(message: FromClient) -> list[FromServer]:
        last = None if behind is None else message.number - behind
        return [Failure(0, Branch.NOT_PRIMARY, "it was demoted", "", last_received=last)]

    a = Server("a", answers=[last_message])
    session = (world := World(a)).session()
    with nullcontext() if behind else pytest.raises(OutcomeUnknown, match="it was demoted"):
        execute(world, session)
    assert len(a.runs) == (2 if behind else 1)


def test_silence_until_the_deadline_ends_a_read_and_leaves_a_write_in_doubt() -> None:
    world = World(Server("a", answers=[Silent, Silent, Silent]))
    session = world.session(options="?timeout_s=3")
    with pytest.raises(Unavailable, match="no answer came in time"):
        execute(world, session, "SELECT 1")
    with pytest.raises(OutcomeUnknown, match="no answer came in time"):
        execute(world, session)
    with pytest.raises(OutcomeUnknown, match="the same key"):
        execute(world, session, key=KEY)


def test_sent_keyed_call_stays_in_doubt_after_later_errors() -> None:
    def busy(message: FromClient) -> list[FromServer]:
        assert isinstance(message, Run)
        return [Failure(message.number, Branch.UNAVAILABLE, "writes are disabled", "")]

    def vanished(message: FromClient) -> list[FromServer]:
        a.is_up = False
        raise Gone

    a = Server("a", answers=[Gone, busy, busy, Gone, busy, vanished])
    session = (world := World(a)).session()
    with pytest.raises(OutcomeUnknown, match=r"writes are disabled.*the same key"):
        execute(world, session, key=KEY)
    with pytest.raises(Unavailable, match="writes are disabled"):  # No attempt was in doubt.
        execute(world, session, key=KEY)
    with pytest.raises(Unavailable, match="writes are disabled"):
        execute(world, session, "SELECT 1")
    with pytest.raises(OutcomeUnknown, match=r"no primary was found in time.*the same key"):
        execute(world, session, key=KEY)


def test_dead_idle_connection_is_replaced_transparently() -> None:
    a = Server("a")
    world = World(a)
    session = world.session()
    execute(world, session)
    world.close_by_server()
    execute(world, session)
    assert (len(a.runs), a.accepted_count) == (2, 2)


def test_redirect_from_demoted_server_is_followed() -> None:
    a = Server("a", answers=[not_primary])
    b = Server("b")
    world = World(a, b)
    session = world.session()
    execute(world, session)
    assert (len(a.runs), len(b.runs)) == (1, 1)


def test_a_refusal_is_final_and_names_sqlites_code() -> None:
    a = Server("a", answers=[refused])
    world = World(a)
    session = world.session()
    with pytest.raises(IntegrityError, match="UNIQUE constraint failed") as caught:
        execute(world, session)
    assert caught.value.sqlite_errorcode == 2067
    assert isinstance(caught.value, errors.Rejected)
    execute(world, session)
    assert a.accepted_count == 1


# ---- transactions -----------------------------------------------------------------------------


def test_a_transaction_whose_connection_is_lost_was_rolled_back() -> None:
    a = Server("a")
    world = World(a)
    session = world.session(isolation_level="")
    execute(world, session)
    assert session.core.is_in_transaction
    a.answers = [Gone]
    with pytest.raises(Unavailable, match="from its beginning"):
        execute(world, session)
    assert not session.core.is_in_transaction
    with pytest.raises(TransactionAborted):
        execute(world, session)
    world.run(session.rollback())
    execute(world, session)
    assert a.runs[-1].begin is Access.WRITE


def test_a_commit_whose_answer_is_lost_is_in_doubt() -> None:
    a = Server("a")
    world = World(a)
    session = world.session(isolation_level="")
    execute(world, session)
    a.answers = [Gone]
    with pytest.raises(OutcomeUnknown, match="COMMIT"):
        world.run(session.commit())


def test_a_commit_on_a_connection_that_had_died_was_never_sent() -> None:
    world = World(Server("a"))
    session = world.session(isolation_level="")
    execute(world, session)
    world.close_by_server()
    with pytest.raises(Unavailable, match="rolled back"):
        world.run(session.commit())


def test_a_rollback_needs_no_answer() -> None:
    a = Server("a")
    world = World(a)
    session = world.session(isolation_level="")
    execute(world, session)
    a.answers = [Gone]
    world.run(session.rollback())
    assert not session.core.is_in_transaction


def test_begin_and_commit_as_statements_are_obeyed() -> None:
    a = Server("a")
    world = World(a)
    session = world.session()
    execute(world, session, "BEGIN IMMEDIATE")
    execute(world, session)
    execute(world, session, "COMMIT;")
    assert [each.begin for each in a.runs] == [Access.WRITE, Access.NONE]
    assert isinstance(a.heard[-1], End)
    with pytest.raises(ProgrammingError, match="no transaction is active"):
        execute(world, session, "ROLLBACK")


def test_only_changes_of_rows_begin_a_transaction_by_themselves() -> None:
    a = Server("a")
    world = World(a)
    session = world.session(isolation_level="")
    for sql in ("SELECT 1", "CREATE TABLE t (a)", "PRAGMA user_version", WRITE):
        execute(world, session, sql)
    assert [each.begin for each in a.runs] == [Access.NONE] * 3 + [Access.WRITE]


def test_idempotency_key_is_rejected_inside_transaction() -> None:
    world = World(Server("a"))
    session = world.session()
    with pytest.raises(ProgrammingError, match="not an idempotency key"):
        execute(world, session, key="order-1")
    execute(world, session, "BEGIN")
    with pytest.raises(ProgrammingError, match="cannot be used with"):
        execute(world, session, key=KEY)


# ---- other behaviour


def test_rows_come_in_pages_and_a_lost_connection_ends_them() -> None:
    def second(message: FromClient) -> list[FromServer]:
        assert isinstance(message, Fetch)
        assert message.cursor == 5
        return [Done(message.number, None, [(2,)], 5, -1, 0, "", is_in_transaction=False)]

    a = Server("a", answers=[first_row, second, Gone])
    world = World(a)
    session = world.session()
    results = execute(world, session, "SELECT a FROM t")
    assert world.run(session.row(results)) == (1,)
    assert world.run(session.row(results)) == (2,)
    with pytest.raises(Unavailable, match="Run the query again"):
        world.run(session.row(results))


def test_interrupted_fetch_does_not_appear_complete() -> None:
    world = World(Server("a", answers=[first_row, CancelledError, first_row, CancelledError]))
    session = world.session()
    results = execute(world, session, "SELECT a FROM t")
    assert world.run(session.row(results)) == (1,)
    with pytest.raises(CancelledError):
        world.run(session.row(results))
    for _ in range(2):
        with pytest.raises(Unavailable, match="was interrupted"):
            world.run(session.row(results))
    results = execute(world, session, "SELECT a FROM t")
    with pytest.raises(CancelledError):
        execute(world, session, "SELECT 1")
    assert world.run(session.row(results)) == (1,)
    with pytest.raises(Unavailable, match="was interrupted"):
        world.run(session.row(results))


def test_dropped_cursor_releases_its_reader() -> None:
    a = Server("a", answers=[first_row])
    world = World(a)
    session = world.session()
    results = execute(world, session, "SELECT a FROM t")
    assert world.run(session.row(results)) == (1,)
    del results
    assert a.heard[-1] == CloseCursor(5)


def test_reads_carry_the_token_of_the_last_write() -> None:
    def committed(message: FromClient) -> list[FromServer]:
        assert isinstance(message, Run)
        return [done(message, token="a@3:17")]

    a = Server("a", answers=[committed])
    world = World(a)
    session = world.session()
    execute(world, session)
    execute(world, session, "SELECT 1")
    assert [each.after for each in a.runs] == ["", "a@3:17"]
    session.core.see("b@4:2")
    execute(world, session, "SELECT 1")
    assert a.runs[-1].after == "b@4:2"
    with pytest.raises(ProgrammingError, match="not a token"):
        session.core.see("b@4")


def test_response_to_another_request_is_not_accepted() -> None:
    def stale(message: FromClient) -> list[FromServer]:
        assert isinstance(message, Run)
        return [Done(message.number - 1, None, [], 0, 1, 1, "", is_in_transaction=False)]

    world = World(Server("a", answers=[stale]))
    with pytest.raises(OutcomeUnknown, match="sent an unexpected"):
        execute(world, world.session())


def test_an_error_without_a_known_code_is_refused_as_written() -> None:
    def syntax(message: FromClient) -> list[FromServer]:
        assert isinstance(message, Run)
        return [Failure(message.number, Branch.REJECTED, 'near "x": syntax error', "", 1, "E")]

    world = World(Server("a", answers=[syntax]))
    with pytest.raises(StatementRefused, match="syntax error"):
        execute(world, world.session())


def test_oversized_request_is_rejected_before_sending() -> None:
    a = Server("a")
    world = World(a)
    session = world.session()
    with pytest.raises(DataError, match="exceeds the limit"):
        world.run(session.execute(Results(), "INSERT INTO t VALUES (?)", [b"x" * (17 << 20)]))
    rows = [()] * 100_001
    with pytest.raises(DataError, match="100001 rows of parameters"):
        world.run(session.execute_many(Results(), WRITE, rows))
    execute(world, session)
    assert (len(a.runs), a.accepted_count) == (1, 1)


def test_closed_connection_raises() -> None:
    world = World(Server("a"))
    session = world.session()
    world.run(session.core.close())
    with pytest.raises(InterfaceError, match="closed"):
        execute(world, session)
