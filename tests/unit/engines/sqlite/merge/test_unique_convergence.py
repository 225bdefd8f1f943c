"""Seeded property tests: which rows are withheld does not depend on the order of delivery."""

import random
from contextlib import closing, suppress

import apsw
import msgspec
import pytest
from tests.unit.engines.sqlite.merge.sites import deliver_some, exchange, run_transaction
from tests.unit.engines.sqlite.storage.pair import OldClock

from primacy.engines.sqlite.storage.merge.checksums import object_definitions
from primacy.engines.sqlite.storage.merge.rows import Instance, is_pinned
from primacy.errors import Rejected

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 100))]
TABLES = {
    "users": """(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT COLLATE NOCASE UNIQUE,
        a INT, b INT, doc TEXT, UNIQUE(a, b) ON CONFLICT REPLACE)""",
    "posts": "(id INTEGER PRIMARY KEY, author REFERENCES users, reply REFERENCES posts, slug)",
    "likes": "(post REFERENCES posts, n INT, token UNIQUE, PRIMARY KEY(post, n)) WITHOUT ROWID",
}
INDEXES = {
    "by_b": "UNIQUE INDEX by_b ON users(b DESC) WHERE a > 1",
    "by_doc": "INDEX by_doc ON users(json_extract(doc, '$.x'))",
    "by_slug": "UNIQUE INDEX by_slug ON posts(lower(slug))",
    "by_author": "UNIQUE INDEX by_author ON posts(author, slug COLLATE RTRIM)",
}


def random_writes(rng):
    def text():
        return rng.choice(["NULL", "'a'", "'A'", "'a '", "'b'", "'c'", f"'{rng.randrange(9)}'"])

    def number():
        return rng.choice(["NULL", 0, 1, 2, 3])

    def some(table):
        return f"(SELECT id FROM {table} ORDER BY abs(id * {rng.randrange(99)} % 7) LIMIT 1)"

    key, user, post = rng.choice(["NULL", rng.randrange(6)]), some("users"), some("posts")
    doc, verb = rng.choice(["'{}'", "NULL", "''"]), rng.choice(["INSERT"] * 4 + ["REPLACE"])
    inserts = [
        [f"{verb} INTO users VALUES({key}, {text()}, {number()}, {number()}, {doc})"],
        [f"{verb} INTO posts VALUES({key}, {user}, {rng.choice([post, 'NULL'])}, {text()})"],
        [f"{verb} INTO likes VALUES({post}, {rng.randrange(2)}, {text()})"],
    ]
    others = [
        [f"UPDATE users SET name = {text()} WHERE id = {user}"],
        [f"UPDATE users SET {rng.choice('ab')} = {number()}, doc = {doc} WHERE id = {user}"],
        [f"UPDATE posts SET slug = {text()} WHERE id = {post}"],
        [f"UPDATE posts SET author = {user}, reply = {some('posts')} WHERE id = {post}"],
        [f"UPDATE users SET name = {new} WHERE name = {old}" for old, new in _SWAP],
        [f"DELETE FROM likes WHERE post = {post}", f"DELETE FROM posts WHERE id = {post}"],
        [f"DELETE FROM posts WHERE author = {user}", f"DELETE FROM users WHERE id = {user}"],
    ]
    return rng.choice(inserts * 2 + others)


_SWAP = [("'a'", "'swap'"), ("'b'", "'a'"), ("'swap'", "'b'")]


def rebuild(table):
    return [
        f"CREATE TABLE new{TABLES[table]}",
        f"INSERT INTO new SELECT * FROM {table}",
        f"DROP TABLE {table}",
        f"ALTER TABLE new RENAME TO {table}",
    ]


def review_one(rng, site):
    if found := site.site.conflicts(only_withheld=True):
        record = rng.choice(found)
        column = {"users": "name", "posts": "slug", "likes": "token"}[record.table]
        with suppress(Rejected):
            if rng.random() < 0.2:
                site.site.discard(record.id)
            else:
                site.site.restore(record.id, rng.choice([{}, {column: rng.choice("abcdefgh")}]))


def visible_rows(site):
    found = {}
    for table in TABLES:
        result, width = site.run(f"SELECT * FROM {table}"), 1 + (table == "likes")
        for row in result.rows:
            found[table, *row[:width]] = dict(zip(result.columns[width:], row[width:], strict=True))
    return found


def expected_rows(site):
    """Decide from scratch: insert all rows into an empty database, parents and older rows first."""
    rows, visible, hidden = visible_rows(site) | site.withheld(), {}, set()
    instances = dict.fromkeys(rows, (Instance(0),))
    for table, key, data in site.execute("SELECT tbl, key, data FROM _primacy_site_versions"):
        row = (table, *msgspec.msgpack.decode(key))
        assert row in rows, "a row has a state, but is neither visible nor withheld"
        instances[row] = msgspec.msgpack.decode(data, type=list[Instance])
    schema = "SELECT sql FROM sqlite_schema WHERE sql NOT NULL AND tbl_name IN (?, ?, ?)"
    order = {row: (list(TABLES).index(row[0]), instances[row][0].inserted, row) for row in rows}
    with closing(apsw.Connection(":memory:")) as scratch:
        for (sql,) in site.execute(f"{schema} ORDER BY type DESC", tuple(TABLES)):
            scratch.execute(sql)
        for row in sorted(rows, key=order.get):
            values, cells = rows[row], (*row[1:], *rows[row].values())
            parents = {("users", values.get("author")), ("posts", values.get("reply"))}
            parents |= {("posts", row[1])} if row[0] == "likes" else set()
            if hidden.isdisjoint(parents) and not is_pinned(instances[row]):
                with suppress(apsw.ConstraintError, apsw.SQLError):
                    marks = ", ".join("?" * len(cells))
                    scratch.execute(f"INSERT OR ABORT INTO {row[0]} VALUES({marks})", cells)
                    visible[row] = values
            if row not in visible:
                hidden.add(row)
    return visible


