"""Foreign keys delete nothing that a plain file would keep, and dumps load as they do there."""

import asyncio
import sqlite3
import subprocess
from collections import Counter
from contextlib import closing

import pytest
from tests.integration.sqlite.parity.foreign_key_scripts import compare
from tests.integration.sqlite.serving import Served, drop_everything

import primacy
from primacy.cli.main import exit_code_of

pytestmark = pytest.mark.integration

MEMBERS = "CREATE TABLE members (id INTEGER PRIMARY KEY AUTOINCREMENT, name);"
LOANS = "CREATE TABLE loans (member REFERENCES members (id) ON DELETE CASCADE);"
MEMBER, LOAN = "INSERT INTO members VALUES (1, 'Ann');", "INSERT INTO loans VALUES (1);"
FAMILY = f"{MEMBERS} {LOANS} {MEMBER} {LOAN}"
REPLACE = "REPLACE INTO members VALUES (1, 'Ann Smith')"


def iterdump(script):
    with closing(sqlite3.connect(":memory:")) as file:
        file.executescript(script)
        return "\n".join(file.iterdump())


DUMPS = {
    "Python": iterdump(FAMILY),
    "DB Browser": f"BEGIN TRANSACTION; {LOANS} {MEMBERS} {LOAN} {MEMBER} COMMIT;",
    "D1": f"PRAGMA defer_foreign_keys=TRUE; {LOANS} {LOAN} {MEMBERS} {MEMBER}"
    " DELETE FROM sqlite_sequence; INSERT INTO sqlite_sequence VALUES('members',1);",
    "Adminer": f"DROP TABLE IF EXISTS loans; {LOANS} {LOAN}"
    f" DROP TABLE IF EXISTS members; {MEMBERS} {MEMBER}",
    "emptying first": f"{LOANS} DELETE FROM loans; {LOAN} {MEMBERS} DELETE FROM members; {MEMBER}",
    "ineffective pragma": f"BEGIN; PRAGMA foreign_keys=OFF; {LOANS} {LOAN} {MEMBERS} {MEMBER} END;",
}


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory):
    """Other files need a database without `sqlite_sequence`, which cannot be dropped."""
    with Served(tmp_path_factory.mktemp("keys")) as served:
        yield served


@pytest.fixture
def db(url):
    with closing(primacy.connect(url, isolation_level=None)) as connection:
        yield connection


def loans(db):
    return db.execute("SELECT count(*) FROM loans").fetchone()[0]


def assert_has_default_keys(db):
    with pytest.raises(sqlite3.OperationalError, match="rows of loans"):
        db.execute(REPLACE)
    with pytest.raises(sqlite3.IntegrityError):
        db.execute("INSERT INTO loans VALUES (8)")


def test_generated_scripts_leave_the_rows_of_a_file_or_are_refused(url):
    outcomes = Counter()
    for seed in range(6):
        with closing(primacy.connect(url, isolation_level=None)) as db:
            outcomes += compare(seed, db)
            drop_everything(db)
    assert outcomes.keys() >= {"equal", "explicit", "refused REPL", "refused INSE", "refused DROP"}


@pytest.mark.parametrize(("value", "left"), [("on", 0), ("off", 1)])
@pytest.mark.parametrize("way", ["pragma", "url", "argument", "setconfig"])
def test_both_remedies_work_and_survive_a_restart(shared_server, url, db, way, value, left):
    db.executescript(FAMILY)
    options = {"foreign_keys": value == "on"} if way == "argument" else {}
    query = f"?foreign_keys={value}" if way == "url" else ""
    with closing(primacy.connect(url + query, **options)) as chosen:
        if way == "pragma":
            chosen.execute(f"PRAGMA foreign_keys = {value}")
        if way == "setconfig":
            chosen.setconfig(1002, value == "on")
        if way == "pragma" and value == "on":
            shared_server.kill()
            shared_server.start()
        assert_has_default_keys(db)
        with chosen:
            chosen.execute(REPLACE)
    assert loans(db) == left


