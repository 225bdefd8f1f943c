"""Salvaging a relay log applies every kind of transaction completely."""

import asyncio
import os
import random
from dataclasses import replace
from itertools import islice

import pytest
from tests.integration.mariadb.blocking import blocked_applier
from tests.integration.mariadb.comparing import contents, in_one_session, saved_files
from tests.integration.mariadb.conftest import STEADY, A, B, Trio

from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.model import Epoch

LONG_BYTES = 8 << 20

WIDE_ROWS = "SELECT seq, REPEAT(MD5(seq), 30) AS v FROM seq_1_to_40"
MIXED = [
    ["INSERT INTO t VALUES (1, 1)"],
    [f"CREATE TABLE wide (PRIMARY KEY (seq)) {WIDE_ROWS}"],
    ["INSERT INTO t VALUES (2, 2)"],
    ["UPDATE wide SET v = REVERSE(v)"],
    ["ALTER TABLE wide ADD n INT COMMENT '\nCOMMIT\n'"],
    [  # The temporary table makes the server log the rollback as a statement.
        "BEGIN",
        "INSERT INTO t VALUES (3, 3)",
        "SAVEPOINT s",
        "CREATE TEMPORARY TABLE aside (id INT)",
        "DELETE FROM wide",
        "DROP TEMPORARY TABLE aside",
        "ROLLBACK TO s",
        "INSERT INTO t VALUES (4, 4)",
        "COMMIT",
    ],
    ["XA START 'x'", "UPDATE wide SET n = seq", "XA END 'x'", "XA PREPARE 'x'"],
    ["INSERT INTO t SELECT seq, seq FROM seq_10_to_3000"],
    ["XA COMMIT 'x'"],
    ["SET GLOBAL log_bin_compress = 1, GLOBAL log_bin_compress_min_len = 10"],
    [f"CREATE OR REPLACE TABLE wide (PRIMARY KEY (seq)) {WIDE_ROWS} WHERE seq > 5"],
    ["SET binlog_format = STATEMENT, @n = 7", "UPDATE t SET v = v + @n WHERE id < 100"],
    ["SET gtid_domain_id = 5", "CREATE TABLE other SELECT 1 AS n"],
    ["RENAME TABLE wide TO renamed"],
    ["DELETE FROM t WHERE id % 2"],
]
"""The sessions of a workload, each of which logs at most one transaction."""


async def only_in_the_relay_log(trio: Trio, *statements: str, damage=lambda: None) -> None:
    """Run the statements on a. Crash a and b after b acknowledges but before it applies them."""
    async with blocked_applier(trio[B]):
        await in_one_session(trio[A], *statements)
        end = (await trio[A].engine.observe()).received
        await trio[B].until(lambda seen: seen.received >= end)
        await trio[A].engine.kill()
        await trio[B].engine.kill()
    damage()
    sealed = await trio[B].engine.seal(Epoch(2))
    assert sealed.received == sealed.applied == end


async def record_relay_log(pair):
    """Return the end of b's relay log, and a's position and contents, after each transaction."""
    data = pair[B].settings.layout.data
    await pair[B].sql("STOP SLAVE SQL_THREAD")
    history = []
    for statements in [(), *MIXED]:
        await in_one_session(pair[A], *statements)
        end = (await pair[A].engine.observe()).received
        await pair[B].until(lambda seen, end=end: seen.received >= end)
        history.append((await end_of_last_transaction(pair[B]), end, await contents(pair[A])))
    assert len(relay_logs(data)) > len(MIXED)
    await pair[A].engine.kill()
    await pair[B].engine.kill()
    return history


async def end_of_last_transaction(node):
    """Ask the server, so that the expected positions do not come from the code under test."""
    for path in reversed(relay_logs(node.settings.layout.data)):
        end = path.stat().st_size
        for event in reversed(await node.sql(f"SHOW RELAYLOG EVENTS IN '{path.name}'")):
            if event["Event_type"] in ("Xid", "XA_prepare", "Query", "Query_compressed"):
                return path, end
            end = event["Pos"]
    return node.settings.layout.data, 0


def cuts(rng, ends, files):
    """Yield places anywhere, at the ends of files, and around the ends of transactions."""
    while True:
        path = rng.choice(files)
        yield path, rng.randrange(path.stat().st_size)
        path, offset = rng.choice(ends)
        yield path, offset - rng.choice([0, 3, 9])
        path = rng.choice(files)
        yield path, rng.choice([0, path.stat().st_size])


