"""What a server has acknowledged survives a power cut, also in files that it does not sync."""

import asyncio
import os
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integration.mariadb.comparing import contents, in_one_session
from tests.integration.mariadb.conftest import STEADY, A, B, folder_for_all, patient_with_guards
from tests.integration.mariadb.waiting_commits import crash_while_waiting
from tests.loops import why_no_loop
from tests.power import Disk, cut_power

from primacy.model import Epoch

DEFINITIONS = (
    "CREATE TABLE p (id INT) PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (10))",
    "CREATE DATABASE `new shop` COLLATE utf8mb4_bin",
    "ALTER TABLE p ADD PARTITION (PARTITION p1 VALUES LESS THAN (20))",
    "CREATE TRIGGER g BEFORE INSERT ON p FOR EACH ROW SET NEW.id = NEW.id + 1",
    "CREATE VIEW v AS SELECT * FROM p",
    "CREATE PROCEDURE n() SELECT 1",
    "CREATE USER n",
    "GRANT SELECT ON shop.* TO n",
    "INSERT INTO p VALUES (1), (11)",
)


@contextmanager
def replica_on_own_disk(make_trio):
    if reason := why_no_loop():
        pytest.skip(f"unavailable: {reason}")
    with folder_for_all() as root, patient_with_guards(), Disk(root / "image", root / B) as disk:
        yield make_trio(root, names=(A, B), further={**STEADY, "max_relay_log_size": "4096"}), disk


async def lose_power(node, disk):
    await node.engine.kill()
    await asyncio.to_thread(cut_power, [disk], keeps_journal=True)
    node.restart_agent()


async def test_definitions_and_a_rotated_relay_log_survive(make_trio, monkeypatch):
    synced, fsync = [], os.fsync

    def observed_fsync(descriptor):
        fsync(descriptor)
        synced.append(Path(f"/proc/self/fd/{descriptor}").readlink())

    monkeypatch.setattr(os, "fsync", observed_fsync)
    with replica_on_own_disk(make_trio) as (pair, disk):
        async with pair:
            async with pair[B].engine.serve():
                await pair.up()
                disk.sync()
                await in_one_session(pair[A], *DEFINITIONS, "CREATE DATABASE last")
                await pair[B].until(lambda _: any(it.parent.name == "last" for it in synced))
                await pair.caught_up(A, B)
                await pair[B].sql("STOP SLAVE SQL_THREAD")
                await in_one_session(pair[A], "INSERT INTO t SELECT seq, 1 FROM seq_1_to_5000")
            await lose_power(pair[B], disk)
            await pair[B].engine.seal(Epoch(2))
            assert await contents(pair[B]) == await contents(pair[A])
            assert pair[B].engine.damage.finding == ""


@pytest.mark.soak
@pytest.mark.parametrize(("index", "file"), [(0, "shop/p.par"), (1, "new@0020shop/db.opt")])
@pytest.mark.release_on("mariadb")
async def test_a_definition_that_nothing_has_synced_counts_as_damage(make_trio, index, file):
    with replica_on_own_disk(make_trio) as (pair, disk):
        async with pair:
            await pair.up()
            disk.sync()
            await in_one_session(pair[A], DEFINITIONS[index])
            await pair.caught_up(A, B)
            await lose_power(pair[B], disk)
            await pair[B].engine.attach()
            assert file in pair[B].engine.damage.finding


@pytest.mark.soak
async def test_a_primary_keeps_the_rows_of_a_table_whose_creation_was_waiting(make_trio):
    with replica_on_own_disk(make_trio) as (pair, disk):
        async with pair:
            await pair.up()
            await pair[A].engine.kill()
            await pair[A].engine.start(as_primary=True)
            await pair.lead(B, 2, A)
            await pair[A].engine.seal(Epoch(3))
            disk.sync()
            await crash_while_waiting(pair[B], "CREATE TABLE n SELECT seq FROM seq_1_to_5000")
            await lose_power(pair[B], disk)
            await pair[B].engine.start(as_primary=True)
            assert await pair[B].number("SELECT COUNT(*) FROM shop.n") == 5000
