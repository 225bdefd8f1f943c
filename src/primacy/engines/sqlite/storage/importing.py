"""Copies an application's SQLite file and lists what a cluster could not serve or replicate.

The source is read in one transaction, including its WAL, so the application may keep running. All
checks run on the copy, under the same rules and limits as a client's statements.

1. Copy the file, and note what its views and computed columns give (`version_checks.py`).
2. Check every table. Any *problem* refuses the import, and all are reported together.
3. Rebuild the indexes that depend on the version of SQLite.
4. Compare the results of step 1 with those under the server's SQLite, and collect warnings.

The *baseline* has the results of step 1, and `is_current` if the server's own version of SQLite
wrote the file. A table without a root page is a virtual table, which keeps its data in *shadow*
tables. The `rules` are the authorizer that restricts a client's statements.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw

from primacy.engines.seed import Report, ResultsDiffer
from primacy.engines.sqlite.storage import schema, version_checks
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.connection import (
    VALUE_BYTES_MAX,
    StorageSettings,
    check_constraints,
    open_copy,
    open_writer,
    set_flag,
)
from primacy.engines.sqlite.storage.prepare import check_program
from primacy.engines.sqlite.storage.recorder import AUTOMERGE_ROWID
from primacy.errors import Rejected
from primacy.runtime.files import sync_file
from primacy.sqlwire import shards
from primacy.sqlwire.quoting import quoted

STEP_PAGES = 4096
NAMES_MAX = 20
DEFINITION_SHOWN_BYTES = 200

_OBJECTS = """
SELECT type, name, rootpage FROM sqlite_schema WHERE name NOT LIKE 'sqlite!_%' ESCAPE '!'"""
_COLUMNS = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = ?"
# A table without a root page is a virtual table.
_WITH_ACTIONS = """
SELECT DISTINCT t.name FROM sqlite_schema AS t, pragma_foreign_key_list(t.name)
WHERE t.type = 'table' AND t.rootpage AND (
    on_delete NOT IN ('NO ACTION', 'RESTRICT') OR on_update NOT IN ('NO ACTION', 'RESTRICT'))"""
_WITH_CHECKS = (
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage AND sql LIKE '%CHECK%'"
)
# Values of the column `hidden` in pragma_table_xinfo.
_ORDINARY = 0
_VIRTUAL = 2


def import_file(source: Path, target: Path, settings: StorageSettings, report: Report) -> list[str]:
    """Copy `source` to `target` and return warnings. `Rejected` lists everything unsupported.

    After `ResultsDiffer` the copy is complete, and the caller may use it anyway.
    """
    if not source.is_file():
        raise Rejected(
            f"{source} is not a SQLite file", hint="For a server's data directory, add --engine."
        )
    rules = Authorizer()
    rules.caller = Caller.OWN
    try:
        _copy(source.resolve(), target, settings, report)
        baseline = version_checks.baseline_of(source, target, report)
        warnings: list[str] = []
        with closing(open_writer(target, settings, rules=rules, vfs="unix")) as copy:
            set_flag(copy, "foreign_keys", 0)
            set_flag(copy, "writable_schema", 1)  # So that shadow tables can be checked too.
            problems = list(_problems(copy, rules, report))
            if problems := problems or _repair(copy, baseline, report, warnings):
                listed = "".join(f"\n  - {each}" for each in problems)
                raise Rejected(
                    f"a cluster cannot start from {source}:{listed}",
                    hint="Correct this in the file and try again.",
                )
            if copy.table_exists("main", schema.SITE):  # A copy must not reuse the site's origin.
                copy.execute(f"UPDATE {schema.SITE} SET origin = 0")
            changed, doubts = version_checks.compare(copy, baseline, report)
            warnings += [*_roll_back_prepared(copy), *doubts, *_warnings(copy), *_actions(copy)]
            warnings += _violated_checks(copy)
    except UnicodeDecodeError as error:
        shown = error.object[:DEFINITION_SHOWN_BYTES].decode(errors="backslashreplace")
        raise Rejected(
            f"{source} cannot be imported: a name or definition is not UTF-8: {shown}",
            hint="Create that object again with its text in UTF-8.",
        ) from error
    except apsw.Error as error:
        raise Rejected(
            f"{source} cannot be imported: {error}",
            hint="Check that `sqlite3` can open it. Load a SQL dump with `primacy sql` instead.",
        ) from error
    sync_file(target)
    if changed:
        listed = "".join(f"\n  - {each}" for each in changed)
        raise ResultsDiffer(
            f"{source} was written by SQLite {baseline.version}, and would give other results"
            f" under the server's {apsw.sqlite_lib_version()}:{listed}",
            warnings=[*warnings, *changed],
        )
    return warnings


def _copy(source: Path, target: Path, settings: StorageSettings, report: Report) -> None:
    target.touch(mode=0o600)
    with (
        closing(apsw.Connection(str(source), flags=apsw.SQLITE_OPEN_READONLY)) as original,
        closing(open_copy(target)) as copy,
    ):
        original.set_busy_timeout(settings.busy_timeout_ms)
        original.execute("BEGIN; SELECT count(*) FROM sqlite_schema").fetchall()
        with copy.backup("main", original, "main") as backup:
            while not backup.step(STEP_PAGES):
                report(f"copying {source}: {1 - backup.remaining / backup.page_count:.0%}")


def _problems(copy: apsw.Connection, rules: Authorizer, report: Report) -> Iterator[str]:
    """Yield everything in the file that a cluster could not use."""
    objects = list(copy.execute(_OBJECTS))
    is_from_cluster = any(copy.table_exists("main", each) for each in (schema.LOCAL, schema.SITE))
    for kind, name, root_page in objects:
        if name.lower().startswith(schema.OWN):
            if not is_from_cluster and not name.startswith(shards.PREFIX):
                yield f"{kind} {name}: names that begin with {schema.OWN} are reserved"
        elif kind == "table":
            report(f"checking table {name}")
            if problem := _table_problem(copy, rules, name, is_virtual=not root_page):
                yield f"table {name}: {problem}"
    try:
        schema.load(copy)
    except Rejected as error:
        yield error.what


def _repair(
    copy: apsw.Connection, baseline: version_checks.Baseline, report: Report, warnings: list[str]
) -> list[str]:
    """Rebuild the indexes that the server could not rely on, and return what remains wrong."""
    problems = []
    for kind, name, root_page in list(copy.execute(_OBJECTS)):
        if kind != "table" or (baseline.is_current and not root_page):
            continue
        report(f"checking the indexes of {name}")
        try:
            if root_page:
                wrong = version_checks.repair_indexes(copy, name, is_current=baseline.is_current)
            else:
                wrong = version_checks.repair_virtual_table(copy, name)
        except Rejected as error:
            problems.append(f"table {name}: {error.what}")
        except (apsw.SQLError, apsw.CorruptError) as error:
            problems.append(f"table {name}: {error}")
        else:
            warnings += [
                f"index {each} was rebuilt, because its entries differ from those that SQLite"
                f" {apsw.sqlite_lib_version()} computes; queries that use it may find other rows"
                for each in wrong
            ]
    return problems


def _table_problem(copy: apsw.Connection, rules: Authorizer, name: str, *, is_virtual: bool) -> str:
    """Why a cluster could not use the table, or "" if it can."""
    try:
        return _check_virtual(copy, name) if is_virtual else _check_table(copy, rules, name)
    except Rejected as error:
        return error.what
    except apsw.TooBigError:
        return f"it has a value of more than {VALUE_BYTES_MAX >> 20} MiB"
    except UnicodeDecodeError:
        return "it has text that is not valid UTF-8; store such bytes as a BLOB"
    except (apsw.SQLError, apsw.CorruptError) as error:
        return str(error)


def _check_table(copy: apsw.Connection, rules: Authorizer, name: str) -> str:
    """Prepare each kind of write, which also compiles triggers and indexes, and read every row."""
    table = quoted(name)
    columns = [quoted(column) for (column,) in copy.execute(_COLUMNS, (name, _ORDINARY))]
    check_constraints(copy, are_checked=True)
    for sql in (
        f"INSERT INTO {table} DEFAULT VALUES",
        f"UPDATE {table} SET {', '.join(f'{each} = {each}' for each in columns)}",
        f"DELETE FROM {table}",
    ):
        check_program(copy, rules, sql, ())
    deque(copy.execute(f"SELECT * FROM {table}"), maxlen=0)  # Read and discard the rows.
    check_constraints(copy, are_checked=False)  # A violation is no damage, and gets a warning.
    verdict = copy.execute(f"PRAGMA quick_check({table})").fetchall()[0][0]
    return "" if verdict == "ok" else f"PRAGMA quick_check reports: {verdict}"


def _check_virtual(copy: apsw.Connection, name: str) -> str:
    """Return why a virtual table cannot be replicated, or "". FTS4 keeps `automerge` in `_stat`."""
    copy.execute(_COLUMNS, (name, _ORDINARY)).fetchall()  # Loads its module.
    settings = f"{name}_stat"
    if copy.execute("SELECT type FROM pragma_table_list(?)", (settings,)).get != "shadow":
        return ""
    merges = copy.execute(f"SELECT value FROM {quoted(settings)} WHERE id = {AUTOMERGE_ROWID}").get
    return "automerge cannot be replicated; set it to 0" if merges else ""


def _roll_back_prepared(copy: apsw.Connection) -> list[str]:
    """Delete prepared transactions, which nothing would ever resolve, and return warnings."""
    if not copy.table_exists("main", shards.PREPARED_TABLE):
        return []
    names = set(copy.execute(f"DELETE FROM {shards.PREPARED_TABLE} RETURNING id"))
    return [f"the changes of the prepared transaction {name} are left out" for (name,) in names]


def _actions(copy: apsw.Connection) -> Iterator[str]:
    """Warn of foreign key actions, which surprise an application that never had them enabled."""
    tables = [name for (name,) in copy.execute(_WITH_ACTIONS)]
    if tables:
        more = f" and {len(tables) - NAMES_MAX} more" if len(tables) > NAMES_MAX else ""
        yield (
            f"the cascading foreign keys of {', '.join(tables[:NAMES_MAX])}{more} are now enforced,"
            " unlike by default in sqlite3: a DELETE or a key change in a parent table deletes or"
            " changes their rows, and a REPLACE or DROP TABLE that would do so is refused. To turn"
            " that off, add foreign_keys=off to the URL, or run PRAGMA foreign_keys = OFF on each"
            " connection"
        )


def _violated_checks(copy: apsw.Connection) -> Iterator[str]:
    check_constraints(copy, are_checked=True)
    for (name,) in list(copy.execute(_WITH_CHECKS)):
        if copy.execute(f"PRAGMA quick_check({quoted(name)})").get != "ok":
            yield f"table {name} has rows that violate a CHECK constraint; they are kept"


def _warnings(copy: apsw.Connection) -> Iterator[str]:
    """Warn of views that do not compile, VIRTUAL columns and violated foreign keys."""
    enforced = "foreign keys are enforced unless a client runs PRAGMA foreign_keys = OFF"
    for kind, name, root_page in list(copy.execute(_OBJECTS)):
        try:
            if kind == "view":
                copy.execute(f"EXPLAIN SELECT * FROM {quoted(name)}").fetchall()
            elif kind == "table" and root_page:
                if copy.execute(_COLUMNS, (name, _VIRTUAL)).fetchall():
                    yield f"table {name} has a VIRTUAL column, so its writes must be deterministic"
                orphans = "SELECT count(*) FROM pragma_foreign_key_check(?)"
                if count := copy.execute(orphans, (name,)).get:
                    yield f"table {name} has foreign key violations ({count}); {enforced}"
        except apsw.SQLError as error:
            yield f"{kind} {name}: {error}" + (f"; {enforced}" if kind == "table" else "")
