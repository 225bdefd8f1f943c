"""Seeded property tests: sites converge under any delivery order and duplication."""

import random

import pytest
from tests.unit.engines.sqlite.merge.sites import deliver_some, exchange, run_transaction
from tests.unit.engines.sqlite.storage.pair import OldClock

from primacy.multiprimary.site import MergeStopped

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 100))]
RULES = {"n": "counter", "s": "set", "hi": "max", "lo": "min", "m": "multi-value"}
RULES |= {"c": "callback:join", "v": "lww"}
SCHEMA = (
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v, n DEFAULT 0, s DEFAULT '[]', hi REAL, lo, m, c)",
    "CREATE TABLE totals(name TEXT PRIMARY KEY, n INTEGER) WITHOUT ROWID",
    "CREATE TABLE events(id INTEGER PRIMARY KEY AUTOINCREMENT, n)",
    "CREATE TRIGGER note BEFORE INSERT ON totals BEGIN INSERT INTO events(n) VALUES(NEW.n); END",
    "INSERT INTO t(id) VALUES(0), (1)",
)
COUNT = "INSERT INTO totals VALUES('all', ?) ON CONFLICT DO UPDATE SET n = n + excluded.n"


def random_write(rng):
    key, value, column = rng.randrange(3), rng.randrange(-2, 5), rng.choice(list(RULES))
    assignments = [
        f"{column} = {value}",
        f"{column} = NULL",
        f"v = 'v{value}', m = {value}, c = {value}, hi = {value}, lo = {value}",
        f"n = coalesce(n, 0) + {value}",
        f"s = json_insert(s, '$[#]', {value})",
        "s = json_remove(s, '$[0]')",
    ]
    others = [
        f"DELETE FROM t WHERE id = {key}",
        f"INSERT INTO t(id, {column}) VALUES({key}, {value})",
        f"INSERT INTO t(id, n, s) VALUES({key}, {value}, '[3, {value}]')",
        f"REPLACE INTO t(id, v) VALUES({key}, {value})",
        f"UPDATE OR REPLACE t SET id = {rng.randrange(3)} WHERE id = {key}",
    ]
    return rng.choice([f"UPDATE t SET {it} WHERE id = {key}" for it in assignments] * 2 + others)


def random_schema_change(rng):
    table, column, key = rng.choice("xy"), rng.choice("pq"), rng.randrange(2)
    return rng.choice(
        [
            f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, {column} TEXT DEFAULT 7)",
            f"ALTER TABLE {table} ADD COLUMN {column} TEXT DEFAULT 7",
            f"INSERT INTO {table}(id) VALUES({key})",
            f"UPDATE {table} SET {column} = {rng.randrange(9)}",
            f"DELETE FROM {table} WHERE id = {key}",
        ]
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_sites_converge_and_counters_are_exact(make_sites, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(OldClock, "wall_s", lambda _: 1e9 + rng.uniform(0, 20))
    # Concurrent writes can put any value under any rule. Without this check that happens often.
    monkeypatch.setattr("primacy.engines.sqlite.storage.merge.requests._VALUES_NEEDED", {})
    sites = make_sites(*SCHEMA, names="abc")
    for column, rule in RULES.items():
        sites[0].site.set_rule("t", column, rule)
    sites[1].site.set_rule("totals", "", "counter")
    exchange(*sites)
    amounts = []
    for step in range(1, 201):
        site, choice = rng.choice(sites), rng.random()
        if choice < 0.15:
            deliver_some(rng, site, sites)
        elif choice < 0.25:
            amounts.append(rng.randrange(-9, 99))
            site.run(COUNT, amounts[-1:])
        elif choice < 0.35 and seed % 2:
            site.site.set_rule("t", rng.choice("vnsmc"), rng.choice(list(RULES.values())))
        else:
            makers = rng.choices([random_write, random_schema_change], [4, 1], k=rng.randint(1, 3))
            run_transaction(rng, site, [make(rng) for make in makers])
        if step % 40 == 0:
            exchange(*sites)
    assert sites[0].execute("SELECT n FROM totals") == [(sum(amounts),)]
    assert sites[0].execute("SELECT n FROM events ORDER BY n") == [(n,) for n in sorted(amounts)]
    assert all(site.losses() for site in sites)


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_converge_while_one_site_renames_and_drops(make_sites, seed):
    rng = random.Random(seed)
    table = "CREATE TABLE x(id INTEGER PRIMARY KEY, p, q)"
    sites = make_sites(table, names="abc", accepts_drops=True)
    for step in range(1, 121):
        (table, other), (column, second) = rng.sample("xy", 2), rng.sample("pqr", 2)
        migrations = [
            f"ALTER TABLE {table} RENAME TO {other}",
            f"ALTER TABLE {table} RENAME {column} TO {second}",
            f"ALTER TABLE {table} DROP {column}",
            f"ALTER TABLE {table} ADD {column} DEFAULT {step}",
            f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, p, q)",
            f"DROP TABLE {table}",
        ]
        writes = [
            f"INSERT INTO {table}(id, {column}) VALUES({rng.randrange(3)}, {step})",
            f"UPDATE {table} SET {second} = {step}",
        ]
        run_transaction(rng, rng.choice(sites), writes)
        if rng.random() < 0.4:
            run_transaction(rng, sites[0], rng.choices(migrations, [2, 3, 2, 3, 3, 1]))
        if rng.random() < 0.2:
            deliver_some(rng, rng.choice(sites), sites)
        if step % 20 == 0:
            exchange(*sites)


@pytest.mark.parametrize("seed", SEEDS)
def test_concurrent_renames_converge_or_stop_the_link(make_sites, seed):
    rng = random.Random(seed)
    sites = make_sites("CREATE TABLE x(id INTEGER PRIMARY KEY, p)", names="abc"[: 2 + seed % 2])
    for step in range(1, 61):
        site = rng.choice(sites)
        ((table,),) = site.execute("SELECT name FROM sqlite_schema WHERE name GLOB 'x*'")
        column = site.run(f"SELECT * FROM {table}").columns[1]
        statements = [f"INSERT INTO {table}({column}) VALUES({step})"]
        if rng.random() < 0.3:
            old, letter = rng.choice([("", "x"), (column, "p")])
            statements.append(f"ALTER TABLE {table} RENAME {old} TO {letter}{rng.randrange(9)}")
        run_transaction(rng, site, statements)
        try:
            deliver_some(rng, rng.choice(sites), sites) if step % 5 else exchange(*sites)
        except MergeStopped as error:
            assert "one site renamed" in error.what  # noqa: PT017 - a stop is optional.
            return
