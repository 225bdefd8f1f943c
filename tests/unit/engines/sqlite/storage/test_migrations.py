"""Migrations keep their data, and a client's pragmas replicate in every logging mode."""

from contextlib import closing

import pytest
from tests.unit.engines.sqlite.storage.pair import Pair

from primacy.engines.sqlite.storage import capture
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.errors import Rejected

CREATE, COPY = (
    "CREATE TABLE n (id INTEGER PRIMARY KEY, v NOT NULL)",
    "INSERT INTO n SELECT * FROM p",
)
SWAP = ("DROP TABLE p", "ALTER TABLE n RENAME TO p")
DECLARE = "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','f','f',0,'{}')"


@pytest.fixture(params=Logging)
def family(request, tmp_path):
    with closing(Pair(tmp_path, StorageSettings(logging=request.param, mixed_rows_min=1))) as pair:
        pair.together(
            "CREATE TABLE p (id INTEGER PRIMARY KEY, v)",
            "CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)",
            "INSERT INTO p VALUES (1, 'a')",
            "INSERT INTO c VALUES (1), (1)",
        )
        yield pair
        pair.assert_equal()


def children(pair):
    return pair.run("SELECT count(*) FROM c").rows[0][0]


@pytest.mark.parametrize(
    "steps",
    [
        (CREATE, COPY, "DROP TABLE p"),
        (CREATE, "INSERT INTO n VALUES (1, 'a')", "DROP TABLE p"),
        (CREATE, "INSERT INTO n VALUES (1, 'b')", *SWAP),
        ("CREATE TABLE n AS SELECT id, upper(v) FROM p", "DROP TABLE p"),
        ("ALTER TABLE p RENAME TO o", "CREATE TABLE p AS SELECT * FROM o", "DROP TABLE o"),
    ],
)
def test_a_rebuild_that_cascades_is_refused(family, steps):
    family.run("PRAGMA foreign_keys = ON")
    with pytest.raises(Rejected, match=r"rebuilding table.*foreign_keys = OFF"):
        family.together(*steps)
    family.writer.rollback()
    assert children(family) == 2


def test_a_plain_drop_cascades_if_the_client_has_turned_foreign_keys_on(family):
    family.run("PRAGMA foreign_keys = ON")
    family.together(CREATE, "DROP TABLE p")
    assert children(family) == 0


def test_foreign_keys_off(family):
    family.run("PRAGMA foreign_keys = OFF")
    family.together(CREATE, COPY, *SWAP, "INSERT INTO c VALUES (9)", "DELETE FROM p")
    family.together("CREATE TABLE g (p REFERENCES gone, v AS (p))", "INSERT INTO g VALUES (1)")
    assert children(family) == 3


def test_deferred_keys_may_repair_orphans(family):
    family.run("PRAGMA foreign_keys = OFF")
    family.run("DELETE FROM p")
    family.run("PRAGMA foreign_keys = ON")
    family.run("CREATE TABLE g (p REFERENCES p, v AS (p))")
    family.together(
        "PRAGMA defer_foreign_keys = ON", "INSERT INTO g VALUES (1)", "INSERT INTO p VALUES (1, 1)"
    )
    assert family.run("PRAGMA foreign_key_check").rows == []


@pytest.mark.parametrize(("keys", "parent"), [("OFF", "p"), ("ON", "o")])
def test_legacy_alter_table(family, keys, parent):
    family.run("CREATE VIEW v AS SELECT * FROM p")
    family.run(f"PRAGMA foreign_keys = {keys}")
    family.together("PRAGMA legacy_alter_table = ON", "ALTER TABLE p RENAME TO o")
    assert family.run("PRAGMA foreign_key_list(c)").rows[0][2] == parent


def test_a_dump_declares_only_virtual_tables(family):
    family.run("PRAGMA writable_schema = ON")
    for wrong in (
        "TABLE f (a)",
        "VIRTUAL TABLE f USING dbstat",
        "VIRTUAL TABLE main.f USING fts5(a)",
    ):
        with pytest.raises(Rejected):
            family.run(DECLARE.format(f"CREATE {wrong}"))
    family.together(
        DECLARE.format("CREATE VIRTUAL TABLE f USING fts3(a)"),
        "CREATE TABLE f_content (docid INTEGER PRIMARY KEY, c0a)",
        "CREATE TABLE f_segments (blockid INTEGER PRIMARY KEY, block)",
        "CREATE TABLE f_segdir (level, idx, start_block, leaves_end_block, end_block, root)",
        "CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq)",
        "DELETE FROM sqlite_sequence",
        "INSERT INTO sqlite_stat1 VALUES('c',NULL,'2')",
        "PRAGMA writable_schema = OFF",
        "INSERT INTO f VALUES ('tea')",
    )
    assert family.run("SELECT * FROM f WHERE a MATCH 'tea'").rows == [("tea",)]


def test_rows_of_a_logged_statement_do_not_count_toward_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(capture, "PAYLOAD_BYTES_MAX", 5000)
    with closing(Pair(tmp_path, StorageSettings(logging=Logging.STATEMENT))) as pair:
        pair.together("CREATE TABLE t (a)", "INSERT INTO t VALUES " + ",".join(["(1)"] * 50))
        assert pair.run("UPDATE t SET a = zeroblob(1000)").rows_affected == 50
        pair.assert_equal()
