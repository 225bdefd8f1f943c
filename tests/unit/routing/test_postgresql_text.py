"""What the router concludes from the text of PostgreSQL's statements and stored code."""

import gc
import random
import time

import pytest

from primacy.routing.moving.postgresql import sql_text, tracker
from primacy.routing.moving.postgresql.activity import Activity
from primacy.routing.moving.postgresql.catalog import Snapshot
from primacy.routing.moving.postgresql.code_graph import CodeGraph, build_graph
from primacy.routing.moving.postgresql.sql_code import read_body
from primacy.routing.moving.postgresql.traits import Findings, Kind
from primacy.routing.moving.reasons import Unmovable
from primacy.routing.pgwire.messages import READY, SYNC, execute, message, parse

ENDING = (Kind.COMPUTES_SETTING, Kind.OTHER_STATE)


def read(text):
    return sql_text.STANDARD.read(text.encode())


def snapshot(graph=None):
    names = dict.fromkeys(("weak_roles", "settings", "configured"), frozenset())
    return Snapshot(graph=graph or CodeGraph(), position=0, unlogged={}, **names)


def accounted(*chunks):
    session = tracker.Tracker()
    assert b"".join(map(session.from_client, chunks)) == b"".join(chunks)
    session.requests.activity.account(snapshot())
    return session.requests.activity


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("set App.Tenant to 1", {"app.tenant"}),
        ('SET/**/SESSION--\n"a" . "b"=1', {"a.b"}),
        ('SET "a.b" = 1; SET LOCAL local.c = 2', {"a.b", "local.c"}),
        ("SET session.id = 1", {"session.id"}),
        ("SELECT pg_catalog.set_config ( 'a.b'::text, x, false)", {"a.b"}),
        ("SELECT \"set_config\"(E'a\\x2eb', x, false)", {"a.b"}),
        ("SELECT set_config(name, lower(v) || ',', true)", set()),
        (
            "DO $$ BEGIN EXECUTE format('SET a.b = %L', 1); EXECUTE 'DROP TABLE ' || t; END $$",
            {"a.b"},
        ),
        (
            "EXECUTE p(1); UPDATE t SET a.b = 1; INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING",
            set(),
        ),
        ("SELECT set_config('a.b'\n'c', '1', false)", {"a.bc"}),
        ('SET U&"a.\\0062" = 1', {"a.b"}),
        ("SET /* /* */ */ a.b = 1", {"a.b"}),
        ("SELECT 1 --\r; SET a.é = 1", {"a.é"}),
        ("DO 'BEGIN EXECUTE ''SE'' || ''T a.b = 1''; END'", {"a.b"}),
        ("DO $$ BEGIN EXECUTE format('DROP TABLE %I;', t); END $$", set()),
        ("DO $$ BEGIN IF x THEN SET a.b = 1; END IF; END $$", {"a.b"}),
        ("SELECT query_to_xml('SELECT set_config(''a.b'', '''', false)', true, true, '')", {"a.b"}),
        ("SELECT set_config('a.' || b, '1', false)", None),
        ("SELECT set_config(n, v, false), f(1, true)", None),
        ("SELECT set_config(n, ', true)', false)", None),
        ("SELECT set_config(n, -- , true)\n v, false)", None),
        ("SELECT ts_stat(command) FROM commands", None),
        ("DO $$ BEGIN EXECUTE format('RESET ROLE; SET a.%I = 1', b); END $$", None),
        ("DO $$ BEGIN EXECUTE 'SELECT 1; ' || rest; END $$", None),
        ("DO $$ BEGIN EXECUTE command; END $$", None),
        ("DO $$ BEGIN FOR r IN EXECUTE command LOOP END LOOP; END $$", None),
        ("DO $$ BEGIN EXECUTE format('SELECT set_config(%L, ''1'', false)', b); END $$", None),
        ("DO $$ plpy.execute(command) $$ LANGUAGE plpython3u", None),
        ("DO LANGUAGE plpython3u $$ plpy.execute('SET a.b = 1') $$", {"a.b"}),
    ],
)
def test_names_of_settings_are_found_or_reported_as_unknown(text, expected):
    found = read(text).traits
    assert any(each.kind is Kind.COMPUTES_SETTING for each in found) is (expected is None)
    names = {name.decode() for kind, name, _ in found if kind in (Kind.SETS, Kind.DEFINES)}
    assert expected is None or names == expected


@pytest.mark.parametrize(
    ("text", "is_movable"),
    [
        ("UPDATE g SET seed = 2, setseed = load", True),
        ("SELECT 'use setseed(0.5); load ''x''', 'set_config(x, y, false)', 'I do $$'", True),
        ("SELECT E'\\' setseed(0.5)' /* /* */ setseed(1) */ -- setseed(1)", True),
        ("CREATE VIEW v AS SELECT setseed(1); DROP FUNCTION setseed(float8)", True),
        ("DO $$ BEGIN RAISE 'execute x'; END -- execute it\n $$", True),
        ("SET SESSION seed TO 0.5", False),
        ("SELECT 'it''s', setseed(0.5), 'a b'", False),
        ("SELECT $$'$$, setseed(0.5), ' '", False),
        ("SELECT /* ' */ setseed /**/ (0.5), ' '", False),
        ("SELECT E'\\' ', setseed(0.5), ' '", False),
        ("SELECT (0.5).setseed", False),
        ("CREATE TABLE t AS SELECT setseed(0.5)::text", False),
        ("DO 'BEGIN PERFORM setseed(0.5); END'", False),
        ("DO $$ BEGIN LOAD 'x'; END $$", False),
        ("DO $$ GD['a'] = 1 $$ LANGUAGE plpython3u", False),
    ],
)
def test_strings_are_data_unless_they_are_code(text, is_movable):
    assert all(each.kind not in ENDING for each in read(text).traits) is is_movable


