"""Lets a script load a dump into an empty database, whatever the order of its tables.

Most tools write dumps for SQLite's default, with foreign keys off, so a row may come before its
parent row or even its parent table. If the database has no tables when a script first creates
something, the statements that dumps consist of therefore run with foreign keys off, and the keys
are checked when the script ends. An UPDATE or a DELETE of chosen rows still runs their actions.

None of this applies to a connection that has set `foreign_keys` itself.
"""

import re
from collections.abc import Callable

from primacy.driver.core import Core, RunRequest
from primacy.driver.effects import Steps
from primacy.driver.exceptions import IntegrityError, StatementRefused
from primacy.sqlwire.keywords import first_word
from primacy.sqlwire.protocol import FOREIGN_KEYS, Done, Statement

_TABLES = """SELECT 1 FROM sqlite_schema
WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_primacy_*' LIMIT 1"""
_VIOLATIONS = """SELECT count(*) || ' in ' || [table] || ' without a parent in ' || parent
FROM pragma_foreign_key_check GROUP BY [table], parent LIMIT 10"""
_CONSTRAINT_FOREIGNKEY = 787


class ScriptRun:
    """Sends the statements of one script."""

    def __init__(self, core: Core, send: Callable[[RunRequest], Steps[Done]]) -> None:
        self._core = core
        self._send = send
        self._was_empty: bool | None = None
        """Whether the database was empty at the script's first CREATE, or None before that."""
        self._is_loading = False
        """The script has defined a foreign key in a database that was empty."""
        self._has_skipped_checks = False

    def run(self, request: RunRequest) -> Steps[Done]:
        core = self._core
        sql = request.statements[0].sql if len(request.statements) == 1 else ""
        if not self._is_loading and first_word(sql) == "CREATE":
            if self._was_empty is None:
                self._was_empty = not (yield from self._ask(_TABLES))
            self._is_loading = self._was_empty and "REFERENCES" in sql.upper()
        if not self._is_loading or FOREIGN_KEYS in core.state.pragmas or not _loads_rows(sql):
            return (yield from self._send(request))
        self._has_skipped_checks = True
        core.set_pragmas({FOREIGN_KEYS: 0})
        try:
            return (yield from self._send(request))
        finally:
            core.unset_pragma(FOREIGN_KEYS)

    def check(self) -> Steps[str]:
        """Check the foreign keys of what the script has loaded, and return a warning or "".

        A violation raises `IntegrityError`, unless the script itself has turned the keys off.
        """
        if not self._is_loading:
            return ""
        try:
            violations = yield from self._ask(_VIOLATIONS)
        except StatementRefused as error:
            return f"the script has run, but its foreign keys cannot be checked: {error.what}"
        if not violations:
            return ""
        what = f"the script has run, but rows violate foreign keys: {', '.join(violations)}"
        hint = "The rows were kept. List them with PRAGMA foreign_key_check."
        if not self._has_skipped_checks:
            return f"{what}. {hint}"
        raise IntegrityError(
            what, hint=hint, code=_CONSTRAINT_FOREIGNKEY, name="SQLITE_CONSTRAINT_FOREIGNKEY"
        )

    def _ask(self, sql: str) -> Steps[list[str]]:
        request = RunRequest([Statement(sql, [[]])], is_read=True, is_internal=True)
        return [str(value) for (value,) in (yield from self._send(request)).rows]


def _loads_rows(sql: str) -> bool:
    """Whether the statement fills a table, or removes or empties one as dumps do beforehand."""
    word = first_word(sql)
    if word == "DELETE":
        return re.search(r"\bWHERE\b", sql, re.I) is None
    return word in ("INSERT", "REPLACE", "DROP")
