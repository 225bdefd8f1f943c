"""Gives a redirected connection the properties of the file that the program has opened.

With `primacy.redirect`, a program that opens a SQLite file gets a connection to a cluster instead.
Three things must still behave as for that file: `mode=ro` forbids writes, `PRAGMA database_list`
names the file, and VACUUM INTO writes its copy on the program's own host.

A method that returns `Steps` is a generator whose I/O the driver's runner performs. `Core` is the
connection's session, with its pragmas and its transaction.
"""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from primacy.driver.catalog import with_table_expressions
from primacy.driver.core import Core, RunRequest
from primacy.driver.effects import Steps
from primacy.driver.exceptions import NOT_APPLIED
from primacy.driver.statements import sqlite_error
from primacy.driver.target import Target
from primacy.sqlwire import lexer
from primacy.sqlwire.keywords import SQLITE, first_word
from primacy.sqlwire.protocol import Done, Statement

_STAY_READ_ONLY = RunRequest(
    [Statement("PRAGMA query_only = ON", [[]])], is_read=True, is_internal=True
)
_LISTING = re.compile(r"pragma (\w+ \. )?database_list( ;)*")
"""The pragma, as its tokens in lower case with spaces between them."""


@dataclass(frozen=True)
class Database(os.PathLike[str]):
    """What the `factory` of a connection receives instead of a file name, and passes on."""

    ARGUMENTS = (
        *("timeout", "detect_types", "isolation_level", "check_same_thread", "factory"),
        *("cached_statements", "uri", "autocommit"),
    )
    """The arguments of `sqlite3.connect` after the database, in order."""

    target: Target = field(repr=False)
    name: str
    is_redirected: bool = False
    """Whether `name` is a path. The connection then follows sqlite3's rules for threads."""
    is_read_only: bool = False
    vacuum_into: Callable[[object, str], None] | None = field(default=None, repr=False)
    """Writes a local copy, given the file's name and the token of a transaction to include."""

    def __fspath__(self) -> str:
        """A subclass that hands this to `sqlite3.Connection.__init__` must not open a file."""
        return ":memory:"

    def __str__(self) -> str:
        return self.name


class RedirectedFile:
    """Sends the statements of one connection."""

    def __init__(
        self, core: Core, send: Callable[[RunRequest], Steps[Done]], database: Database
    ) -> None:
        self._send = send
        self._core = core
        self._path = database.name
        self._vacuum_into = database.vacuum_into
        self._is_read_only = database.is_read_only
        if database.is_read_only:
            core.set_pragmas({"query_only": 1})

    def run(self, request: RunRequest) -> Steps[Done]:
        """Send a request, adapting VACUUM INTO and `database_list`.

        With `mode=ro`, it first turns `query_only` on again if the program has turned it off.
        """
        core = self._core
        if self._is_read_only and not core.state.pragmas.get("query_only"):
            return self._run_read_only(request)
        for statement in request.statements:
            text = statement.sql.lower()
            if "vacuum" in text and len(request.statements) == 1 and not request.describe:
                query = _query_for_output_file(statement.sql)
                if query and self._vacuum_into is not None:
                    return self._write_copy(statement, query, self._vacuum_into)
            if "database_list" in text:
                named = [
                    Statement(with_path(s.sql, self._path), s.rows) for s in request.statements
                ]
                return self._send(replace(request, statements=named))
        return self._send(request)

    def _write_copy(
        self, vacuum: Statement, query: str, write: Callable[[object, str], None]
    ) -> Steps[Done]:
        """Carry out VACUUM INTO: have the server compute the file's name, and write it here."""
        core = self._core
        if core.trace is not None:
            core.trace([vacuum])
        if core.is_in_transaction or core.is_deferred or core.is_aborted:
            raise sqlite_error("cannot VACUUM from within a transaction", NOT_APPLIED)
        done = yield from self._send(
            RunRequest([Statement(query, vacuum.rows)], is_read=True, is_internal=True)
        )
        write(done.rows[0][0], core.newest_token())
        return replace(done, columns=None, rows=[], types=None)

    def _run_read_only(self, request: RunRequest) -> Steps[Done]:
        yield from self._send(_STAY_READ_ONLY)
        return (yield from self.run(request))


def _query_for_output_file(sql: str) -> str:
    """For VACUUM INTO, a query that computes the name of the file. Otherwise it returns ""."""
    if first_word(sql) != "VACUUM":
        return ""
    tokens = [each for each in lexer.tokens(sql, SQLITE) if not each.is_blank and each.text != ";"]
    words = [each.text.strip("\"'`[]").lower() for each in tokens]
    for start in (["vacuum", "into"], ["vacuum", "main", "into"]):
        if words[: len(start)] == start:
            return f"SELECT ({sql[tokens[len(start) - 1].end : tokens[-1].end]})"
    return ""


def with_path(sql: str, path: str) -> str:
    """Make `PRAGMA database_list` name `path`.

    Programs open that name for a second connection, which must not reach the server's own file.
    """
    tokens = [each for each in lexer.tokens(sql, SQLITE) if not each.is_blank]
    words = [each.text.strip('"`[]').lower() for each in tokens]
    listing = f"SELECT 0 AS seq, 'main' AS name, CAST(x'{os.fsencode(path).hex()}' AS TEXT) AS file"
    if _LISTING.fullmatch(" ".join(words)):
        return listing
    if first_word(sql) not in ("SELECT", "WITH") or "pragma_database_list" not in words:
        return sql
    # Drop the parentheses of `pragma_database_list()`, because a WITH query takes its name.
    for at in reversed(range(len(words))):
        if words[at : at + 3] == ["pragma_database_list", "(", ")"]:
            sql = sql[: tokens[at].end] + sql[tokens[at + 2].end :]
    return with_table_expressions(sql[tokens[0].start :], f"pragma_database_list AS ({listing})")
