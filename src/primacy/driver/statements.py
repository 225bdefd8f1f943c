"""What the driver must know about a statement before it sends it."""

from functools import lru_cache
from typing import NamedTuple

from primacy.driver.catalog import names_own_table, without_own_tables
from primacy.driver.exceptions import ProgrammingError, StatementRefused, misused
from primacy.errors import Rejected
from primacy.sqlwire import commands
from primacy.sqlwire.commands import Control, SeveralStatements
from primacy.sqlwire.keywords import REMEMBERED_CHARS_MAX, first_word, is_query
from primacy.sqlwire.protocol import Parameters


class Classified(NamedTuple):
    word: str
    """The first keyword, in upper case."""
    is_read: bool
    control: tuple[Control, str] | None
    """Its effect on the transaction, and the name of its savepoint."""
    schema_query: str
    """If it reads the schema, the same query without primacy's tables."""


def classify(sql: str) -> Classified:
    """Classify a statement, with a cache. Raises `ProgrammingError` unless it is one valid text."""
    is_short = type(sql) is str and len(sql) <= REMEMBERED_CHARS_MAX
    return _remembered(sql) if is_short else _classify(sql)


def text_to_send(sql: str, parameters: Parameters) -> str:
    """Return `sql`, changed to hide primacy's tables unless a parameter names one of them."""
    schema_query = classify(sql).schema_query
    return schema_query if schema_query and not names_own_table(parameters) else sql


def _classify(sql: str) -> Classified:
    word = first_word(checked_sql(sql))
    schema_query = without_own_tables(sql) if word in ("SELECT", "WITH", "PRAGMA") else ""
    return Classified(word, is_query(schema_query or sql), _control_of(sql), schema_query)


_remembered = lru_cache(maxsize=1000)(_classify)


def _control_of(sql: str) -> tuple[Control, str] | None:
    try:
        return commands.control_of(sql)
    except SeveralStatements as error:
        raise misused(error) from None
    except Rejected as error:
        raise sqlite_error(error.what, error.hint) from None


def sqlite_error(what: str, hint: str) -> StatementRefused:
    """Return an error with SQLite's general result code, as a file would give it."""
    return StatementRefused(what, hint=hint, code=1, name="SQLITE_ERROR")


def checked_sql(sql: object) -> str:
    if not isinstance(sql, str):
        raise ProgrammingError(
            f"the statement is of type {type(sql).__name__}", hint="Pass the SQL as str."
        )
    if "\0" in sql:
        raise ProgrammingError("the statement contains a null character", hint="Remove it.")
    return sql
