"""A long series of base backups that share their blocks, on real clusters of every engine."""

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import ALL_ENGINES, run, sql, start

pytestmark = [
    pytest.mark.integration,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
engine = in_place.engine

REBUILD = {"sqlite": "VACUUM", "postgresql": "VACUUM FULL ledger"}
LEDGER = "SELECT id * 1000 + n FROM ledger ORDER BY id"
OTHER = "SELECT sum(length(body)) FROM idle"


@ALL_ENGINES
def test_thirtieth_backup_equals_the_ledger_after_failovers_a_rebuild_and_pruning(engine, tmp_path):
    ledger, taken = dict.fromkeys(range(2000), 0), []
    with start(tmp_path, engine) as cluster:
        rows = ", ".join(f"({each}, 0, '{each:x>200}')" for each in ledger)
        sql(
            cluster,
            "CREATE TABLE ledger (id int PRIMARY KEY, n int, body text)",
            f"INSERT INTO ledger VALUES {rows}",
            "CREATE TABLE idle (id int PRIMARY KEY, body text)",
            "INSERT INTO idle SELECT a.id * 30 + b.id, a.body FROM ledger a, ledger b"
            " WHERE b.id < 30",
        )
        for number in range(1, 31):
            ledger[number * 61] = ledger[2000 + number] = number
            sql(
                cluster,
                f"UPDATE ledger SET n = {number} WHERE id = {number * 61}",
                f"INSERT INTO ledger VALUES ({2000 + number}, {number}, '')",
            )
            if number in (8, 22):
                lost = cluster.kill(cluster.primary)
                cluster.start(lost)
                cluster.wait_until_ready()
            if number == 15:
                sql(cluster, REBUILD.get(engine, "ALTER TABLE ledger FORCE"))
            taken.append(run(cluster, "backup", "create", *["--full"] * (number == 1)))
            if number % 10 == 0:
                sql(cluster, "UPDATE idle SET id = -1 - id WHERE id IN (0, -1)")
                cluster.wait_until_archived()
                run(cluster, "backup", "prune", "--retention-days", 0)
        listed = run(cluster, "backup", "list")
        run(cluster, "restore", "--backup", taken[-1]["id"], "--output", tmp_path / "restored")
    assert [each["is_full"] for each in taken[:3]] == [True, False, False]
    assert taken[-1]["added_bytes"] < taken[0]["added_bytes"] / 4, taken
    assert taken[0]["id"] not in [each["id"] for each in listed["backups"]]
    assert listed["problems"] == []
    with start(tmp_path / "second", engine, source=tmp_path / "restored", nodes=1) as restored:
        assert sql(restored, LEDGER) == [key * 1000 + ledger[key] for key in sorted(ledger)]
        assert sql(restored, OTHER) == [60_000 * 200]
    print([each["added_bytes"] for each in taken])  # noqa: T201 - for the soak's log.
