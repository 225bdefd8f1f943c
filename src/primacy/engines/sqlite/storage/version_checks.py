"""Finds and repairs what in an imported file depends on the SQLite version that wrote it.

Functions such as `round` and the conversion of numbers to text differ between versions. Indexes
that hold their results are rebuilt. Values that are computed when they are read are compared with
those of Python's sqlite3, which stands in for the application's SQLite.

`importing.py` calls `baseline_of` first, to take digests of those values, then the two functions
that repair indexes, and finally `compare`.

In the queries, `hidden = 2` means a VIRTUAL generated column, and `cid = -2` an indexed expression.
"""

import hashlib
import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from time import monotonic  # noqa: TID251 - an import is never simulated.
from typing import NamedTuple

import apsw

from primacy.engines.seed import Report
from primacy.engines.sqlite.storage.images import Cell
from primacy.engines.sqlite.storage.merge.definitions import fold, parse_table, tokens_of
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

VIEW_LIMIT_S = 10.0
"""A view that takes longer is not compared. The server's SQLite gets three times as long."""

SIGNIFICANT_DIGITS = 10
"""Numbers that agree in this many digits, such as sums in another order, cause only a warning."""

# The value of `hidden` for a STORED generated column.
_STORED = 3
_USER_OBJECTS = """SELECT name, sql FROM sqlite_master
    WHERE type = ? AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_primacy_*'"""
# Finds the indexes that are partial, or have an expression, a VIRTUAL column or a custom collation.
_COMPUTED_INDEXES = """SELECT name FROM pragma_index_list(?1) AS i WHERE partial OR EXISTS (
    SELECT 1 FROM pragma_index_xinfo(i.name) WHERE key AND (
        cid = -2 OR upper(coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM')
        OR name IN (SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 2)))"""
_VARIES = re.compile(
    r"""['"]now['"] | \bcurrent_(?:date|time|timestamp)\b | \brand(?:om|omblob)?\s*\(
        | \b(?:date|time|datetime|julianday|unixepoch|\w*changes|last_insert_rowid)\s*\(\s*\)
        | \bstrftime\s*\(\s*'[^']*'\s*\) | \b(?:sqlite_|pragma_|dbstat\b)""",
    re.I | re.X,
)
"""A view with one of these gives different results even under one version."""
_FTS4_WITHOUT_TEXT = re.compile(r"\bfts4\b.*\bcontent\s*=", re.I | re.S)
_FORMATS_NUMBERS = re.compile(r"\b(?:round|printf|format|quote)\s*\(", re.I)


class Digest(NamedTuple):
    """Digests of a result's rows in any order: exact, and with numbers rounded."""

    exact: int
    rounded: int


@dataclass(slots=True)
class Baseline:
    """What the file gave before the import."""

    version: str
    """The version of the SQLite that last wrote the file."""
    results: dict[str, tuple[str, Digest]] = field(default_factory=dict)
    """A query and its result, by the name of the view or column."""
    too_slow: list[str] = field(default_factory=list)

    @property
    def is_current(self) -> bool:
        """Whether the file was written by the server's own version, so nothing can differ."""
        return self.version == apsw.sqlite_lib_version()

    @property
    def is_reliable(self) -> bool:
        """Whether Python's SQLite is at least as new as the file's, and so can stand in for it."""
        return tuple(map(int, self.version.split(".")))[:2] <= sqlite3.sqlite_version_info[:2]


def baseline_of(source: Path, copy: Path, report: Report) -> Baseline:
    """Read the copy with Python's sqlite3. Call it before the server's SQLite opens the copy."""
    with source.open("rb") as file:
        # The file's header ends with the version that last wrote it, such as 3045001 for 3.45.1.
        number = int.from_bytes(file.read(100)[96:])
    baseline = Baseline(f"{number // 1_000_000}.{number // 1000 % 1000}.{number % 1000}")
    if baseline.is_current:
        return baseline
    with closing(sqlite3.connect(f"{copy.resolve().as_uri()}?immutable=1", uri=True)) as old:
        for name, query, limit_s in _computed_results(old):
            report(f"reading {name}")
            is_late = _timer(limit_s)
            old.set_progress_handler(is_late, 10_000)
            try:
                baseline.results[name] = query, _digest(old.execute(query))
            except sqlite3.Error:  # It needs a function of the application, for example.
                baseline.too_slow += [name] if is_late() else []
    return baseline


