"""Preparations for the pages about backups and restores."""

import re

from tests.integration.manual.preparations.steps import (
    prepares,
    query,
    rows,
    rows_of_file,
    start_deployment,
    use_single_nodes,
)

ORDERS = "SELECT id FROM orders ORDER BY id"


def use_found_position(reader):
    """Restore to the position that `backup find` prints."""
    reader.replace('find "DROP TABLE orders"', 'find "DROP TABLE orders" | tee /tmp/found')
    reader.replace("--to-position 1/9", "$(grep -o -e '--to-position [0-9/]*' /tmp/found)")


@prepares("manual/backups.md")
def backups(reader):
    use_found_position(reader)
    reader.run_through("--from before.db")
    assert rows(reader, ORDERS, "--config restored/primacy.toml") == [(1,), (2,)]
    reader.sh("primacy down --dir restored")
    reader.run_through("--key-file")
    assert rows_of_file(reader, "latest.db", "PRAGMA integrity_check") == [("ok",)]
    reader.sh("""
        primacy down --dir encrypted
        if primacy restore ./encrypted-archive --output without-key.db; then false; fi
    """)
    reader.run_through("--isolate")
    reader.sh("primacy down --dir staging")


@prepares("topics/restore-in-place.md")
def restore_in_place(reader):
    use_found_position(reader)
    reader.replace("--in-place", "--in-place --yes")
    output = reader.run_through("backup find")
    assert rows(reader, ORDERS) == [(1,), (2,)]
    reader.replace("1/14", re.findall(r"history ends at (\d+/\d+)", output)[0])
    reader.finish()
    tables = "SELECT name FROM sqlite_schema WHERE name = 'orders'"
    assert rows_of_file(reader, "discarded.db", tables) == rows(reader, tables) == []


@prepares("topics/sharding.md#backups")
def sharded_backups(reader):
    use_single_nodes(reader)
    reader.replace(
        "primacy backup create",
        """primacy shard table orders --key id --by hash
        primacy sql -c 'CREATE TABLE orders (id INTEGER PRIMARY KEY)' \\
            -c 'INSERT INTO orders VALUES (1), (2), (3), (4), (5), (6), (7), (8)'
        primacy backup create""",
    )
    orders = [(number,) for number in range(1, 9)]
    reader.run_through("--from restored")
    assert rows(reader, ORDERS, "--config copy/s1/primacy.toml") == orders
    assert 0 < len(rows_of_file(reader, "restored/s2", ORDERS)) < len(orders)
    reader.sh("primacy down; primacy down --dir copy; mkdir s1 s2; cd s2")
    first = reader.run_before("primacy init").text
    reader.sh(first.replace("s1", "s2").replace("10.0.1.", "10.0.2."))
    start_deployment(reader)
    reader.sh("cd ../s1")
    reader.run_through("primacy init")
    start_deployment(reader)
    reader.finish()
    query(reader, "INSERT INTO orders VALUES (9)")
    assert rows(reader, ORDERS) == [*orders, (9,)]


@prepares("topics/disaster-recovery.md#keeping-copies-of-backups")
def backup_copies(reader):
    use_single_nodes(reader)
    assert "before-migration" in reader.run_through("backup list")
    reader.sh("primacy down --kill; rm -r archive")
    reader.finish()
    for path in ("latest.db", "earlier.db"):
        assert rows_of_file(reader, path, ORDERS) == [(1,), (2,)]


@prepares("manual/backups.md#restoring-one-table")
def restoring_a_table(reader, engine="sqlite"):
    """Each engine has one block of its own."""
    blocks = {
        "sqlite": ".dump",
        "postgresql": "STDIN",
        "mariadb": "mariadb-dump",
        "mysql": "mysqldump",
    }
    reader.sh(f"primacy up --engine {engine} --nodes 1 --backup ./archive")
    query(reader, "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (41), (42)")
    if engine == "postgresql":  # A plain `COPY orders` would omit this column.
        query(reader, "ALTER TABLE orders ADD twice int GENERATED ALWAYS AS (2 * id) STORED")
    query(reader, "DELETE FROM orders WHERE id = 41")
    query(reader, "INSERT INTO orders VALUES (43)")
    reader.replace('find "DELETE FROM orders"', 'find "DELETE FROM orders" | tee /tmp/found')
    reader.replace("--to-position 1/9", "$(grep -o -m 1 -e '--to-position [0-9/]*' /tmp/found)")
    for each, fragment in blocks.items():
        (reader.run_through if each == engine else reader.leave_out)(fragment)
    reader.finish()
    for table, expected in (("orders_before", ["41", "42"]), ("orders", ["42", "43"])):
        assert re.findall(r"4\d", query(reader, f"SELECT id FROM {table} ORDER BY id")) == expected
