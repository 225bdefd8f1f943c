"""Consistent reads and restores give the right total during transfers, a move and a failover."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
from tests.integration.sharding import bank, restoring
from tests.integration.sharding.bank_runs import TIMEOUT_S, running
from tests.polling import until
from tests.servers import program

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]
cli, folder = restoring.cli, restoring.folder
READS = 2000
TOTAL = (bank.ACCOUNTS, bank.ACCOUNTS * bank.BALANCE)
SUM = "SELECT count(*), sum(balance) FROM accounts"


def read_totals(url, totals, stop):
    """Single statements must not fail. A block may be interrupted by the failover."""
    with closing(primacy.connect(url, timeout_s=TIMEOUT_S)) as db:
        for number in itertools.count():
            if stop.is_set():
                return
            totals.append(db.execute(SUM).fetchone())
            if number % 5 == 0:
                with suppress(primacy.Unavailable), db.snapshot():
                    moved = db.execute("SELECT sum(amount) FROM entries").fetchone()[0]
                    count, total = db.execute(SUM).fetchone()
                    totals.append((count, total + moved))


@restoring.OWN_SETTINGS
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_every_total_is_right(engine, folder, cli, monkeypatch):
    if engine == "mysql":
        monkeypatch.setenv("PATH", str(Path(program("mysql", "mysqld")).parent), prepend=":")
    totals, stop, times = [], threading.Event(), []
    options = {
        "nodes": 3,
        "cluster": {"lease_ttl_s": 10},
        "options": {"backup": folder / "archive"},
    }
    with running(engine, folder, **options) as run, ThreadPoolExecutor(2) as pool:
        for member in reversed(run.group.members.values()):
            cli("backup", "create", "--config", member.config_path)
        readers = [pool.submit(read_totals, run.group.url, totals, stop) for _ in range(2)]

        def read_until(count):
            until(
                lambda: len(totals) >= count or any(e.done() for e in readers),
                within_s=4 * TIMEOUT_S,
            )

        try:
            read_until(READS // 4)
            before = run.latest_map()
            run.start_mover("split", "s1", "--to", "s2")
            times.append(restoring.record_point(run.group))
            run.wait_for_move(before)
            run.group.members["s2"].kill()
            run.wait_for_transfers()
            times.append(restoring.record_point(run.group))
            read_until(max(READS, len(totals) + 100))
        finally:
            stop.set()
        for each in readers:
            each.result()
    assert set(totals) == {TOTAL}
    for number, time in enumerate(times):
        output = folder / f"restored{number}"
        assert cli("restore", folder / "archive", "-o", output, "--to-time", time)["time"] == time
        with restoring.started(engine, output) as copy, closing(primacy.connect(copy.url)) as db:
            assert db.execute(SUM).fetchone() == TOTAL
            halves = db.execute("SELECT count(*) FROM entries GROUP BY transfer").fetchall()
            assert set(halves) == {(2,)}
