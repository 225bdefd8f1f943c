"""The attributes that blocking and asyncio connections and cursors have in common.

These are the parts of sqlite3's interface that need no I/O, so `connection.py` and `aio.py` both
inherit them. Most read or set the state of the connection's `Session`.

`Session.core` is the protocol's state machine. `is_autocommit` and `is_manual` stand for sqlite3's
`autocommit = True` and `False`. With neither, `isolation_level` decides, as in its legacy mode.
"""

import operator
import re
from collections.abc import Callable
from typing import Any

from primacy.driver import stdlib
from primacy.driver.conversion import PARSE_COLNAMES, Converter, convert, converter_for
from primacy.driver.exceptions import (
    InvalidFunction,
    NotSupportedError,
    ProgrammingError,
)
from primacy.driver.results import Results
from primacy.driver.rows import Described, RowFactory
from primacy.driver.session import Session
from primacy.driver.tracing import tracer
from primacy.sqlwire.protocol import (
    FUNCTION_ARGUMENTS_MAX,
    NAME_CHARS_MAX,
    ConnectionState,
    Function,
    FunctionKind,
    Row,
)

LEGACY_TRANSACTION_CONTROL = -1

_LIMITS = (8 << 20, 1 << 20, 2000, 1000, 500, 250_000_000, 1000, 0, 10_000, 32_766, 1000, 0)
"""The server's fixed limits, indexed by the `SQLITE_LIMIT_*` constants."""
_ANY = "Use -1 for any number."


