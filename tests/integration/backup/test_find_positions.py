"""On PostgreSQL, `backup find` recommends a position before the first effect of a statement."""

import pytest
from tests.integration.backup.server_clusters import admin, cli, find, sql, start

from primacy.local.engines.postgresql import superuser

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
PARTITIONS = [
    "CREATE TABLE whole (x int) PARTITION BY LIST (x)",
    "CREATE TABLE piece PARTITION OF whole FOR VALUES IN (1)",
]
CASES = {
    "drop database shop": (["CREATE DATABASE shop"], ["DROP DATABASE shop"]),
    "drop database cold": (["CREATE DATABASE cold", "CHECKPOINT"], ["DROP DATABASE cold"]),
    "drop index quick": (
        ["CREATE TABLE a (x int)", "CREATE INDEX CONCURRENTLY quick ON a (x)"],
        ["DROP INDEX CONCURRENTLY quick"],
    ),
    "drop index plain": (["CREATE INDEX CONCURRENTLY plain ON a (x)"], ["DROP INDEX plain"]),
    "alter table piece": (PARTITIONS, ["ALTER TABLE whole DETACH PARTITION piece CONCURRENTLY"]),
    "drop table a": (
        [],
        ["BEGIN", "DROP TABLE a", "PREPARE TRANSACTION 'x'", "COMMIT PREPARED 'x'"],
    ),
}
"""The text to find, the statements before the mistake, and the mistake."""
INTACT = """SELECT count(*) FROM (
  SELECT FROM pg_database WHERE datconnlimit = -2
  UNION ALL SELECT FROM pg_index WHERE NOT indisvalid
  UNION ALL SELECT FROM pg_inherits WHERE inhdetachpending UNION ALL SELECT FROM pg_prepared_xacts
) AS half_done"""


@pytest.mark.parametrize("engine", ["postgresql", "postgresql-18"], indirect=True)
def test_position_is_before_the_first_effect_and_after_earlier_commits(engine, tmp_path):
    archive = tmp_path / "archive"
    with start(engine, backup=archive, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE steps (n int)")
        for number, (before, mistake) in enumerate(CASES.values()):
            admin(cluster, *before, f"INSERT INTO steps VALUES ({number})", *mistake)
        admin(cluster, "CREATE DATABASE latin ENCODING 'LATIN2' LOCALE 'C' TEMPLATE template0")
        with superuser(cluster.config, cluster.primary, "latin") as connection:
            connection.execute("CREATE TABLE żółć (x int); INSERT INTO żółć VALUES (1)")
        find(archive, "insert into żółć")
    for number, text in enumerate(CASES):
        output, position = tmp_path / str(number), find(archive, text)["before"]
        cli("restore", archive, "--to-position", position, "--output", output)
        with start(engine, source=output, nodes=1) as restored:
            assert (text, sql(restored, INTACT)) == (text, [0])
            assert (text, sql(restored, "SELECT max(n) FROM steps")) == (text, [number])
