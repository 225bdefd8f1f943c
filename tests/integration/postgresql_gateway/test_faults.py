"""Sessions of the gateway through a move, a switchover and the loss of a primary."""

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.integration.postgresql.conftest import admin, commits_blocked, held_replies
from tests.integration.postgresql_gateway import support
from tests.integration.postgresql_gateway.support import connect, run, value
from tests.polling import until

from primacy.engines.postgresql.programs import find_bin_dir

pytestmark = [pytest.mark.integration, pytest.mark.servers]

KEYS = {"accounts": "aid", "history": "aid", "tellers": "tid", "branches": "bid"}
TOTALS = """
SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
  (SELECT sum(bbalance) FROM pgbench_branches), (SELECT sum(delta) FROM pgbench_history)
"""


@pytest.fixture(scope="module")
def site():
    with support.site(nodes=3, lease_ttl_s=8, tls=True) as made:
        for table, key in KEYS.items():
            made.shard(f"table pgbench_{table} --key {key} --by hash")
        run("pgbench", "--initialize", made.url)
        yield made


def transactions(db):
    return value(db, "SELECT count(*) FROM pgbench_history")


@pytest.mark.soak
def test_an_idle_session_notices_no_switchover_or_move(site):
    update = "UPDATE pgbench_tellers SET filler = current_setting('app.tag') WHERE tid = %s"

    def use():
        for key in range(1, 11):
            assert db.execute(update, [key], prepare=True).rowcount == 1
        assert value(db, "SELECT count(*) FROM pgbench_tellers WHERE filler = 'kept'") == 10
        return value(db, "FETCH held")

    with connect(site.url) as db:
        db.execute("SET app.tag = 'kept'")
        db.execute("DECLARE held CURSOR WITH HOLD FOR SELECT tid FROM pgbench_tellers ORDER BY 1")
        assert use() == 1
        for member in site.group.members.values():
            member.switchover()
        assert use() == 2
        site.shard("split s2 --to s1")
        assert use() == 3


@pytest.mark.soak
@pytest.mark.release
def test_a_retry_waits_until_the_shards_replicas_have_an_interrupted_commit(site):
    first, second = shards = site.group.members.values()
    insert = "INSERT INTO pgbench_branches VALUES (1000, 0) ON CONFLICT DO NOTHING"
    cancel = """SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity
        WHERE wait_event = 'SyncRep' AND query ~ 'pgbench_branches'"""
    with connect(site.url) as writer, connect(site.url) as retrier, ThreadPoolExecutor() as pool:
        with commits_blocked(first), commits_blocked(second):
            pool.submit(writer.execute, insert)
            [shard] = until(lambda: [each for each in shards if admin(each, each.primary, cancel)])
            held_before = until(lambda: held_replies(shard))
            retry = pool.submit(retrier.execute, insert)
            until(lambda: held_replies(shard) > held_before or retry.done())
            assert not retry.done()
        assert retry.result(60).rowcount == 0
        retrier.execute("DELETE FROM pgbench_branches WHERE bid = 1000")


def test_balances_agree_after_a_move_and_a_killed_primary(site):
    argv = [find_bin_dir() / "pgbench", "-n", "-T3600", "-R10", "--max-tries=100", site.url]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    modes = ("simple", "extended", "prepared")
    with connect(site.url) as db:
        clients = [subprocess.Popen([*argv, f"-M{mode}"], **options) for mode in modes]
        try:
            second = site.group.members["s2"]
            for event in (lambda: site.shard("rebalance"), second.kill, second.wait_until_ready):
                before = transactions(db)
                until(lambda before=before: transactions(db) > before + 20)
                assert len(set(db.execute(TOTALS).fetchone())) == 1
                event()
        finally:
            for each in clients:
                each.terminate()
            reports = "".join(each.communicate()[0] for each in clients)
        # pgbench repeats a transaction that was rolled back, and gives up only if that is unknown.
        errors = re.findall("ERROR: .*", reports)
        assert all(re.search("answer was lost|is unknown|not known", e) for e in errors), reports
        assert len(set(db.execute(TOTALS).fetchone())) == 1
        assert value(db, "SELECT count(*) FROM pgbench_accounts") == 100_000
