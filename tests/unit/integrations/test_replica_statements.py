"""Which statements may go to a replica, and which leave state on their connection."""

import pytest

from primacy.integrations.replicas.statements import effects_of


@pytest.mark.parametrize(
    ("engine", "sql", "expected"),
    [
        ("postgresql", "(SELECT \"update\", 'for update' FROM t) -- into", "only_reads"),
        ("postgresql", "SELECT replace(a, 'b', 'c'), f(x := 1) FROM t", "only_reads"),
        ("postgresql", "SELECT * FROM (SELECT 1 FROM t FOR KEY SHARE) s", ""),
        ("postgresql", "WITH d AS (DELETE FROM t RETURNING *) SELECT * FROM d", ""),
        ("postgresql", "UPDATE t SET a = 'set_config(1); SET b = 2'", ""),
        ("postgresql", "SET LOCAL search_path = a", ""),
        ("postgresql", "UPDATE t SET a = 1; /* */ set role b", "sets_state"),
        ("postgresql", "SELECT pg_catalog.\"set_config\"('a.b', '1', false)", "sets_state"),
        ("postgresql", "SELECT 1 INTO TEMP t", "sets_state"),
        ("postgresql", "DO $$ BEGIN END $$", "runs_code"),
        ("mysql", "/*!40101 SET LOCAL time_zone = '+01:00' */", "sets_state"),
        ("mysql", "UPDATE t SET a = @a := 1", "sets_state"),
        ("postgresql", "UPDATE pg_catalog.pg_settings SET setting = 'a'", "sets_state"),
        ("mariadb", "BEGIN NOT ATOMIC SET @a = 1; END", "runs_code"),
        ("mysql", "EXECUTE prepared", "runs_code"),
        ("mysql", "SELECT @@session.last_insert_id", ""),
        ("mysql", "SELECT @@read_only, 'a@b'", "only_reads"),
        ("mysql", "USE other", "sets_state"),
        ("mysql", "SELECT 1 FROM t LOCK IN SHARE MODE", ""),
        ("mariadb", "SELECT NEXT VALUE FOR s", ""),
        ("sqlite", "PRAGMA case_sensitive_like(1)", "sets_state"),
        ("sqlite", "PRAGMA foreign_keys = ON", ""),
    ],
)
def test_effects_of_a_statement(engine, sql, expected):
    effects = effects_of(sql, engine)._asdict()
    assert "".join(name for name, value in effects.items() if value is True) == expected


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO s.\"a-b\" (c) VALUES (F /**/ (1), 'g()')", {"values", "f"}),
        ('CREATE TABLE t AS SELECT "my f"()', {"my f"}),
        ("CREATE TABLE t (a int DEFAULT f())", set()),
    ],
)
def test_functions_that_a_statement_calls(sql, expected):
    assert effects_of(sql, "postgresql").functions == expected


def test_each_page_of_a_query_has_the_same_names():
    names = effects_of('SELECT $1 FROM "T", U OFFSET 120', "postgresql").names
    assert names == {"select", "from", "T", "u", "offset"}
