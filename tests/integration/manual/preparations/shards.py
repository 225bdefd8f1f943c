"""Preparations for the pages about sharded databases."""

import json

from tests.integration.manual.preparations.steps import (
    deploy,
    prepares,
    printed,
    query,
    rows,
    status,
    use_single_nodes,
)


@prepares
def sharding(reader):
    reader.replace(
        "primacy down\n",
        """primacy sql -c "SELECT count(*) || ' accounts' FROM accounts" | grep '1000 accounts'
        primacy shard status --json >/tmp/rebalanced.json
        primacy down\n""",
    )
    reader.run_through("shard rebalance")
    shards = json.loads(printed(reader, "cat /tmp/rebalanced.json"))["shards"]
    assert [250 < shard["rows"]["accounts"] < 420 for shard in shards.values()] == [True] * 3
    reader.sh("mkdir real; cd real")
    deploy(reader, "--engine postgresql")
    primary = status(reader)["primary"]
    reader.sh(f"""
        psql -h /var/lib/primacy/shop/{primary}/run/postgresql -p 3306 -U postgres <app.sql
        cp -p app.password s1.password
    """)
    assert "primacy+shards://" in reader.run_through("shard add")
    assert rows(reader, "SELECT current_user") == [("app",)]


@prepares
def sharded_queries(reader):
    use_single_nodes(reader)
    plan = reader.run_through("shard explain")
    assert plan in reader.page.read_text()
    reader.finish()
    assert rows(reader, "SELECT count(DISTINCT id) FROM orders") == [(3,)]


@prepares
def sharded_routines(reader):
    use_single_nodes(reader)
    reader.finish()
    assert rows(reader, "SELECT id, balance FROM accounts ORDER BY id") == [(1, 100), (2, 105)]


@prepares
def sharded_transactions(reader):
    reader.sh("""
        primacy up --shards 2 --nodes 1
        primacy shard table accounts --key id --by range --bounds 2
        export DATABASE_URL=$(primacy shard url)
    """)
    query(reader, "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    query(reader, "INSERT INTO accounts VALUES (1, 100), (2, 100)")
    reader.finish()
    assert reader.python("print(total, first)") == "200 90\n"


@prepares
def gateway(reader):
    use_single_nodes(reader)
    assert "Edsger" in reader.run_through("pg_dump")
    reader.sh("""
        grep Grace dump.sql
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=gateway -keyout server.key \\
            -addext subjectAltName=IP:10.0.0.9 -out server.crt
    """)
    reader.replace("server.key", "server.key >serve.log 2>&1 &")
    reader.finish()
    served = "host=10.0.0.9 port=6432 user=app sslmode=verify-full sslrootcert=server.crt"
    reader.sh(
        f"PGPASSWORD=$(cat .primacy/s1/app.password); eventually psql '{served}' -c 'SELECT 1'"
    )
    assert printed(reader, f"psql '{served}' -Atc 'SELECT count(*) FROM accounts'") == "5"