def test_remembering_statements_never_changes_a_result():
    rng = random.Random(1)
    forms = (
        "SELECT f{0}({1}), \"c{1}\" FROM t{0} WHERE a = '{1}'",
        "SELECT set_config('a.b{0}', '{1}', false), nextval('s{1}')",
        "SELECT set_config(${0}, ${1}, false)",
        "SET synchronous_commit = {0}; SET a.b = {1}",
        "SET TimeZone = '{0}'; EXECUTE p{1}",
        "UPDATE t SET a = {0} WHERE b = {1}",
    )
    for _ in range(500):
        text = rng.choice(forms).format(rng.randrange(3), rng.randrange(12)).encode()
        known, new = sql_text.STANDARD.read(text), sql_text.Statements(has_escapes=False).read(text)
        assert repr((sorted(known.nodes), known.steps, known.bound)) == repr(
            (sorted(new.nodes), new.steps, new.bound)
        )
        assert known.traits == new.traits


@pytest.mark.parametrize(
    "unit",
    [
        *("set /*", "set --", "set_config(", "set_config(a,'", "do $$ execute (", "; /*", "a", '"'),
        *("$a$ $b$", "explain as ", "prepare p (", "update ", " ", "(", "begin execute ", "), ("),
    ],
)
def test_reading_hostile_text_takes_linear_time(unit, request):
    gc.disable()  # A full collection takes as long as the test process has objects.
    request.addfinalizer(gc.enable)

    def cost_s(count):
        began_s = time.process_time()
        sql_text.STANDARD.read(unit.encode() * count)
        read_body(unit.encode() * count, b"plpgsql", Findings())
        return time.process_time() - began_s

    # Linear growth gives 40 and quadratic 1600, and a shared processor's speed varies twofold.
    assert cost_s(40_000) < 160 * cost_s(1000) + 0.05


def test_only_the_prepare_command_of_a_query_string_is_repeated():
    source = (
        "SELECT $a$;PREPARE p AS x$a$, E'\\';'; /* /* ; */ ; */ PREPARE P AS SELECT ';'; DELETE"
    )
    assert [(each.name, each.text) for each in read(source).steps] == [
        (b"p", b"PREPARE P AS SELECT ';'")
    ]


@pytest.mark.parametrize("filler", [b" ", b"x,", b"'a''; b',"])
def test_a_long_statement_is_read_in_bounded_memory(monkeypatch, filler):
    monkeypatch.setattr(tracker, "KEPT_BYTES_MAX", 20_000)
    quoted = b"'" + b"; SET not.this = 1; '' " * 5000 + b"'"
    for shift in range(0, 40, 7):
        parts = (
            b"SELECT ",
            filler * (19_980 // len(filler)),
            b" " * shift,
            b"1; SET a.b = 1; SELECT ",
        )
        data = message(b"Q", *parts, quoted, b"; SET c.d = 1\0")
        chunks = [data[start : start + 1000] for start in range(0, len(data), 1000)]
        assert accounted(*chunks).settings == {b"a.b", b"c.d"}


def test_a_name_is_taken_from_the_parameters_that_are_bound():
    request = parse(b"s", b"SELECT set_config($2, $1, false)") + execute(b"s", b"v", b"A.b") + SYNC
    assert accounted(request).settings == {b"a.b"}
    assert not accounted(parse(b"s", b"SELECT setseed(1), pg_advisory_lock(1)") + SYNC).is_changed


@pytest.mark.parametrize(
    ("tag", "reason"), [(b"LOAD", "LOAD"), (b"REWIND 3", "REWIND, which the router")]
)
def test_a_kind_of_statement_that_the_table_lacks_ends_the_session(tag, reason):
    session = tracker.Tracker()
    session.from_client(message(b"Q", b"anything\0"))
    session.from_server(message(b"C", tag, b"\0") + READY)
    session.requests.activity.account(snapshot())
    with pytest.raises(Unmovable, match=reason):
        session.requests.activity.check(knows_all_settings=True)


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("SELECT risky, middle FROM orders", None),
        ("INSERT INTO notes SELECT * FROM orders FOR UPDATE", None),
        ("SELECT s.Middle (1)", "risky"),
        ('WITH d AS (DELETE FROM ONLY public."orders") SELECT 1', "risky"),
        ("COPY orders (a, b) FROM STDIN; UPDATE orders SET a = 1", None),
        ("TRUNCATE notes, orders", "risky"),
        ("INSERT INTO orders VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 2", None),
        ("DO $$ BEGIN EXECUTE format('DELETE FROM %I', t); END $$", "risky"),
        ("DO $$ BEGIN x := CASE WHEN a THEN comment ELSE middle() END; END $$", "risky"),
        ("DO $$ DECLARE comment text; BEGIN reset := true; END $$", None),
    ],
)
def test_stored_code_counts_if_a_statement_can_reach_it(text, origin):
    bodies = {b"risky": b"BEGIN EXECUTE x; END", b"middle": b"BEGIN RETURN risky(); END"}
    objects = [(node, b"", Findings({b"cmiddle"})) for node in (b"dorders", b"torders")]
    for name, body in bodies.items():
        read_body(body, b"plpgsql", findings := Findings())
        objects.append((b"c" + name, name, findings))
    activity = Activity()
    activity.used.add(read(text))
    activity.account(snapshot(build_graph(objects)))
    assert activity.is_changed is bool(origin)
    if origin:
        with pytest.raises(Unmovable, match=f"{origin} may have set"):
            activity.check(knows_all_settings=False)