def _computed_results(old: sqlite3.Connection) -> list[tuple[str, str, float]]:
    """The name, query and time limit of everything that SQLite computes while it reads."""
    try:
        views = dict(old.execute(_USER_OBJECTS, ("view",)))
        tables = [n for n, sql in old.execute(_USER_OBJECTS, ("table",)) if not _is_virtual(sql)]
        # Rows that are older than their column get its default from the schema's text.
        computed = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 2 OR dflt_value GLOB ?"
        columns = [(t, c) for t in tables for (c,) in old.execute(computed, (t, "*[0-9].[0-9]*"))]
    except sqlite3.Error:  # The schema is too new for it.
        return []
    return [
        (f"column {table}.{column}", f"SELECT {quoted(column)} FROM {quoted(table)}", float("inf"))
        for table, column in columns
    ] + [
        (f"view {name}", f"SELECT * FROM {quoted(name)}", VIEW_LIMIT_S)
        for name in views
        if not _varies(old, name, views)
    ]


def _varies(old: sqlite3.Connection, view: str, texts: dict[str, str]) -> bool:
    """Whether the view is invalid, or it or a view inside it matches `_VARIES`."""
    used = {view}

    def note(_code: int, *names: str | None) -> int:
        # The authorizer's last argument is the view inside which an access happens.
        used.add(names[-1] or view)
        return sqlite3.SQLITE_OK

    old.set_authorizer(note)
    try:
        old.execute(f"EXPLAIN SELECT * FROM {quoted(view)}").close()
    except sqlite3.Error:
        return True
    finally:
        old.set_authorizer(None)
    return any(_VARIES.search(texts.get(name, "")) for name in used)


def repair_indexes(copy: apsw.Connection, table: str, *, is_current: bool) -> list[str]:
    """Rebuild the table's computed and damaged indexes, and return those that were wrong.

    Raises `Rejected` if that cannot repair the table.
    """
    computed = [name for (name,) in copy.execute(_COMPUTED_INDEXES, (table,))]
    if is_current and not computed:
        return []
    faults = [line for line in integrity_faults(copy, table) if "index" in line]
    names = [name for (name,) in copy.execute("SELECT name FROM pragma_index_list(?)", (table,))]
    wrong = [name for name in names if any(f"index {name} " in f"{line} " for line in faults)]
    # The check stops after some faults, and tolerates small differences in numbers.
    for name in names if faults else computed:
        try:
            copy.execute(f"REINDEX main.{quoted(name)}")
        except apsw.ConstraintError as error:
            raise Rejected(
                f"index {name} is not unique under SQLite {apsw.sqlite_lib_version()}: {error}",
                hint="Change the rows or the index.",
            ) from error
    if faults and (left := integrity_faults(copy, table)):
        raise Rejected(f"PRAGMA integrity_check reports: {left[0]}", hint="Repair the file.")
    return wrong


def repair_virtual_table(copy: apsw.Connection, table: str) -> list[str]:
    """Rebuild a full-text index that the server's tokenizer would not have produced.

    SQLite can compare it only with text that the table holds itself.

    Returns the table's name in a list if it was rebuilt.
    """
    sql = copy.execute("SELECT sql FROM sqlite_master WHERE name = ?", (table,)).get
    if _FTS4_WITHOUT_TEXT.search(sql) or not (faults := integrity_faults(copy, table)):
        return []
    if "fts" in faults[0].lower():
        copy.execute(f"INSERT INTO {quoted(table)} ({quoted(table)}) VALUES ('rebuild')")
        faults = integrity_faults(copy, table)
    if faults:
        raise Rejected(f"PRAGMA integrity_check reports: {faults[0]}", hint="Repair the file.")
    return [table]


def integrity_faults(copy: apsw.Connection, table: str) -> list[str]:
    lines = [line for (line,) in copy.execute(f"PRAGMA integrity_check({quoted(table)})")]
    return [] if lines == ["ok"] else lines