@pytest.mark.parametrize("seed", SEEDS)
def test_visible_rows_are_a_function_of_the_merged_state(make_sites, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(OldClock, "wall_s", lambda _: 1e9 + rng.uniform(0, 20))
    schema = [f"CREATE TABLE {name}{definition}" for name, definition in TABLES.items()]
    first = "INSERT INTO users(id, name) VALUES(0, 'a'), (1, 'b')"
    *sites, late = make_sites(
        *schema, f"CREATE {INDEXES['by_slug']}", first, names="abcd", accepts_drops=True
    )
    for number, site in enumerate(sites[:2], 2):  # Not every seed makes a collision by chance.
        site.run(f"INSERT INTO users(id, name) VALUES({number}, 'c')")
    sites[0].pull(sites[1])
    assert sites[0].withheld()
    for step in range(1, 121):
        site, choice, index = rng.choice(sites), rng.random(), rng.choice(list(INDEXES))
        if choice < 0.2:
            deliver_some(rng, site, sites)
            if site.execute("SELECT 1 FROM sqlite_schema WHERE name = 'new'"):
                site.pull(sites[0])  # A link never delivers a part of a transaction.
        elif choice < 0.26:
            review_one(rng, site)
        elif choice < 0.28 and seed % 3 == 1:
            sites[0].together("PRAGMA foreign_keys = OFF")
            sites[0].together(*rebuild(rng.choice(list(TABLES))))
        else:
            changes = [f"CREATE {INDEXES[index]}"] * 2 + [f"DROP INDEX {index}"]
            statements = [sql for _ in range(rng.randint(1, 5)) for sql in random_writes(rng)]
            statements += [rng.choice(changes)] if choice < 0.4 else []
            before = site.site.withheld_ids()
            run_transaction(rng, site, statements)
            kept = {each.id for each in site.site.conflicts(limit=10_000)}
            assert kept.issuperset(before), "a local write has released a row"
        assert visible_rows(site) == expected_rows(site)
        if step % 40 == 0:
            exchange(*sites)
    exchange(*sites, late)


def change_schema(rng, site, statements):
    """SQLite accepts views of missing tables, but then refuses all renames, so drop those."""
    run_transaction(rng, site, statements)
    for (view,) in site.execute("SELECT name FROM sqlite_schema WHERE type = 'view'"):
        try:
            site.run(f"SELECT * FROM {view}")
        except apsw.SQLError:
            site.run(f"DROP VIEW {view}")


@pytest.mark.parametrize("seed", SEEDS)
def test_objects_converge_while_one_site_renames_and_drops(make_sites, seed):
    rng = random.Random(seed)
    table = "CREATE TABLE x(id INTEGER PRIMARY KEY, p, q)"
    sites = make_sites(table, names="abc", accepts_drops=True)
    for step in range(1, 101):
        (table, other), (column, second) = rng.sample("xy", 2), rng.sample("pqr", 2)
        name, value = rng.choice("ij"), rng.choice([1, 2, 3, "''"])
        migrations = [
            f"ALTER TABLE {table} RENAME TO {other}",
            f"ALTER TABLE {table} RENAME {column} TO {second}",
            f"ALTER TABLE {table} DROP {column}",
            f"ALTER TABLE {table} ADD {column}",
            f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, p, q)",
            f"DROP TABLE {table}",
        ]
        objects = [
            f"CREATE UNIQUE INDEX {name} ON {table}({column})",
            f"CREATE UNIQUE INDEX {name} ON {table}(abs({column})) WHERE {second} IS NULL",
            f"CREATE INDEX {name} ON {table}(json({column}))",
            f"CREATE VIEW {name} AS SELECT {table}.{column} AS c FROM {table}",
            f"DROP INDEX {name}",
            f"DROP VIEW {name}",
        ]
        writes = [
            f"INSERT INTO {table}(id, {column}) VALUES({rng.randrange(5)}, {value})",
            f"UPDATE {table} SET {second} = {value} WHERE id = {rng.randrange(5)}",
            f"DELETE FROM {table} WHERE id = {rng.randrange(9)}",
        ]
        change_schema(rng, rng.choice(sites), [*writes, rng.choice(objects)])
        if rng.random() < 0.4:
            change_schema(rng, sites[0], rng.choices(migrations, [2, 3, 2, 3, 3, 1]))
        if rng.random() < 0.2:
            deliver_some(rng, rng.choice(sites), sites)
        if step % 10 == 0:
            exchange(*sites)
            first, *others = (object_definitions(each.execute) for each in sites)
            assert others == [first, first]