def test_a_refusal_keeps_the_transaction_in_which_the_pragma_has_no_effect(db):
    db.executescript(f"{FAMILY} BEGIN; {LOAN} PRAGMA foreign_keys = ON")
    assert_has_default_keys(db)
    db.commit()
    assert loans(db) == 2


@pytest.mark.parametrize("tool", DUMPS)
@pytest.mark.parametrize("route", ["executescript", "asyncio", "shell", ".read"])
def test_a_dump_loads_with_the_child_table_first(url, db, tmp_path, tool, route):
    async def load():
        connection = await primacy.connect_async(url)
        await connection.executescript(DUMPS[tool])
        await connection.close()

    if route == "executescript":
        db.executescript(DUMPS[tool])
    elif route == "asyncio":
        asyncio.run(load())
    else:
        (tmp_path / "dump.sql").write_text(DUMPS[tool])
        command = DUMPS[tool] if route == "shell" else f".read {tmp_path / 'dump.sql'}"
        assert exit_code_of(["sql", url, "-c", command]) == 0
    assert db.execute("SELECT * FROM loans, members").fetchall() == [(1, 1, "Ann")]
    assert_has_default_keys(db)


def test_the_drivers_own_dump_leaves_foreign_keys_unset(db):
    db.executescript(FAMILY)
    dump = "\n".join(db.iterdump())
    drop_everything(db)
    db.executescript(dump)
    assert_has_default_keys(db)


def test_a_dump_over_its_own_database_stops_before_it_deletes_child_rows(db):
    db.executescript(FAMILY)
    with pytest.raises(sqlite3.OperationalError, match="DROP TABLE would delete"):
        db.executescript(DUMPS["Adminer"])
    assert loans(db) == 1


def test_violations_are_reported_once_the_dump_has_loaded(url, db, capsys):
    dump = f"BEGIN; {LOANS} INSERT INTO loans VALUES (1), (7), (9); {MEMBERS} {MEMBER} COMMIT;"
    report = "2 in loans without a parent in members"
    with pytest.raises(sqlite3.IntegrityError, match=report):
        db.executescript(dump)
    assert loans(db) == 3
    drop_everything(db)
    assert exit_code_of(["sql", url, "-c", dump]) == 2
    assert report in capsys.readouterr().err
    assert loans(db) == 3


@pytest.mark.servers
def test_a_dump_that_turns_foreign_keys_off_gets_a_warning(url, db, capsys):
    script = f"{LOANS} {MEMBERS} {LOAN}"
    dump = subprocess.check_output(["sqlite3", ":memory:", script, ".dump"], text=True)
    with pytest.warns(UserWarning, match="1 in loans"):
        db.executescript(dump)
    drop_everything(db)
    assert exit_code_of(["sql", url, "-c", dump]) == 0
    assert "1 in loans" in capsys.readouterr().err


def test_a_key_that_cannot_be_checked_gets_a_warning(db):
    with pytest.warns(UserWarning, match="foreign key mismatch"):
        db.executescript(f"{MEMBERS} CREATE TABLE loans (m REFERENCES members (name)); {LOAN}")
    assert loans(db) == 1


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_keys_are_enforced_after_a_script_has_failed_in_a_transaction(db, end):
    with pytest.raises(sqlite3.IntegrityError, match="UNIQUE"):
        db.executescript(f"{FAMILY} BEGIN; {LOAN} {MEMBER}")
    getattr(db, end)()
    assert_has_default_keys(db)


def test_a_script_that_deletes_a_chosen_row_still_cascades(db):
    db.executescript(f"{FAMILY} DELETE FROM members WHERE id = 1")
    assert loans(db) == 0


@pytest.mark.parametrize(
    ("before", "script"),
    [
        ("CREATE TABLE other (a)", ""),
        ("PRAGMA foreign_keys = ON", ""),
        ("", "PRAGMA foreign_keys=1;"),
    ],
)
def test_other_scripts_are_checked_at_each_statement(db, before, script):
    db.execute(before)
    with pytest.raises(sqlite3.IntegrityError, match="FOREIGN KEY constraint failed"):
        db.executescript(f"{script} {MEMBERS} {LOANS} {LOAN} {MEMBER}")
    assert loans(db) == 0
