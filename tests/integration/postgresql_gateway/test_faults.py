"""Sessions of the gateway through a move, a switchover and the loss of a primary."""

import re
import subprocess

import pytest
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
