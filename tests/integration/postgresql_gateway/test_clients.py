"""Clients of the gateway get what one plain database would give them."""

import asyncio
import io
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import asyncpg
import psycopg
import pytest
from psycopg import errors
from tests import servers
from tests.freezing import freeze
from tests.integration.postgresql_gateway import support
from tests.integration.postgresql_gateway.support import Wire, connect, query, run, serving, value
from tests.polling import until

import primacy
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.messages import SYNC, message, parse
from primacy.routing.pgwire.queries import DESCRIBE_PORTAL, Bind
from primacy.runtime import hangs
from primacy.runtime.freezes import FREEZE_S

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SCHEMA = """
CREATE TYPE mood AS ENUM ('low', 'high');
CREATE TYPE pair AS (m mood, n int);
CREATE TABLE kinds (id serial PRIMARY KEY, name text, at timestamptz);
CREATE TABLE items (id bigserial PRIMARY KEY, n int CHECK (n >= 0), note text, m mood, p pair[],
  price numeric, x float8, day date, at timestamptz, u uuid, j jsonb, b bytea, span interval);
"""
ROWS = """
TRUNCATE items, kinds;
INSERT INTO items SELECT g, g % 7, 'note ' || g || E'\\t"\\\\,\\n', 'low', ARRAY[('high', g)::pair],
  g / 3.0, g / 7.0, date '2020-01-01' + g,
  timestamptz '2020-01-01 00:00Z' - g * interval '101 years',
  md5(g::text)::uuid, jsonb_build_object('g', g), int4send(g), g * interval '1 month 1 s'
FROM generate_series(1, 30) g;
UPDATE items SET day = 'infinity', x = 'NaN', note = NULL WHERE id = 30;
"""


@pytest.fixture(scope="module")
def started():
    with support.site() as site:
        with connect(site.group.members["s2"].url) as second:  # So that its OIDs differ.
            # Each label takes an OID. A few could be matched by the first shard's own work.
            labels = ", ".join(f"'{number}'" for number in range(500))
            second.execute(f"CREATE TYPE spacer AS ENUM ({labels}); DROP TYPE spacer")
        site.shard("table items --key id --by hash")
        site.shard("table kinds --reference")
        site.on_both(SCHEMA)
        yield site


@pytest.fixture
def site(started):
    started.on_both(ROWS)
    return started


@pytest.fixture
def db(site):
    with connect(site.url) as connection:
        yield connection


def key_on(site, shard):
    with connect(site.group.members[shard].url) as connection:
        connection.execute("SET primacy.one_shard = on")
        return value(connection, "SELECT min(id) FROM items")


def bind(*values, portal=b"", statement=b"", formats=()):
    return bytes(Bind(portal, statement, (), values, formats))


def execute(portal=b"", limit=0):
    return message(b"E", portal, b"\0", limit.to_bytes(4))


def extended(sql, *values, formats=()):
    return parse(b"", sql.encode()) + bind(*values, formats=formats) + execute()