class ConnectionAttributes:
    """The properties of a connection."""

    _sql_session: Session
    text_factory: Callable[[bytes], object] = str
    """Called with the UTF-8 bytes of each TEXT value, as in sqlite3."""

    explicit_settings: frozenset[str] = frozenset()
    """The settings that were assigned after the connection was initialized."""

    row_factory: RowFactory | None = None
    detect_types = 0
    """`PARSE_DECLTYPES` and `PARSE_COLNAMES` choose converters, as in sqlite3."""

    @property
    def autocommit(self) -> int:
        """As in sqlite3. With False, all reads and writes until `commit` are one transaction."""
        if self._sql_session.is_manual:
            return False
        return True if self._sql_session.is_autocommit else LEGACY_TRANSACTION_CONTROL

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        self._sql_session.core.check_open()
        if not isinstance(value, bool) and value != LEGACY_TRANSACTION_CONTROL:
            raise ValueError("autocommit must be True, False or LEGACY_TRANSACTION_CONTROL")
        if value is True and (self._sql_session.is_in_transaction or self.is_aborted):
            self._commit_now()
        self._sql_session.is_autocommit = value is True
        self._sql_session.is_manual = value is False
        self.explicit_settings |= {"autocommit"}

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        """Call a function with each statement, its parameters filled in. None turns this off."""
        self._check_usable()
        session = self._sql_session
        session.core.trace = (
            None
            if trace_callback is None
            else tracer(trace_callback, lambda: session.isolation_level)
        )

    def create_function(
        self, name: str, narg: int, func: object, *, deterministic: bool = False
    ) -> None:
        """Add a SQL function, which the server calls back over this connection."""
        self._register_function(name, narg, "scalar", func, is_deterministic=bool(deterministic))

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: object) -> None:
        """As `create_function`."""
        self._register_function(name, n_arg, "aggregate", aggregate_class)

    def create_window_function(self, name: str, num_params: int, aggregate_class: object) -> None:
        """As `create_function`."""
        self._register_function(name, num_params, "window", aggregate_class)

    def create_collation(self, name: str, callback: object, /) -> None:
        """Register a name. A statement can use it only if the server has the same collation."""
        self._check_name(name)
        self._sql_session.functions.register_collation(name, callback)

    def _register_function(
        self,
        name: str,
        count: int,
        kind: FunctionKind,
        code: object,
        *,
        is_deterministic: bool = False,
    ) -> None:
        self._check_name(name)
        count = int(operator.index(count))
        # -1 means any number of arguments.
        if not -1 <= count <= FUNCTION_ARGUMENTS_MAX:
            raise InvalidFunction(f"a function cannot have {count} arguments", hint=_ANY)
        if len(name.encode()) > NAME_CHARS_MAX:
            raise InvalidFunction("the name is too long", hint=f"Use up to {NAME_CHARS_MAX} bytes.")
        declaration = Function(name, count, kind, is_deterministic)
        self._sql_session.functions.register_function(declaration, code)

    def _check_name(self, name: object) -> None:
        self._check_usable()
        if not isinstance(name, str):
            raise TypeError(f"the name must be str, not {type(name).__name__}")
        if "\0" in name:
            raise ValueError("embedded null character")

    def _check_usable(self) -> None:
        self._sql_session.core.check_open()

    def set_authorizer(self, authorizer_callback: object) -> None:
        """Only None is supported, because SQL runs on the server."""
        self._refuse_callback(is_wanted=authorizer_callback is not None)

    def set_progress_handler(self, progress_handler: Callable[[], object] | None, n: int) -> None:
        """Call a function while a statement runs, and interrupt that if the result is true.

        It is called every 5 ms, or less often if `n` instructions of SQLite would take longer.
        """
        self._check_usable()
        callbacks = self._sql_session.core.callbacks
        callbacks.progress_instructions = operator.index(n)
        callbacks.progress_handler = progress_handler if n > 0 else None

    def enable_load_extension(self, enable: object, /) -> None:
        """Has no effect. `load_extension` is not supported."""
        del enable
        self._check_usable()

    def load_extension(self, *_: object, **__: object) -> None:
        """Not supported, because SQL runs on the server."""
        self._refuse_callback(is_wanted=True)

    def _refuse_callback(self, *, is_wanted: bool) -> None:
        self._check_usable()
        if is_wanted:
            raise NotSupportedError(
                "a client cannot add extensions or an authorizer to the server",
                hint="See sqlite.functions and sqlite.extensions in the configuration.",
            )

    def getlimit(self, category: int, /) -> int:
        """Return the server's limit for a constant such as `sqlite3.SQLITE_LIMIT_LENGTH`."""
        self._check_usable()
        if not 0 <= category < len(_LIMITS):
            raise ProgrammingError("'category' is out of bounds", hint="Use SQLITE_LIMIT_*.")
        return _LIMITS[category]

    def setlimit(self, category: int, limit: int, /) -> int:
        """Return the server's limit if the call would leave it unchanged. It cannot be changed."""
        current = self.getlimit(category)
        if limit < 0 or limit == current:
            return current
        raise NotSupportedError("the server's limits are fixed", hint="Read them with getlimit().")

    @property
    def is_aborted(self) -> bool:
        """Whether the server has rolled the transaction back, so that `rollback` must be called."""
        return self._sql_session.core.is_aborted

    @property
    def abort_count(self) -> int:
        """How many transactions this connection has lost. A `rollback` does not reset it."""
        return self._sql_session.core.abort_count

    @property
    def session_state(self) -> ConnectionState:
        """The connection's pragmas and counters."""
        return self._sql_session.core.state

    def reset_session(self, state: ConnectionState) -> None:
        """For pools: prepare an idle connection for a client that has this state."""
        self._sql_session.core.adopt_state(state)
        self._sql_session.core.forget_abort()
        # The next client's reads need not wait for the previous one's writes.
        self.token = ""

    def _commit_now(self) -> None:
        """Commit from a property's setter. Only the blocking connection can, and overrides this."""
        raise ProgrammingError("a transaction is open", hint="Await commit() first.")

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction has yet to be ended. An aborted one counts until `rollback`."""
        self._sql_session.core.check_open()
        session = self._sql_session
        return session.is_in_transaction or session.is_manual or self.is_aborted

    @property
    def _has_begun_work(self) -> bool:
        """As `in_transaction`, but with `autocommit = False` queries alone do not count."""
        session = self._sql_session
        return (session.is_in_transaction and not session.is_only_reading) or self.is_aborted

    @property
    def total_changes(self) -> int:
        """Rows changed through this connection."""
        self._sql_session.core.check_open()
        return self._sql_session.core.state.total_changes

    @property
    def token(self) -> str:
        """The token of the newest transaction that this connection has written or seen.

        The connection's reads wait for that transaction on any server.
        """
        return self._sql_session.core.newest_token()

    @token.setter
    def token(self, token: str) -> None:
        """Make later reads wait for the transaction that another connection's token names."""
        self._sql_session.core.see(token)

    @property
    def server(self) -> str:
        """The name of the connected node, or "" until the next call reconnects."""
        greeting = self._sql_session.core.greeting
        return greeting.node if greeting is not None else ""


