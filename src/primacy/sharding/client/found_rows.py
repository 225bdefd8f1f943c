"""MySQL's SQL_CALC_FOUND_ROWS and FOUND_ROWS(), whose count no single shard has."""

import re

from primacy.errors import Rejected
from primacy.sharding.client.interface import Connection
from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.values import read_consistently
from primacy.sharding.query.router import Statement
from primacy.sharding.query.sql.lexer import find, top_level
from primacy.sharding.sessions.results import Parameters
from primacy.sqlwire.lexer import first_word, tokens

_MENTION = re.compile("found_rows", re.IGNORECASE)
_QUERY_WORDS = ("SELECT", "WITH", "SHOW", "CALL", "")
"""The first words of queries. That of a query in parentheses is empty."""
_LOCKING_CLAUSES = ("FOR UPDATE", "FOR SHARE", "LOCK IN")
_CALL = re.compile(r"FOUND_ROWS\s*\(\s*\)", re.IGNORECASE)


def asks_for_count(sql: str) -> bool:
    return bool(_MENTION.search(sql)) and any(
        each.keyword == "SQL_CALC_FOUND_ROWS" for each in tokens(sql, "mysql")
    )


def locks_rows(sql: str) -> bool:
    found = top_level(sql, "mysql")
    return find(found, *_LOCKING_CLAUSES) < len(found)


class FoundRows:
    """Counts the rows with a query of its own, and puts that number in place of FOUND_ROWS()."""

    def __init__(self, executor: Connection) -> None:
        self._executor = executor
        self._count: int | None = None
        """The count of the last query, or None unless that had SQL_CALC_FOUND_ROWS."""

    def rewritten(self, sql: str, parameters: Parameters) -> str:
        """Return `sql` without SQL_CALC_FOUND_ROWS, and with FOUND_ROWS() replaced by the count.

        If it had SQL_CALC_FOUND_ROWS, its rows are counted now. Any other query discards the count.
        """
        if not _MENTION.search(sql):
            engine = self._executor.sessions.url.engine
            if self._count is not None and first_word(sql, engine) in _QUERY_WORDS:
                self._count = None  # The planner then refuses FOUND_ROWS().
            return sql
        count, self._count = self._count, None
        is_counted = False
        for token in reversed(list(tokens(sql, "mysql"))):
            if token.keyword == "SQL_CALC_FOUND_ROWS":
                sql = sql[: token.start] + sql[token.end :]
                is_counted = True
            elif token.keyword and count is not None and (call := _CALL.match(sql, token.start)):
                is_alone = re.fullmatch(rf"(?i)\s*SELECT\s+{_CALL.pattern}[\s;]*", sql)
                # A call that is the whole select list keeps its column name.
                value = f"{count} AS `{call[0]}`" if is_alone else f"({count})"
                sql = sql[: token.start] + value + sql[call.end() :]
        if is_counted:
            self._count = self._count_rows(self._executor.plan(sql, parameters), parameters)
        return sql

    def _count_rows(self, statement: Statement, parameters: Parameters) -> int:
        """Count the rows that the query has without its LIMIT, locking or INTO clause."""
        text = statement.template.text
        query_tokens = top_level(text, "mysql")
        end = find(query_tokens, "LIMIT", *_LOCKING_CLAUSES, "INTO")
        query = text[: query_tokens[end - 1].end]
        run = Run(statement.context, self._executor, statement.template.values(parameters))
        try:
            [(count,)] = read_consistently(run, f"SELECT count(*) FROM ({query}) _found").rows
        except Rejected:  # A derived table cannot have two columns with one name.
            count = sum(1 for _ in read_consistently(run, query).rows)
        return int(count)
