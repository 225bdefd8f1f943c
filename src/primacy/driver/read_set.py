"""Remembers the queries of a transaction, so that it can find out whether their results hold.

A deferred transaction reads from a snapshot, and others may commit before it first writes. It can
carry on from the newer state only if all that the program has read is still true. So `still_holds`
repeats each query, and compares digests of its rows and of its calls of the client's functions.

A result is kept as a `ReceivedRows`, the digest of the rows that the program has fetched, or of the
error that it got. *Flags* are the values of the pragmas that affect queries.
"""

import re
from functools import partial
from typing import NamedTuple

import msgspec

from primacy.driver.callbacks import ClientFunction
from primacy.driver.core import Core, RunRequest
from primacy.driver.effects import Steps
from primacy.driver.exceptions import DataError, StatementRefused, Unavailable
from primacy.driver.received_rows import ReceivedRows
from primacy.sqlwire.commands import is_repeatable_pragma, sets_pragma
from primacy.sqlwire.keywords import first_word
from primacy.sqlwire.protocol import DEFER, QUERY_FLAGS, ConnectionState, Done, Statement

QUERIES_MAX = 10_000
QUERY_BYTES_MAX = 16 << 20
"""The limits on different queries and on their SQL and parameters. Results are kept as digests."""

_NAMES_TABLE = re.compile(r"FROM\b|\bIN\b", re.I)
_PRAGMA_OF_DATA = re.compile(
    r"\b(application_id|\w+_(version|count|check)|(table|index|foreign_key)_\w+)\b", re.I
)
_encode = msgspec.msgpack.encode


def may_write(request: RunRequest) -> bool:
    """Whether the request may write.

    Setting `defer_foreign_keys` counts as a write, because it ends with the server's transaction.
    """
    if request.is_read:
        return False
    return any(
        not is_repeatable_pragma(each.sql) or sets_pragma(each.sql, [DEFER])
        for each in request.statements
    )


def may_change_nothing(request: RunRequest) -> bool:
    """Whether it is worth asking SQLite if a statement that `may_write` really does."""
    sql = request.statements[0].sql if len(request.statements) == 1 else ""
    return first_word(sql) in ("CREATE", "DROP") and "EXISTS" in sql.upper()


def reads_data(sql: str) -> bool:
    """Whether the result of a query or pragma can depend on what others have committed."""
    word = first_word(sql)
    pattern = _PRAGMA_OF_DATA if word == "PRAGMA" else _NAMES_TABLE
    return word != "EXPLAIN" and pattern.search(sql) is not None


class _Query(NamedTuple):
    """A query, with the functions and settings that the connection had when it ran."""

    statement: bytes
    functions: tuple[ClientFunction, ...]
    flags: tuple[int, ...]


class ReadSet:
    """The queries of one transaction and the digests of their results."""

    def __init__(self) -> None:
        self.is_over_limit = False
        self._results: list[tuple[_Query, ReceivedRows]] = []
        self._latest: dict[_Query, tuple[_Query, ReceivedRows]] = {}
        """By query, its first object and its latest result, so that results share one text."""
        self._previous_result: ReceivedRows | None = None
        """The previous result of the last query, if that has run before."""
        self._size_bytes = 0
        # The result to which `add_page` adds.
        self._fetching: ReceivedRows | None = None

    @property
    def is_empty(self) -> bool:
        return not (self._results or self.is_over_limit)

    def add(self, request: RunRequest, outcome: Done | StatementRefused, core: Core) -> None:
        """Record a query with its first page, or with its error, which the program has seen too."""
        self._fetching = None
        self._drop_repeated_result()
        if self.is_over_limit or request.is_internal or request.describe:
            return
        if not reads_data(request.statements[-1].sql):
            return
        query = _Query(_encode(request.statements[-1]), request.functions, _flags_of(core.state))
        known_query, self._previous_result = self._latest.get(query, (None, None))
        if known_query is None:
            self._size_bytes += len(query.statement)
        query = known_query or query
        # A repeated query may exceed the limit by one, since its result is probably dropped again.
        results_max = QUERIES_MAX + (known_query is not None)
        if len(self._results) >= results_max or self._size_bytes > QUERY_BYTES_MAX:
            self.is_over_limit = True
            self._results, self._latest, self._previous_result = [], {}, None
            return
        if isinstance(outcome, Done):
            result = self._fetching = ReceivedRows(outcome.columns)
            self.add_page(outcome, core)
        else:
            result = ReceivedRows(outcome.what)
            result.calls_digest = core.callbacks.take_calls_digest()
        self._results.append((query, result))
        self._latest[query] = query, result

    def _drop_repeated_result(self) -> None:
        """Drop the last query's result if it equals the one that the same query gave before.

        A query can give another result on the same snapshot, for example if it reads a clock. Both
        are kept then, so that any check fails.
        """
        earlier, self._previous_result = self._previous_result, None
        if earlier is not None:
            query, result = self._results[-1]
            if _outline(result) == _outline(earlier):
                self._results.pop()
                self._latest[query] = query, earlier

    def add_page(self, page: Done, core: Core) -> None:
        """Add further rows of the latest query."""
        if self._fetching is not None:
            self._fetching.add(page.rows, is_last=not page.cursor)
            self._fetching.calls_digest += core.callbacks.take_calls_digest()

    def still_holds(self, core: Core, cancel_at_s: float | None) -> Steps[bool]:
        """Run the queries again in the server's open transaction, and compare their results.

        A query that is still running at `cancel_at_s` is interrupted, and counts as changed.
        """
        for query, result in self._results:
            flags = _flags_of(core.state)
            _set_flags(core, query.flags)
            try:
                core.callbacks.take_calls_digest()
                is_same = yield from _gives_same_result(core, query, result, cancel_at_s)
                if not is_same or core.callbacks.take_calls_digest() != result.calls_digest:
                    return False
            finally:
                _set_flags(core, flags)
        return not self.is_over_limit


def _outline(result: ReceivedRows) -> tuple[bytes, bool, int]:
    return result.digest, result.is_complete, result.calls_digest


def _flags_of(state: ConnectionState) -> tuple[int, ...]:
    return tuple([state.pragmas.get(name, 0) for name in QUERY_FLAGS])


def _set_flags(core: Core, flags: tuple[int, ...]) -> None:
    if flags != _flags_of(core.state):
        core.set_pragmas(dict(zip(QUERY_FLAGS, flags, strict=True)))


def _gives_same_result(
    core: Core, query: _Query, earlier_result: ReceivedRows, cancel_at_s: float | None
) -> Steps[bool]:
    """Whether the result begins with the same rows, and has no more if those were all."""
    statement = msgspec.msgpack.decode(query.statement, type=Statement)
    request = RunRequest(
        [statement],
        is_read=True,
        is_deferred=True,
        is_internal=True,
        functions=query.functions,
        cancel_at_s=cancel_at_s,
    )
    fetch = partial(core.fetch, generation=core.generation)
    try:
        # `skip` reads as many rows as the program had, and compares them. `rest` is what follows.
        rest, is_same = yield from earlier_result.skip((yield from core.run(request)), fetch)
        if is_same and earlier_result.is_complete and rest.cursor and not rest.rows:
            rest = yield from fetch(rest.cursor)
    except (StatementRefused, DataError) as error:
        return ReceivedRows(error.what).digest == earlier_result.digest
    except Unavailable as error:
        if cancel_at_s is None or error.sqlite_errorname != "SQLITE_INTERRUPT":
            raise
        return False
    return is_same and not (earlier_result.is_complete and rest.rows)