@pytest.mark.parametrize(("seed", "count"), [(1, 4), pytest.param(2, 60, marks=pytest.mark.soak)])
async def test_replica_has_the_rows_of_its_position_wherever_its_relay_log_ends(pair, seed, count):
    rng = random.Random(seed)
    async with pair:
        await pair.up()
        history = await record_relay_log(pair)
        first, *ends = [end for end, _, _ in history]
        files = [each for each in relay_logs(pair[B].settings.layout.data) if each > first[0]]
        restore = saved_files(pair[B])
        for path, offset in [ends[-1], *islice(cuts(rng, ends, files), count)]:
            restore()
            size = path.stat().st_size
            os.truncate(path, offset)
            os.truncate(path, rng.choice([offset, size]))  # A power failure can leave zeros.
            for later in files[files.index(path) + 1 :] if path in files else files:
                later.unlink()
            sealed = await pair[B].engine.seal(Epoch(2))
            _, position, expected = [each for each in history if each[0] <= (path, offset)][-1]
            assert sealed.replication.error is None
            assert sealed.received == sealed.applied == position, (path, offset)
            assert await contents(pair[B]) == expected, (path, offset)
            assert await pair[B].engine.begin_epoch(Epoch(2), B) == position.sequence + 1
            await pair[B].engine.kill()


@pytest.mark.soak
async def test_salvage_resumes_after_a_cancellation_and_after_a_crash(pair):
    async with pair:
        await pair.up()
        *_, (_, position, expected) = await record_relay_log(pair)
        for crashes in (True, False):
            await pair[B].engine.start(as_primary=True)
            async with blocked_applier(pair[B]):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(pair[B].engine.salvage(), 3)
                if crashes:
                    await pair[B].engine.kill()
        assert (await pair[B].engine.seal(Epoch(2))).applied == position
        assert await contents(pair[B]) == expected
        assert len(await pair[B].sql("SHOW ALL SLAVES STATUS")) == 1
        assert await pair[B].number("SELECT @@relay_log_purge") == 1
        assert not list(pair[B].settings.layout.data.glob("*salvage*"))


@pytest.mark.soak
async def test_relay_log_that_lacks_its_beginning_is_not_applied(pair):
    async with pair:
        await pair.up()
        history = await record_relay_log(pair)
        for path in relay_logs(pair[B].settings.layout.data):
            if path <= history[2][0][0]:
                path.unlink()
        sealed = await pair[B].engine.seal(Epoch(2))
        assert sealed.applied == history[0][1]
        assert f"lacks transaction {sealed.applied.sequence + 1}" in sealed.replication.error


@pytest.mark.soak
async def test_salvage_applies_row_of_maximum_size(trio: Trio) -> None:
    async with trio:
        limit = {"max_allowed_packet": f"{(LONG_BYTES >> 20) + 1}M"}
        for node in trio.nodes.values():
            node.settings = replace(node.settings, further={**STEADY, **limit})
            node.restart_agent()
        await trio.up()
        await trio[A].sql("CREATE TABLE shop.long (content LONGBLOB) ENGINE=InnoDB")
        await trio.caught_up(A, B)
        await only_in_the_relay_log(
            trio,
            "INSERT INTO shop.t VALUES (1, 1)",
            f"INSERT INTO shop.long VALUES (REPEAT(CHAR(0), {LONG_BYTES}))",
        )
        assert await trio[B].number("SELECT LENGTH(content) FROM shop.long") == LONG_BYTES
        limit_now = await trio[B].number("SELECT @@global.max_allowed_packet")
        assert limit_now == LONG_BYTES + (1 << 20)


STALE = b"5\n./relay.999999\n4\n\n0\n0\n"


@pytest.mark.soak_on("relay-log.info")
@pytest.mark.parametrize(
    ("name", "content"), [("master.info", b""), ("relay-log.info", b""), ("relay-log.info", STALE)]
)
async def test_replica_survives_files_that_a_power_failure_has_spoiled(trio, name, content):
    async with trio:
        await trio.up()
        path = trio[B].settings.layout.data / name
        assert path.exists()
        await trio[B].engine.kill()
        path.write_bytes(content)
        await trio[B].engine.start(as_primary=False)
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[B].until(lambda seen: seen.replication.is_receiving)
        await only_in_the_relay_log(
            trio, "INSERT INTO shop.t VALUES (1, 1)", damage=lambda: path.write_bytes(content)
        )
        assert await trio[B].number("SELECT count(*) FROM shop.t") == 1