ALL = "SELECT id, n, note, price, x, day, at, u, j, b, span FROM items"
COUNT = query("SELECT count(*), sum(n) FROM items")
REPEATED = "SELECT 6 / n, repeat('x', 100000 * (n / 6)) FROM items WHERE id = "
"""It fails for every seventh key, and has a long result for the key before."""
CONVERSATIONS = {
    "text": [query(f"{ALL} ORDER BY {each}, id") for each in ("at", "day DESC", "x", "u", "b")],
    "binary": [extended(f"{ALL} WHERE id > $1 ORDER BY id", b"3", formats=(1,)) + SYNC],
    "aggregates": [
        query("SELECT n, avg(price), min(at), max(day) FROM items GROUP BY 1 ORDER BY 1")
    ],
    "nothing": [query(""), query("; -- x"), extended("") + SYNC, query("SELECT FROM items")],
    "mistakes": [
        *map(
            query,
            ("SELEC", "SELECT nope FROM items", "SELECT (", "INSERT INTO items (x) VALUES (1, 2)"),
        ),
        extended("SELECT 1; SELECT 2") + SYNC,
        extended("SELECT $1::int") + SYNC,
        extended("SELECT n FROM items WHERE id = $1", b"x") + extended("SELECT 1") + SYNC,
        bind(statement=b"missing") + SYNC,
        execute(b"missing") + SYNC,
        message(b"Q", b"SELECT '\xff'\0"),
    ],
    "placeholders": [
        extended(
            "SELECT id, $2::text FROM items"
            " WHERE note LIKE '%s%' OR j ? 'g' AND id = ANY($1) ORDER BY 1",
            b"{1,2,3,4}",
            b"%s",
        )
        + SYNC,
        extended("SELECT id FROM items ORDER BY id LIMIT $1 OFFSET $2", b"2", b"3") + SYNC,
    ],
    "repetitions": [
        extended("SELECT n FROM items WHERE id = $1", b"%d" % key) + SYNC for key in range(12)
    ],
    "repeated reads": [
        *(query(f"{REPEATED}{key};") for key in range(40) if key % 7),
        *(extended(f"{REPEATED}$1", b"%d" % key, formats=(key % 2,)) + SYNC for key in range(40)),
        bind(b"1") + execute() + SYNC,
        query(f"{REPEATED}1"),
        bind(b"1") + execute() + SYNC,
        parse(b"s", f"{REPEATED}$1".encode()) + SYNC,
        *(bind(b"%d" % k, statement=b"s") + DESCRIBE_PORTAL + execute() + SYNC for k in range(40)),
        *(bind(*each, statement=b"s") + execute() + SYNC for each in ([], [None], [b"x"])),
        bind(b"1", statement=b"s", formats=(0, 0, 0)) + execute() + SYNC,
        *map(query, ("BEGIN", "UPDATE items SET n = 2", f"{REPEATED}1", "ROLLBACK")),
        *map(query, ("SET search_path = ''", f"{REPEATED}1", "RESET ALL", f"{REPEATED}1")),
    ],
    "describe": [
        parse(b"s", b"UPDATE items SET n = $1 WHERE day < $2 RETURNING x")
        + messages.describe(b"s")
        + SYNC,
        parse(b"s", b"SELECT 1") + SYNC,
        query("DEALLOCATE s"),
        query("DEALLOCATE s"),
    ],
    "portals": [
        query("BEGIN"),
        parse(b"", b"SELECT id FROM items ORDER BY id")
        + bind(portal=b"a")
        + execute(b"a", 4)
        + SYNC,
        parse(b"", b"SELECT generate_series(1, 30000)")
        + bind(portal=b"b")
        + execute(b"b", 2)
        + SYNC,
        execute(b"a", 26) + execute(b"b", 1) + execute(b"a", 1) + execute(b"a") + SYNC,
        query("COMMIT"),
        execute(b"b") + SYNC,
    ],
    "failed write": [
        *map(query, ("BEGIN", "DELETE FROM items WHERE id = 1", "UPDATE items SET n = n - 1")),
        *(COUNT, extended("SELECT 1") + SYNC, query("COMMIT"), COUNT),
    ],
    "savepoints": [
        *map(query, ("SAVEPOINT a", "BEGIN", "BEGIN", "UPDATE items SET n = 1 WHERE id < 9")),
        *map(query, ("SAVEPOINT a", "UPDATE items SET n = n - 1", "RELEASE a", "ROLLBACK TO b")),
        *(query("ROLLBACK TO a"), query("COMMIT AND CHAIN"), query("END"), query("COMMIT"), COUNT),
    ],
    "implicit transactions": [
        query("DELETE FROM items WHERE id < 9; SELECT 1 / 0"),
        extended("DELETE FROM items WHERE id = $1", b"1") + extended("SELECT 1 / 0") + SYNC,
        query("DELETE FROM items WHERE id = 2; BEGIN; DELETE FROM items WHERE id = 3"),
        *(query("ROLLBACK"), COUNT, query("BEGIN; VACUUM items"), query("ROLLBACK")),
        query("BEGIN; DELETE FROM items; ANALYZE items; ROLLBACK"),
        *(query("BEGIN READ ONLY; UPDATE items SET n = 0"), query("ROLLBACK"), COUNT),
    ],
    "cursors": [
        query("DECLARE c CURSOR WITH HOLD FOR SELECT id FROM items ORDER BY 1; FETCH 2 c"),
        *map(query, ("DELETE FROM items", "MOVE 3 IN c", "FETCH c", "FETCH ALL FROM c")),
        *map(query, ("CLOSE c", "FETCH c", "DECLARE d CURSOR FOR SELECT 1")),
        *map(query, ("BEGIN; DECLARE e CURSOR WITH HOLD FOR SELECT 1; ROLLBACK", "FETCH e")),
    ],
    "prepare": [
        query("PREPARE p (int) AS SELECT id FROM items WHERE n = $1 AND id > $2 ORDER BY 1"),
        *map(query, ("EXECUTE p(1 + 1, 3)", "EXECUTE p(1)", "DISCARD ALL", "EXECUTE p(1, 1)")),
    ],
    "settings": [
        *map(query, ("SET TimeZone = 'Asia/Kolkata'", "SELECT at FROM items ORDER BY at")),
        *map(query, ("SET search_path = ''", "TABLE items", "SELECT count(*) FROM public.items")),
        *(query("BEGIN; SET LOCAL search_path = public"), COUNT, query("COMMIT"), COUNT),
        *(
            query("RESET search_path"),
            COUNT,
            query("SET work_mem = 'x'"),
            query("SET LOCAL x.y = 1"),
        ),
    ],
    "copy out": [
        query(f"COPY ({ALL} ORDER BY id) TO STDOUT {options}")
        for options in ("", "CSV HEADER FORCE QUOTE n", "(FORMAT csv, ESCAPE '\\', NULL 'x')")
    ],
}


