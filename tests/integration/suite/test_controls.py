"""The runner fails when a replica or a restore differs and primacy does not repair it."""

import sys
from functools import partial

import pytest
from tests.integration.suite import batch, play, run, testbed

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def test_silent_differences_fail_the_run(tmp_path, monkeypatch):
    """The first file's kept table loses its rows in the log, and the second's on the replicas."""

    class Tampering(play.Play):
        def run(self):
            super().run()
            if not self.has_fault:
                self.lane.primary.rows("DELETE FROM kept.t0")

        def before(self, sql):
            if self.result.file == "main.limit" and sql.lower().startswith(b"drop table t1"):
                for replica in self.lane.replicas.values():
                    replica.catch_up(self.lane.primary.position())
                    replica.rows("SET sql_log_bin = 0; DELETE FROM test.t1 LIMIT 1")
            return super().before(sql)

    path = tmp_path / "results.jsonl"
    without_comparisons = partial(testbed.started, more_settings={"verify": {"every_s": 0}})
    monkeypatch.setattr(testbed, "started", without_comparisons)
    monkeypatch.setattr(batch, "Play", Tampering)
    monkeypatch.setattr(batch, "NOTICED_WITHIN_S", 5.0)
    files = ["innodb.innodb_bug47777", "main.limit"]
    monkeypatch.setattr(sys, "argv", ["run", "mariadb", *files, "--lanes=1", f"--results={path}"])
    assert run.main() == 1
    in_restore, on_replica = run.read_results(path).values()
    assert (in_restore.verdict, on_replica.verdict) == ("differing", "differing")
    assert "only the restore has []" in in_restore.detail
    assert on_replica.detail.startswith("rows of test.t1")
