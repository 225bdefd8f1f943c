"""Generates scripts with foreign keys, conflict clauses, triggers and drops, and judges them.

After each statement, the server must have the rows of a plain file, whose foreign keys are off, or
it must have refused and changed nothing. The one exception is an explicit DELETE or UPDATE of a row
that has children, after which it must have the rows of a file whose foreign keys are on.

The file uses the server's own release of SQLite, since releases differ in the violations they find.
"""

import random
import sqlite3
from collections import Counter
from contextlib import closing

import apsw

TABLES = ("a", "b", "c", "d")
ACTIONS = ("CASCADE", "CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "NO ACTION")
CLAUSES = ("", "", "OR REPLACE", "OR REPLACE", "OR IGNORE")
STEPS = 40


def definition(rng, table):
    """A table whose parent is any table, including itself and those that come later."""

    def conflict():
        return rng.choice(("", "", "ON CONFLICT REPLACE", "ON CONFLICT IGNORE"))

    key = f"REFERENCES {rng.choice(TABLES)} ({rng.choice(('id', 'id', 'u'))})"
    key += f" ON DELETE {rng.choice(ACTIONS)} ON UPDATE {rng.choice(ACTIONS)}"
    key += rng.choice(("", "", " DEFERRABLE INITIALLY DEFERRED"))
    columns = f"id INTEGER PRIMARY KEY {conflict()}, u INT UNIQUE {conflict()}, p DEFAULT 1 {key}"
    return f"CREATE TABLE {table} ({columns}) {rng.choice(('', '', 'WITHOUT ROWID'))}"


def write(rng, table, *more_values):
    def value():
        return rng.choice((*"123456", *more_values))

    row = f"({value()}, {value()}, {rng.choice((value(), 'NULL'))})"
    column, clause = rng.choice(("id", "u", "p")), rng.choice(CLAUSES)
    return rng.choice(
        (
            f"INSERT {clause} INTO {table} VALUES {row}",
            f"INSERT {clause} INTO {table} VALUES {row}, ({value()}, {value()}, NULL)",
            f"REPLACE INTO {table} VALUES {row}",
            f"UPDATE {clause} {table} SET {column} = {value()} WHERE id = {value()}",
            f"DELETE FROM {table} WHERE id = {value()}",
        )
    )


def trigger(rng, number):
    event = rng.choice(("INSERT", "UPDATE", "DELETE"))
    row = "old.id" if event == "DELETE" else "new.id"
    steps = [write(rng, rng.choice(TABLES), row) for _ in range(rng.randint(1, 2))]
    body = rng.choice((steps, steps, [f"INSERT INTO audit VALUES ({row})"]))
    when, table = rng.choice(("BEFORE", "AFTER", "INSTEAD OF")), rng.choice(TABLES)
    target = "v" if when == "INSTEAD OF" else table
    return f"CREATE TRIGGER t{number} {when} {event} ON {target} BEGIN {'; '.join(body)}; END"


def dump(rng):
    """A script that creates and fills the tables in any order."""
    lines = ["CREATE TABLE audit (id)", "CREATE VIEW v (id, u, p) AS VALUES (1, 1, 1), (2, 2, 2)"]
    for table in rng.sample(TABLES, len(TABLES)):
        rows = ", ".join(f"({n}, {n}, {rng.randint(1, 4)})" for n in range(1, 5))
        lines += [definition(rng, table), f"INSERT INTO {table} VALUES {rows}"]
    return ";\n".join(lines + [trigger(rng, n) for n in range(rng.randint(0, 6))])


def statements(rng):
    for _ in range(STEPS):
        table = rng.choice(TABLES)
        if rng.random() < 0.06:
            yield f"DROP TABLE {table}"
            yield definition(rng, table)
        else:
            yield write(rng, rng.choice((table, table, table, "v")))


def rows_of(connection):
    names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
    return {
        name: sorted(connection.execute(f"SELECT * FROM {name}"), key=repr)
        for (name,) in names
        if name in (*TABLES, "audit")
    }


def on_file(image, sql, *, foreign_keys):
    """Return the rows and the image after a statement, or None twice after an error.

    The third value says whether it has explicitly deleted a row with children, or changed its key.
    Triggers find that out, since neither REPLACE nor DROP TABLE fires them.
    """
    with closing(apsw.Connection(":memory:")) as file:
        file.deserialize("main", image)
        file.execute(f"PRAGMA foreign_keys = {foreign_keys}")
        explicit = []
        file.create_scalar_function("note", lambda: explicit.append(True))
        keys = file.execute(
            "SELECT name, [table], [to] FROM sqlite_schema, pragma_foreign_key_list(name)"
            " WHERE [table] IN (SELECT name FROM sqlite_schema)"
        )
        for child, parent, column in [] if foreign_keys else keys.fetchall():
            for event in ("DELETE", f"UPDATE OF {column}"):
                file.execute(
                    f"CREATE TEMP TRIGGER [{child} {event}] AFTER {event} ON {parent}"
                    f" BEGIN SELECT note() FROM {child} WHERE p = old.{column}; END"
                )
        try:
            file.execute(sql)
        except apsw.Error:
            return None, None, bool(explicit)
        return rows_of(file), file.serialize("main"), bool(explicit)


def compare(seed, connection):
    """Run a seed's script on an empty database in autocommit mode, and count the outcomes."""
    rng, outcomes = random.Random(seed), Counter()
    script = dump(rng)
    connection.executescript(script)
    with closing(apsw.Connection(":memory:")) as file:
        file.execute(script)
        rows, image = rows_of(file), file.serialize("main")
    assert rows_of(connection) == rows, script
    for sql in statements(rng):
        script += f";\n{sql}"
        expected, after, is_explicit = on_file(image, sql, foreign_keys=0)
        try:
            connection.execute(sql)
        except sqlite3.DatabaseError as error:
            is_protected = "ON DELETE action" in str(error)
            # Any other error must be one that a file with foreign keys has too.
            if not is_protected and on_file(image, sql, foreign_keys=1)[0] is not None:
                raise AssertionError(f"seed {seed}:\n{script}") from error
            outcomes[f"refused {sql[:4]}" if is_protected else "failed"] += 1
        else:
            if is_explicit:
                expected, after, _ = on_file(image, sql, foreign_keys=1)
            outcomes["explicit" if is_explicit else "equal"] += 1
            rows, image = expected, after
        assert rows_of(connection) == rows, f"seed {seed}:\n{script}"
    return outcomes