@pytest.mark.parametrize("requests", CONVERSATIONS.values(), ids=CONVERSATIONS)
def test_messages_are_answered_as_by_one_server(site, requests):
    with closing(Wire(site.url)) as ours, closing(Wire(site.plain_url)) as plain:
        for each in requests:
            assert ours.exchange(each) == plain.exchange(each), each


@pytest.mark.parametrize("prepare", [True, None])
def test_a_repeated_read_runs_once_and_follows_changes(site, db, prepare):
    def read(key):
        sql = REPEATED + ("%s" if prepare else str(key))
        return db.execute(sql, [key] if prepare else None, prepare=bool(prepare)).fetchall()

    def read_all():
        for key in range(1, 31):
            with pytest.raises(errors.DivisionByZero) if key % 7 == 0 else nullcontext():
                assert read(key) == [(6 // (key % 7 or 1), "x" * 100_000 * (key % 7 // 6))]

    own = "FROM pg_stat_activity WHERE query LIKE '%' || '6 / n' || '%' AND pid <> pg_backend_pid()"
    read_all()
    backends = site.on_shards(f"SELECT max(backend_start) {own}")
    read_all()
    assert site.on_shards(f"SELECT max(backend_start) {own}") == backends
    assert all(site.on_shards(f"SELECT bool_and(pg_terminate_backend(pid)) {own}"))
    read_all()
    site.on_both("CREATE INDEX raises_the_fence ON items (n); DROP INDEX raises_the_fence")
    read_all()


def test_an_error_keeps_its_fields_and_a_refusal_gives_its_reason(site, db):
    with pytest.raises(errors.UniqueViolation) as raised:
        db.execute("INSERT INTO items (id) VALUES (%s)", [key_on(site, "s2")])
    assert raised.value.diag.constraint_name == "items_pkey"
    with pytest.raises(errors.UndefinedColumn) as raised:
        db.execute("SELECT 1; SELECT nope FROM items WHERE id = 1")
    assert raised.value.diag.statement_position == "18"
    with pytest.raises(errors.FeatureNotSupported, match="ctid has a meaning only within one"):
        db.execute("SELECT ctid FROM items")


async def test_types_have_the_same_oids_on_every_shard(site):
    assert len(set(site.on_shards("SELECT 'pair'::regtype::oid"))) == 2
    connection = await asyncpg.connect(site.url)
    try:
        for key in (key_on(site, "s1"), key_on(site, "s2")):
            sql = "UPDATE items SET p = $1, m = $2 WHERE id = $3 RETURNING p, m, ROW(m, p)"
            pairs, mood, row = await connection.fetchrow(sql, [("low", 5)], "high", key)
            assert (tuple(pairs[0]), mood, row[0]) == (("low", 5), "high", "high")
        rows = await connection.fetch("SELECT p FROM items WHERE p = $1", [("low", 5)])
        assert [tuple(each["p"][0]) for each in rows] == [("low", 5)] * 2
        async with connection.transaction():
            found = [r[0] async for r in connection.cursor("SELECT id FROM items", prefetch=7)]
        assert sorted(found) == list(range(1, 31))
        await connection.reset()
    finally:
        await connection.close()


@pytest.mark.parametrize("setting", ["DateStyle=SQL", "extra_float_digits=0"])
def test_formats_that_would_change_moved_values_are_refused(site, db, setting):
    name, _, wanted = setting.partition("=")
    for sql in (f"SET {setting}", f"SELECT set_config('{name}', '{wanted}', false)"):
        with pytest.raises(errors.FeatureNotSupported, match=name.lower()):
            db.execute(sql)
    with pytest.raises(psycopg.OperationalError, match=name.lower()):
        connect(site.url, options=f"-c {setting}")
    assert value(db, f"SHOW {name}") in ("ISO, MDY", "1")


def test_an_alias_in_a_query_that_cannot_be_parsed_is_no_table(db):
    with pytest.raises(errors.FeatureNotSupported, match="cannot be routed"):
        db.execute("SELECT 'a'::text FROM items ORDER BY 1 USING ~<~")
    assert value(db, "SELECT 'a'::text FROM pg_am AS items ORDER BY 1 USING ~<~") == "a"


@pytest.mark.soak
def test_a_time_key_is_read_in_the_sessions_zone(site):
    site.shard("table ticks --key at --by hash")
    hours = [f"2020-01-01 {each:02}:00" for each in range(24)]
    with connect(site.url, options="-c TimeZone=Asia/Kolkata") as db, connect(site.url) as utc:
        db.execute("CREATE TABLE ticks (at timestamptz PRIMARY KEY)")
        for each in hours[:12]:
            db.execute(f"INSERT INTO ticks VALUES ('{each}')")
        copy_in(db, "COPY ticks FROM STDIN", "\n".join(hours[12:]))
        for each in hours:
            assert value(db, f"SELECT count(*) FROM ticks WHERE at = '{each}'") == 1
            assert value(utc, f"SELECT count(*) FROM ticks WHERE at = '{each}+05:30'") == 1
        db.execute("DROP TABLE ticks")


def test_simple_queries_name_the_first_shards_types(site, db):
    oid = value(db, "SELECT 'mood'::regtype::oid")
    for where in (f"id = {key_on(site, 's2')}", "true"):
        assert db.execute(f"SELECT m FROM items WHERE {where}").description[0].type_code == oid


def test_binary_parameters_reach_their_shards(db):
    given = (Decimal("-1.50"), 0.1, date(2001, 2, 3), datetime(2001, 2, 3, tzinfo=UTC), UUID(int=7))
    given += (b"\0\xff", timedelta(days=1))
    sql = f"INSERT INTO items (id, price, x, day, at, u, b, span) VALUES (%b{', %b' * 7})"
    db.cursor().executemany(sql, [(key, *given) for key in range(100, 110)])
    for key in range(100, 110):
        sql = "SELECT price, x, day, at, u, b, span FROM items WHERE id = %b"
        assert db.execute(sql, [Decimal(key)], binary=True).fetchall() == [given]


@pytest.mark.parametrize("where", ["id = 1", "true"])
def test_cancel_stops_a_statement(site, db, where):
    sql = f"SELECT pg_sleep(600) FROM items WHERE {where}"
    for key in range(100, 110):  # The gateway then knows how to route it.
        db.execute(f"SELECT pg_sleep(600) FROM items WHERE id = {key}")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(db.execute, sql)
        count = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        until(lambda: sum(site.on_shards(count)) == (2 if where == "true" else 1))
        db.cancel_safe()
        assert isinstance(running.exception(120), errors.QueryCanceled)
    assert value(db, "SELECT count(*) FROM items") == 30


def test_a_user_has_only_its_own_rights(site):
    site.as_superuser(
        "CREATE ROLE clerk LOGIN PASSWORD 'sécret'; GRANT SELECT (id) ON items TO clerk"
    )
    with connect(site.url, user="clerk", password="sécret") as clerk:
        assert value(clerk, "SELECT count(id) FROM items") == 30
        for sql in ("SELECT n FROM items", "DELETE FROM items", "DROP TABLE items", "SET ROLE app"):
            with pytest.raises(errors.InsufficientPrivilege):
                clerk.execute(sql)
    for wrong, reason in (
        ({"password": "x"}, "authentication failed"),
        ({"dbname": "x"}, "not exist"),
    ):
        with pytest.raises(psycopg.OperationalError, match=reason):
            connect(site.url, **wrong)


@pytest.mark.soak
def test_a_role_keeps_its_defaults_and_borrows_no_rights(site, db):
    site.as_superuser(
        "CREATE ROLE guest LOGIN PASSWORD 'x'; ALTER ROLE guest SET TimeZone = 'Asia/Tokyo'"
    )
    db.execute(
        "ALTER TABLE items ENABLE ROW LEVEL SECURITY; CREATE VIEW seen AS SELECT id FROM items"
    )
    try:
        db.execute("GRANT SELECT, INSERT ON items, seen TO guest")
        assert value(db, "SELECT count(*) FROM seen") == 30
        with connect(site.url, user="guest", password="x") as guest:
            guest.execute("SET TimeZone = 'UTC'")
            guest.execute("RESET ALL")
            zone = "SELECT current_setting('TimeZone') FROM seen WHERE id = %s"
            assert {value(guest, zone, [key]) for key in range(1, 9)} == {"Asia/Tokyo"}
            with pytest.raises(errors.FeatureNotSupported, match="row security of app"):
                guest.execute("SELECT count(*) FROM seen")
            with pytest.raises(errors.InsufficientPrivilege, match="for sequence items_id_seq"):
                guest.execute("INSERT INTO items (n) VALUES (1)")
    finally:
        db.execute("DROP VIEW seen; ALTER TABLE items DISABLE ROW LEVEL SECURITY")
        db.execute("REVOKE ALL ON items FROM guest")


def test_a_session_connects_to_a_shard_when_it_needs_it(site):
    count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'lazy'"
    with connect(site.url, application_name="lazy") as db:
        db.execute("SELECT n FROM items WHERE id = %s", [key_on(site, "s1")])
        assert site.on_shards(count) == [1, 0]
        db.execute("SELECT n FROM items WHERE id = %s", [key_on(site, "s2")])
        assert site.on_shards(count) == [1, 1]
    until(lambda: site.on_shards(count) == [0, 0])


def test_isolation_levels(site, db):
    first, second = key_on(site, "s1"), key_on(site, "s2")
    total = value(db, "SELECT sum(n) FROM items")
    with connect(site.url) as other:
        db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        db.execute("SELECT n FROM items WHERE id = %s", [first])
        other.execute("UPDATE items SET n = n + 1")
        assert value(db, "SELECT sum(n) FROM items") == total
        db.execute("COMMIT")
    db.execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
    db.execute("UPDATE items SET n = 0 WHERE id = %s", [second])
    with pytest.raises(errors.FeatureNotSupported, match="SERIALIZABLE"):
        db.execute("SELECT n FROM items WHERE id = %s", [first])
    db.execute("COMMIT")
    assert value(db, "SELECT sum(n) FROM items") == total + 30


def copy_in(connection, sql, data):
    with connection.cursor() as cursor:
        with cursor.copy(sql) as copy:
            copy.write(data)
        return cursor.rowcount


def test_copy_stores_all_rows_on_their_shards_or_none(site, db):
    rows = "".join(f'"{n}",1,"{"a,b" * 40}\n"\r\n' for n in range(100, 20_100))
    sql = "COPY items (id, n, note) FROM STDIN (FORMAT csv, HEADER)"
    with pytest.raises(errors.CheckViolation) as raised:
        copy_in(db, sql, f"id,n,note\r\n{rows}99,-1,x\r\n")
    assert sum(site.on_shards("SELECT count(*) FROM items")) == 30
    assert "-1" in raised.value.diag.message_detail
    with pytest.raises(errors.InvalidTextRepresentation) as raised:
        copy_in(
            db,
            "COPY items (id, n) FROM STDIN",
            "".join(f"{n}\t{n}\n" for n in range(50, 70)) + "70\tx\n",
        )
    assert "line 21," in raised.value.diag.context
    for key, kind in (("x", errors.InvalidTextRepresentation), ("\\N", errors.NotNullViolation)):
        with pytest.raises(kind) as raised:
            copy_in(db, "COPY items (id) FROM STDIN", f"51\n 52\n{key}\n54\n")
        assert raised.value.diag.context == "COPY items, line 3, column id"
    assert copy_in(db, sql, f"id,n,note\r\n{rows}") == 20_000
    for key in range(100, 140):
        assert value(db, "SELECT note FROM items WHERE id = %s", [key]) == "a,b" * 40 + "\n"


@pytest.mark.parametrize("time", ["2020-01-01", "now"])
def test_copy_keeps_the_copies_of_a_reference_table_equal(site, db, time):
    assert copy_in(db, "COPY kinds (name, at) FROM STDIN", f"a\t{time}\nb\t\\N\n\\.\n") == 2
    first, second = site.on_shards("SELECT array_agg(k::text ORDER BY id) FROM kinds k")
    assert first == second
    assert len(first) == 2


@pytest.mark.parametrize("begin", ["", "BEGIN", "BEGIN ISOLATION LEVEL REPEATABLE READ"])
def test_copy_writes_all_rows_of_a_table(site, begin):
    def lines(url):
        with closing(Wire(url)) as wire:
            wire.exchange(query(begin))
            copies = "COPY items TO STDOUT CSV HEADER FORCE QUOTE n; COPY kinds TO STDOUT"
            found = wire.exchange(query("COPY items (id, note) TO STDOUT"))
            return sorted(found + wire.exchange(query(copies)))

    assert lines(site.url) == lines(site.plain_url)


def test_the_driver_loads_rows_with_generated_keys(site):
    with closing(primacy.connect(site.group.url)) as driver:
        driver.execute("DELETE FROM items")
        assert driver.copy_from("COPY items (n) FROM STDIN", io.StringIO("1\n" * 50)) == 50
        driver.commit()
        with pytest.raises(primacy.DataError, match="line 3"):
            driver.copy_from("COPY items (n) FROM STDIN", ["1\n2", b"\nx\n"])
        keys = driver.execute("SELECT id FROM items").fetchall()
        assert [
            driver.execute("SELECT id FROM items WHERE id = %s", k).fetchone() for k in keys
        ] == keys
    assert len(keys) == 50
    assert all(site.on_shards("SELECT count(*) FROM items"))


def test_psql_describes_the_same_objects(site):
    commands = [r"-c\dt", r"-c\d items", r"-c\dn", r"-c\df", r"-c\dT", r"-c\dt *.*decisions*"]
    tables = "-cSELECT count(*) FROM information_schema.tables"
    ours, plain = (run("psql", "-X", url, *commands, tables) for url in (site.url, site.plain_url))
    assert ours == plain


def test_a_dump_loads_into_a_plain_database(site):
    dump = run("pg_dump", site.url)
    assert "primacy" not in dump
    restored = site.database("restored")
    run("psql", "-X", "-vON_ERROR_STOP=1", restored, input=dump)
    sql = "-cSELECT * FROM items ORDER BY id"
    assert run("psql", "-X", restored, sql) == run("psql", "-X", site.plain_url, sql)


@pytest.mark.soak
def test_a_prepared_statement_notices_changed_columns(site, db):
    select = "SELECT * FROM items WHERE id = %s"
    db.execute(select, [1], prepare=True)
    site.on_both("ALTER TABLE items ADD extra int")
    try:
        with pytest.raises(errors.FeatureNotSupported, match="cached plan must not change"):
            db.execute(select, [1], prepare=True)
        assert db.execute(select, [1], prepare=False).description[-1].name == "extra"
    finally:
        site.on_both("ALTER TABLE items DROP extra")


@pytest.mark.soak
def test_reads_never_see_half_of_a_transfer(site, db):
    keys = key_on(site, "s1"), key_on(site, "s2")
    db.execute("UPDATE items SET x = 0")
    stop = threading.Event()

    def transfer():
        with connect(site.url) as writer:
            while not stop.is_set():
                with writer.transaction():
                    for amount, key in zip((1, -1), keys, strict=True):
                        writer.execute("UPDATE items SET x = x + %s WHERE id = %s", [amount, key])

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(transfer)
        try:
            while value(db, "SELECT max(x) FROM items") < 200 and not writing.done():
                assert value(db, "SELECT sum(x) FROM items") == 0
                with db.transaction():
                    assert value(db, "SELECT sum(x) FROM items") == 0
        finally:
            stop.set()
        writing.result()


@pytest.mark.soak
def test_serve_has_tls_limits_and_replaces_its_workers(site, tmp_path):
    certificate, key = tmp_path / "server.crt", tmp_path / "server.key"
    subject = ["-subj", "/CN=gateway", "-addext", "subjectAltName=IP:127.0.0.1"]
    files = ["-nodes", "-newkey", "rsa:2048", "-keyout", key, "-out", certificate]
    subprocess.run(["openssl", "req", "-x509", *subject, *files], check=True, capture_output=True)
    options = "--workers", 3, "--max-sessions", 2, "--tls-cert", certificate, "--tls-key", key
    with serving(site, *options) as (process, url):
        tls = {"sslmode": "verify-full", "sslrootcert": certificate}
        with connect(url, **tls) as one, connect(url) as other:
            assert value(one, "SELECT length(%s)", ["x" * 300_000]) == 300_000
            with pytest.raises(psycopg.OperationalError, match="too many clients"):
                connect(url)
            other.pgconn.get_cancel().cancel()
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            for pid in (workers := set(children.read_text().split())):
                os.kill(int(pid), signal.SIGKILL)
            until(lambda: workers.isdisjoint(children.read_text().split()))
        with closing(Wire(url)) as wire:
            too_long = b"Q" + (100 << 20).to_bytes(4)
            assert wire.exchange(too_long, until=b"E") == [(b"E", (b"FATAL", b"54000"))]


def test_hung_worker_is_replaced_while_systemd_hears_from_the_gateway(site, monkeypatch):
    address = f"primacy-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{address}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{address}")
        systemd.settimeout(120)
        with serving(site, "--workers", 1) as (process, url):
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            os.kill(hung := int(until(children.read_text)), signal.SIGSTOP)
            with connect(url, connect_timeout=120) as db:
                assert value(db, "SELECT 1") == 1
            event = json.loads(process.stderr.readline())
            assert (event["event"], event["pid"]) == ("process-hung", hung)
            for _ in range(hangs.STOPPED_CHECKS):
                assert systemd.recv(100) == b"WATCHDOG_USEC=8000000\nWATCHDOG=1"
            os.kill(int(children.read_text()), signal.SIGSTOP)
            process.terminate()
            assert process.wait(60) == 0


@pytest.mark.soak
@pytest.mark.release
def test_worker_drops_a_request_that_arrived_while_it_was_frozen(site):
    with serving(site, "--workers", 1) as (process, url), connect(url) as idle, connect(url) as db:
        worker = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())
        asyncio.run(freeze(worker))
        db.pgconn.send_query(b"DELETE FROM items")
        time.sleep(1.5 * FREEZE_S)
        os.kill(worker, signal.SIGCONT)
        assert db.pgconn.get_result().status == psycopg.pq.ExecStatus.FATAL_ERROR
        db.close()
        assert value(idle, "SELECT count(*) FROM items") == 30


@pytest.mark.soak
def test_node_postgres(site):
    env = os.environ | {"NODE_PATH": str(servers.directory("node-drivers") / "node_modules")}
    subprocess.run(["node", Path(__file__).with_name("client.cjs"), site.url], env=env, check=True)


@pytest.mark.soak
def test_a_django_site_with_migrations(site, tmp_path):
    site.shard("table shop_product --reference")
    site.shard("table shop_customer --key id --by hash")
    site.shard("table shop_order --key customer_id --by hash")
    script = Path(__file__).with_name("django_site.py")
    subprocess.run([sys.executable, script, site.url], cwd=tmp_path, check=True)
    assert all(site.on_shards("SELECT count(*) FROM shop_order"))
    assert site.on_shards("SELECT count(*) FROM shop_product") == [3, 3]
