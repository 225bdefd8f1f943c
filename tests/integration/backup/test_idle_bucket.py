"""Each engine tells its heartbeats from writes, so that an idle cluster rarely uploads."""

import time
from contextlib import closing
from datetime import datetime

import pytest
from tests.integration.backup import buckets
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import connect, run, sql
from tests.integration.backup.server_clusters import start
from tests.integration.backup.sqlite_clusters import state
from tests.polling import until

from primacy.operations.backup.idling import WANTED_FOR_S

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
engine, server, bucket = in_place.engine, buckets.server, buckets.bucket
SHORT_OF_THE_IDLE_UPLOAD_S = 20


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"], indirect=True)
def test_only_writes_are_uploaded_at_once(engine, bucket, tmp_path):
    more = {"backup": {"credentials_file": bucket.credentials}}
    if engine == "sqlite":
        more["sqlite"] = {}
    # Autovacuum's first visit to each database writes statistics, which must be uploaded at once.
    variables = {"autovacuum": "off"} if engine == "postgresql" else {}
    with start(engine, variables, more, backup=bucket.url, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)")
        time.sleep(WANTED_FOR_S + 2)
        bucket.requests.clear()
        time.sleep(10)
        assert len(bucket.requests) <= 2, bucket.requests

        with closing(connect(cluster)) as connection:
            cursor = connection.cursor()
            cursor.execute("BEGIN")
            cursor.execute("INSERT INTO orders VALUES (1)")
            time.sleep(2.5)  # On PostgreSQL, the commit is then alone in its chunk.
            archived = state(cluster).archived
            cursor.execute("COMMIT")
        until(lambda: state(cluster).archived > archived, within_s=SHORT_OF_THE_IDLE_UPLOAD_S)
        time.sleep(4)
        idle_s = time.time()
        after_end = run(cluster, "restore", "--to-time", f"@{idle_s}", "-o", tmp_path / "a")
        assert any("has no write between" in each for each in after_end["warnings"])

        sql(cluster, "DROP TABLE orders")
        [drop] = run(cluster, "backup", "find", "DROP TABLE orders")["matches"]
        within = run(cluster, "restore", "--to-time", f"@{idle_s}", "-o", tmp_path / "b")
        sequences = [after_end["position"], within["position"], drop["before"]]
        assert sequences == sorted(sequences, key=lambda each: int(each.partition("/")[2]))
        # It ends with the last heartbeat before the target, which is later than the write.
        assert 0 <= idle_s - datetime.fromisoformat(within["time"]).timestamp() < 3
        assert run(cluster, "backup", "find", "INSERT INTO orders")["total"] == 1
        preview = run(cluster, "restore", "--in-place", "--to-time", "now", "--dry-run")
        assert preview["discards"]["transactions"] == 0
