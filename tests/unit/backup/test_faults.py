"""A fault in restored data counts against the backup only if the live database lacks it."""

import shutil
from contextlib import closing

import apsw
import pytest
from tests.unit.backup.given import Engine, ignore

from primacy.backup import faults, inspection, retention
from primacy.backup.restoring import plan_restore
from primacy.engines.archiving import Checked, Fault, Presence, Target
from primacy.engines.programs import is_lack_of_host
from primacy.engines.sqlite.backup import checks
from primacy.engines.sqlite.backup.restorer import SqliteRestorer
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.errors import Corrupt, Rejected, Unavailable

NOTES = """
CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT, title TEXT);
INSERT INTO notes SELECT value, 'text ' || value, '' FROM json_each('[1, 2]');
"""
PARTLY_INDEXED = f"""{NOTES}
CREATE VIRTUAL TABLE "the search" USING fts4(body, content=notes);
INSERT INTO "the search" (docid, body) SELECT id, body FROM notes WHERE id = 1;"""
MANY_OUTDATED_ROWS = f"""{NOTES}
WITH RECURSIVE n(i) AS (SELECT 3 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
INSERT INTO notes SELECT i, 'a', '' FROM n;
CREATE INDEX computed ON notes (upper(body));
CREATE INDEX ordinary ON notes (title);
INSERT INTO notes VALUES (9999, 'b', 'walnut');
PRAGMA writable_schema = ON;
UPDATE sqlite_schema SET sql = replace(sql, 'upper', 'lower') WHERE name = 'computed';"""


def execute(path, script):
    with closing(apsw.Connection(str(path))) as database:
        database.create_scalar_function("mine", str, deterministic=True)
        database.execute(f"PRAGMA synchronous = OFF; {script}").fetchall()


@pytest.fixture
def files(tmp_path):
    def create(script):
        execute(tmp_path / "live", script)
        return tmp_path / "live", shutil.copy(tmp_path / "live", tmp_path / "restored")

    return create


def alter(path, old, new):
    data = path.read_bytes()
    assert old in data
    path.write_bytes(data.replace(old, new, 1))


def verdict(live, restored):
    checked = SqliteRestorer(StorageSettings()).check(restored, ignore)
    with closing(apsw.Connection(str(live))) as database:
        return faults.judge(checked, lambda found: checks.look_up(database, found))


def follow(path, finding):
    execute(path, finding.remedy.partition("un ")[2].rstrip("."))


@pytest.mark.parametrize(
    ("script", "name"), [(PARTLY_INDEXED, "the search"), (MANY_OUTDATED_ROWS, "computed")]
)
def test_index_that_the_live_check_ignores_gets_advice_that_works(files, script, name):
    live, restored = files(script)
    [finding] = verdict(live, restored).findings
    assert (name in finding.message, finding.is_problem) == (True, False)
    follow(live, finding)
    assert verdict(live, live).findings == ()


def test_full_text_index_that_has_caught_up_since_is_no_fault(files):
    live, restored = files(PARTLY_INDEXED)
    follow(live, *verdict(live, restored).findings)
    assert verdict(live, restored).findings == ()


def test_outdated_index_hides_no_damage(files):
    live, restored = files(MANY_OUTDATED_ROWS)
    alter(restored, b"walnut", b"peanut")
    with pytest.raises(Corrupt, match="not in the live database, the index ordinary"):
        verdict(live, restored)

    alter(live, b"walnut", b"peanut")
    problem, advice = verdict(live, restored).findings
    assert (problem.is_problem, advice.is_problem) == (True, False)
    follow(live, problem)
    assert verdict(live, live).findings == (advice,)


@pytest.mark.parametrize(
    "definition",
    [
        "CREATE TABLE t (a); CREATE INDEX i ON t (upper(a))",
        "CREATE VIRTUAL TABLE t USING fts5(a)",
    ],
)
def test_fault_that_only_the_backup_has_fails_it_unless_the_object_is_gone(files, definition):
    live, restored = files(f"{definition}; INSERT INTO t VALUES ('Walnut')")
    alter(restored, b"Walnut", b"Peanut")
    with pytest.raises(Corrupt):
        verdict(live, restored)
    execute(live, "DROP TABLE t")
    assert verdict(live, restored).findings == ()


def test_damaged_page_fails_the_backup(files):
    live, restored = files(NOTES)
    restored.write_bytes(restored.read_bytes()[:4096] + bytes(4096))
    with pytest.raises(Corrupt):
        verdict(live, restored)


def test_missing_function_is_not_the_fault_of_the_backup(files):
    with pytest.raises(Rejected, match="mine") as raised:
        verdict(*files(f"{NOTES} CREATE INDEX i ON notes (mine(body))"))
    assert not inspection.is_fault_of_backup(raised.value)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("Error 'Temporary file write failure' on query", True),
        ("The table 'orders' is full", True),
        ('Error writing file (errno: 28 "No space left on device")', True),
        ("FATAL:  out of shared memory", True),
        ("FATAL:  database locale is incompatible with operating system", True),
        ('could not access file "$libdir/postgis-3": No such file or directory', True),
        ('could not open file "base/5/16384": No such file or directory', False),
        ("invalid page in block 28 of relation base/5/16384", False),
        ("Duplicate entry '28' for key 'PRIMARY'", False),
    ],
)
def test_errors_of_the_host(message, expected):
    assert is_lack_of_host(message) == expected


def verified(archive, fault, presence=None):
    engine = Engine()
    engine.check = lambda *_: Checked("checked", (fault,) if fault else ())
    plan = plan_restore(archive.catalog(), Target())
    look_up = presence and (lambda _: [presence])
    _, result = inspection.verify(archive, plan, engine, None, ignore, look_up=look_up)
    faults.record(archive, plan.base.id, result)
    return result


def test_finding_outlasts_its_backup_and_ends_with_the_next_verification(archive, primary):
    found = verified(archive, Fault(("i",), "i is wrong", "Rebuild."), Presence.PRESENT).findings
    assert not archive.catalog().problems
    primary.backup()
    retention.prune(archive, archive.catalog(), 1e12, 1e12)
    assert len(archive.catalog().bases) == 1
    assert faults.recorded_findings(archive) == found != ()
    verified(archive, None)
    assert faults.recorded_findings(archive) == ()


@pytest.mark.usefixtures("primary")
def test_only_a_live_database_can_put_the_blame_on_a_backup(archive):
    fault = Fault(("i",), "i is wrong", "Rebuild.")
    advice = verified(archive, Fault(("i",), "i is old", "Rebuild.", is_advice=True))
    assert (len(advice.findings), faults.recorded_findings(archive)) == (1, ())
    with pytest.raises(Unavailable, match=r"i is wrong.* not known"):
        verified(archive, fault)
    assert not archive.catalog().doubts
    with pytest.raises(Corrupt):
        verified(archive, fault, Presence.ABSENT)
    assert archive.catalog().doubts
