"""A small schema with NULLs, collations, decimals, an empty shard and rows that are being moved."""

from contextlib import contextmanager
from random import Random

from msgspec.structs import replace
from tests.integration.sharding.queries.harness import SHARDS

from primacy.sharding.map.model import KeyRange, Keyspace, Table
from primacy.sharding.map.ranges import even_keyspace

TABLES = [
    Table(name="customers", scheme="hash", key="id", keyspace="hash"),
    Table(name="orders", scheme="hash", key="customer", keyspace="hash"),
    Table(name="events", scheme="range", key="id", keyspace="range"),
    Table(name="regions", scheme="reference"),
    Table(name="tickets", scheme="hash", key="id", keyspace="hash"),
    Table(name="tokens", scheme="reference"),
    Table(name="readings", scheme="hash", key="value", keyspace="hash"),
    Table(name="samples", scheme="hash", key="id", keyspace="hash"),
    Table(name="projects", scheme="range", key="org", keyspace="range"),
    Table(name="tasks", scheme="range", key="org", keyspace="range"),
]
KEYSPACES = {
    "hash": even_keyspace(SHARDS),
    "range": Keyspace((KeyRange(b"", "s1"),), pending=(("10", "s2"), ("1000", "s3"))),
}
FILLED = ("customers", "orders", "events", "regions", "notes")
WORDS = ["ann", "Ann", "bob", "BOB", "Zoe", "émile", "_x", "", "o'hara", '100% "a\\b"', "NULL", "7"]


def schema(engine):
    collation, serial, random = {
        "sqlite": ("NOCASE", "integer PRIMARY KEY", "random()"),
        "postgresql": ('"und-x-icu"', "int GENERATED ALWAYS AS IDENTITY PRIMARY KEY", "random()"),
    }.get(engine, ("utf8mb4_unicode_ci", "int AUTO_INCREMENT PRIMARY KEY", "uuid()"))
    plain = "varchar(20) COLLATE utf8mb4_bin" if engine.startswith("m") else "text"
    rest = (
        f"n int, amount decimal(10,2), name varchar(20) COLLATE {collation}, tag {plain}, day date"
    )
    return [
        *(
            f"CREATE TABLE {each} (id int PRIMARY KEY, customer int, {rest})"
            for each in FILLED
            if each != "orders"
        ),
        f"CREATE TABLE orders (id int, customer int, {rest}, PRIMARY KEY (customer, id))",
        f"CREATE TABLE tickets (id {serial}, title text, details json)",
        f"CREATE TABLE tokens (id {serial}, n int, "
        f"secret varchar(40) DEFAULT ({random}), seen varchar(40), day date)",
        *["CREATE TABLE readings (value real)"] * (engine == "sqlite"),
        f"CREATE TABLE samples (id int PRIMARY KEY, data json{'b' * (engine == 'postgresql')})",
        "CREATE TABLE projects (org int, id int, name varchar(9), PRIMARY KEY (org, id))",
        "CREATE TABLE tasks (org int, project int,"
        " FOREIGN KEY (org, project) REFERENCES projects (org, id))",
        "CREATE TABLE _primacy_shard_hidden (k int PRIMARY KEY)",
        "CREATE VIEW customer_names AS SELECT id, name FROM customers",
        "CREATE VIEW spending AS SELECT c.id, c.name, sum(o.amount) AS total "
        "FROM customers c JOIN orders o ON o.customer = c.id GROUP BY c.id",
    ]


def _insert(pair, table):
    return (
        f"INSERT INTO {table} VALUES ({', '.join(['?' if pair.engine == 'sqlite' else '%s'] * 7)})"
    )


def fill(pair):
    random = Random(1)
    with pair.atomic(), pair.whole.transaction():
        for table, count in zip(FILLED, (14, 36, 18, 5, 4), strict=True):
            rows = [_row(random, number) for number in range(1, count + 1)]
            pair.execute(f"DELETE FROM {table}")
            pair.router.run_many(_insert(pair, table), rows, pair.map, pair)
            pair.whole.execute(f"DELETE FROM {table}")
            for row in rows:
                pair.whole.execute(_insert(pair, table), row)


def _row(random, number):
    values = (
        random.randint(-2, 6),
        str(random.randint(-20, 400) / 4),
        random.choice(WORDS),
        random.choice(WORDS),
        f"2024-0{random.randint(1, 3)}-1{random.randint(0, 2)}",
    )
    return number, random.randint(3, 17), *(None if random.random() < 0.2 else v for v in values)


@contextmanager
def rows_in_transit(pair):
    """Copy the customers and orders of s1 to s2, as a move does before its cutover."""
    source, target, before = pair.sessions["s1"], pair.sessions["s2"], pair.map
    keys = source.query("SELECT id FROM customers UNION SELECT customer FROM orders")
    hidden = dict.fromkeys(("customers", "orders"), "_primacy_shard_hidden")
    with target.transaction():
        target.execute(
            f"INSERT INTO _primacy_shard_hidden VALUES {', '.join(f'({k})' for (k,) in keys)}"
        )
        for table in hidden:
            for row in source.query(f"SELECT * FROM {table}"):
                target.execute(_insert(pair, table), row)
    pair.map = replace(before, hidden={"s2": hidden})
    try:
        yield
    finally:
        pair.map = before
        for table, key in (("customers", "id"), ("orders", "customer")):
            target.execute(
                f"DELETE FROM {table} WHERE {key} IN (SELECT k FROM _primacy_shard_hidden)"
            )
        target.execute("DELETE FROM _primacy_shard_hidden")


SUMMER_TIME_ZONE = "Europe/Berlin"
SUMMER_TIME_ROWS = (
    "time_zone VALUES (1, 'N')",
    f"time_zone_name VALUES ('{SUMMER_TIME_ZONE}', 1)",
    "time_zone_transition_type VALUES (1, 0, 3600, 0, 'CET'), (1, 1, 7200, 1, 'CEST')",
    "time_zone_transition VALUES (1, 1711846800, 1), (1, 1729990800, 0)",
)
"""That zone in 2024, for the time zone tables of MariaDB and MySQL, which start out empty."""
