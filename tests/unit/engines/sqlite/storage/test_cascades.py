"""A REPLACE or a DROP TABLE runs no foreign key action unless the client has asked for that."""

import pytest

from primacy.errors import Rejected

PARENT = "CREATE TABLE p (id INTEGER PRIMARY KEY, u UNIQUE)"
CHILD = "CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)"
REPLACE = "REPLACE INTO p VALUES (1, 'a')"
ON_VIEW = "CREATE VIEW v AS SELECT 1; CREATE TRIGGER t INSTEAD OF INSERT ON v BEGIN {} END"
FIRE = "INSERT INTO v VALUES (1)"


def build(pair, parent=PARENT, child=CHILD, more=""):
    rows = "INSERT INTO p VALUES (1, 'a'), (2, 'b')", "INSERT INTO c (p) VALUES (1)"
    pair.together(parent, child, *rows, *filter(None, more.replace("; C", "\nC").split("\n")))


def children(pair):
    return pair.run("SELECT count(*) FROM c WHERE p = 1").rows[0][0]


@pytest.mark.parametrize(
    ("schema", "sql"),
    [
        ({}, REPLACE),
        ({}, "INSERT OR REPLACE INTO p VALUES (1, 'a') RETURNING id"),
        ({}, "WITH n AS (SELECT 2, 'b' UNION ALL SELECT 1, 'a') REPLACE INTO p SELECT * FROM n"),
        ({}, "UPDATE OR REPLACE p SET u = 'a' WHERE id = 2"),
        ({}, "DROP TABLE p"),
        ({"parent": f"{PARENT} WITHOUT ROWID"}, REPLACE),
        ({"parent": PARENT[:-1] + " ON CONFLICT REPLACE)"}, "INSERT INTO p VALUES (3, 'a')"),
        ({"child": CHILD.replace("CASCADE", "SET NULL")}, REPLACE),
        ({"child": CHILD[:-1] + ", twice AS (p * 2))"}, REPLACE),
        ({"more": ON_VIEW.format(f"{REPLACE};")}, FIRE),
        ({"more": ON_VIEW.format("INSERT INTO p VALUES (1, 'a');")}, "REPLACE INTO v VALUES (1)"),
        ({"more": "PRAGMA recursive_triggers = ON"}, REPLACE),
        (
            {
                "more": "CREATE VIRTUAL TABLE f USING fts4(a);"
                " CREATE TRIGGER t BEFORE DELETE ON c BEGIN INSERT INTO f VALUES (1); END"
            },
            REPLACE,
        ),
    ],
)
def test_an_implicit_deletion_cascades_only_on_request(pair, schema, sql):
    build(pair, **schema)
    for _ in range(2):  # The second time, the plan is cached.
        with pytest.raises(Rejected, match=r"rows of c .*foreign_keys = OFF.*foreign_keys = ON"):
            pair.run(sql)
        assert children(pair) == 1
    pair.run("PRAGMA foreign_keys = ON")
    pair.run(sql)
    assert children(pair) == 0
    pair.assert_equal()


@pytest.mark.parametrize("sql", [REPLACE, "DROP TABLE p"])
def test_temporary_tables_are_protected(pair, sql):
    build(pair, *(each.replace("TABLE", "TEMP TABLE") for each in (PARENT, CHILD)))
    with pytest.raises(Rejected, match="rows of c"):
        pair.run(sql)
    assert children(pair) == 1


def test_rows_of_the_same_table_are_protected_until_it_is_dropped(pair):
    pair.run("CREATE TABLE c (id INTEGER PRIMARY KEY, p REFERENCES c ON DELETE CASCADE)")
    pair.run("INSERT INTO c VALUES (1, NULL), (2, 1), (3, 3)")
    with pytest.raises(Rejected, match="rows of c"):
        pair.run("REPLACE INTO c VALUES (1, NULL)")
    pair.run("REPLACE INTO c VALUES (3, 3)")
    pair.run("DROP TABLE c")


@pytest.mark.parametrize(
    ("more", "sql", "left"),
    [
        ("", "REPLACE INTO p VALUES (2, 'b')", 1),
        ("", "INSERT INTO p VALUES (1, 'c') ON CONFLICT DO UPDATE SET u = 'c'", 1),
        (ON_VIEW.format("REPLACE INTO p VALUES (2, 'b'); DELETE FROM c;"), FIRE, 0),
        (ON_VIEW.format(f"DELETE FROM p WHERE id = 1; {REPLACE};"), FIRE, 0),
        (
            "PRAGMA recursive_triggers = ON; CREATE TABLE audit (a);"
            " CREATE TRIGGER t AFTER DELETE ON p BEGIN INSERT INTO audit VALUES (1); END",
            "REPLACE INTO p VALUES (2, 'b')",
            1,
        ),
    ],
)
def test_other_effects_are_allowed(pair, more, sql, left):
    build(pair, more=more)
    pair.run(sql)
    assert children(pair) == left
    pair.assert_equal()