class CursorAttributes:
    """The properties of a cursor."""

    connection: ConnectionAttributes
    arraysize = 1
    row_factory: RowFactory | None = None
    _column_converters: tuple[object, list[Converter | None]] = (None, [])
    """The columns of a result, and the converter of each."""
    _described_as: tuple[Any, object, Any] = (None, None, None)
    """The columns and the row factory of the last call of `_stand_in_for`, and its result."""

    def __init__(self, session: Session, row_factory: RowFactory | None) -> None:
        self.row_factory = row_factory
        self._sql_session = session
        self._sql_results = Results()

    @property
    def description(self) -> Described | None:
        described = self._sql_results.description
        if described and self.connection.detect_types & PARSE_COLNAMES:
            # As in sqlite3, the column `total [money]` is then called `total`.
            return tuple((re.split(r" ?\[", each[0])[0], *each[1:]) for each in described)
        return described

    @property
    def column_types(self) -> tuple[str | None, ...]:
        """The declared type of each result column, or None for an expression."""
        columns = self._sql_results.columns or ()
        return tuple(self._sql_results.types or [None] * len(columns)) if columns else ()

    @property
    def rowcount(self) -> int:
        return self._sql_results.rowcount

    @property
    def lastrowid(self) -> int | None:
        return self._sql_results.lastrowid

    def _take_rows(self, first: Row, found: list[Any], size: int) -> None:
        """Add `first` and the rows that arrived with it to `found`, until that has `size`.

        A negative `size` is never reached, and so takes them all.
        """
        found.append(self._made_row(first))
        arrived = self._sql_results.rows
        while arrived and len(found) != size:
            found.append(self._made_row(arrived.popleft()))

    def _made_row(self, row: Row) -> Any:
        """Apply the converters, the text factory and the row factory to a row from the server.

        What depends only on the columns is computed once for each result.
        """
        values: tuple[Any, ...] = row  # Any: what the text factory makes.
        text = self.connection.text_factory
        detect = self.connection.detect_types
        factory = self.row_factory
        if detect or text is not str:
            if self._column_converters[0] is not (columns := self._sql_results.columns):
                typed = zip(columns or (), self.column_types, strict=True)
                self._column_converters = columns, [converter_for(*each, detect) for each in typed]
            if text is not str or any(self._column_converters[1]):
                pairs = zip(row, self._column_converters[1], strict=True)
                values = tuple([convert(value, converter, text) for value, converter in pairs])
        if factory is None:
            return values
        columns, made_for, stand_in = self._described_as
        if columns is not self._sql_results.columns or made_for is not factory:
            names = tuple(each[0] for each in self.description or ())
            stand_in = self._stand_in_for(names, factory)
            self._described_as = self._sql_results.columns, factory, stand_in
        return factory(self if stand_in is None else stand_in, values)

    def _stand_in_for(self, names: tuple[str, ...], factory: RowFactory) -> object:
        """The cursor to pass to the row factory instead of this one, or None to pass this one.

        `sqlite3.Row` takes the column names from the internals of a cursor of sqlite3.
        """
        return stdlib.cursor_with(names) if stdlib.ROW in getattr(factory, "__mro__", ()) else None