def compare(
    copy: apsw.Connection, baseline: Baseline, report: Report
) -> tuple[list[str], list[str]]:
    """Return the results that have changed, and warnings about those that may have."""
    if baseline.is_current:
        return [], []
    changed = list(_stale_stored_columns(copy, report))
    warnings = [f"{name} was not compared: it takes too long" for name in baseline.too_slow]
    reference = f"SQLite {sqlite3.sqlite_version}"
    for name, (query, before) in baseline.results.items():
        report(f"comparing {name}")
        copy.set_progress_handler(_timer(3 * VIEW_LIMIT_S) if name[:4] == "view" else None, 10_000)
        try:
            after = _digest(copy.execute(query))
        except apsw.InterruptError:
            warnings.append(f"{name} was not compared: it takes too long")
        except (apsw.Error, Rejected, UnicodeDecodeError) as error:
            changed.append(f"{name}: it works under {reference}, but fails here: {error}")
        else:
            if after.rounded != before.rounded:
                messages = changed if baseline.is_reliable else warnings
                messages.append(f"{name}: its values differ from those under {reference}")
            elif after.exact != before.exact:
                warnings.append(f"{name}: the last digits differ from those under {reference}")
        finally:
            copy.set_progress_handler(None)
    if baseline.results and not baseline.is_reliable:
        warnings.append(
            f"views and VIRTUAL columns were compared with Python's {reference},"
            f" which is older than the file's {baseline.version}"
        )
    return changed, [*warnings, *_later_writes(copy)]


def _stale_stored_columns(copy: apsw.Connection, report: Report) -> Iterator[str]:
    """Describe the STORED columns whose formula now gives other values than the file has."""
    stored = f"SELECT name FROM pragma_table_xinfo(?) WHERE hidden = {_STORED}"
    for table, sql in list(copy.execute(_USER_OBJECTS, ("table",))):
        for (column,) in list(copy.execute(stored, (table,))):
            report(f"comparing column {table}.{column}")
            text = parse_table(sql).columns[fold(column)]
            # A part in parentheses is one token, so this is the whole expression after AS.
            formula = next(
                b for a, b in pairwise(tokens_of(text)) if (a.word, b.word) == ("as", "(")
            )
            differs = f"{quoted(column)} IS NOT +{text[formula.start : formula.end]} COLLATE BINARY"
            if count := copy.execute(f"SELECT count(*) FROM {quoted(table)} WHERE {differs}").get:
                yield (
                    f"column {table}.{column}: any update of a row computes it again,"
                    f" which would change {count} of its stored values"
                )


def _later_writes(copy: apsw.Connection) -> Iterator[str]:
    """Warn of tables and triggers that round or format numbers, which affects future rows."""
    names = [
        f"{kind} {name}"
        for kind in ("table", "trigger")
        for name, sql in copy.execute(_USER_OBJECTS, (kind,))
        if _FORMATS_NUMBERS.search(sql)
    ]
    if names:
        yield (
            f"SQLite {apsw.sqlite_lib_version()} may round or format some numbers differently in"
            f" future writes: {', '.join(names)}"
        )


def _is_virtual(sql: str) -> bool:
    return sql.upper().startswith("CREATE VIRTUAL")


def _timer(limit_s: float) -> Callable[[], bool]:
    """Return a progress handler, which interrupts a query by returning True when late."""
    deadline_s = monotonic() + limit_s
    return lambda: monotonic() > deadline_s


def _digest(rows: Iterable[tuple[Cell, ...]]) -> Digest:
    exact = rounded = 0
    for row in rows:
        exact += (hashed := _hash(row))
        if float in map(type, row):
            digits = f".{SIGNIFICANT_DIGITS}g"
            hashed = _hash(tuple(float(format(v, digits)) if type(v) is float else v for v in row))
        rounded += hashed
    return Digest(exact, rounded)


def _hash(row: tuple[Cell, ...]) -> int:
    return int.from_bytes(hashlib.blake2b(repr(row).encode(), digest_size=16).digest())
