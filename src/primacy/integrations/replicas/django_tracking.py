"""Follows what a Django connection writes, and how it changes its own state.

The router in `django.py` needs both facts before it sends a read to a replica. After a write, the
replica must first catch up. After a change of *state*, such as a SET or a temporary table, the
replica's connection could give another answer, unless it has run the same statements.

Django does not tell a router or a wrapper where a statement comes from, so the last functions here
look at the call stack.
"""

import hashlib
import inspect
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from primacy.integrations.replicas.equivalence import NAMES_MAX, Catalog
from primacy.integrations.replicas.policy import TokenSlot
from primacy.integrations.replicas.statements import ROW_CHANGES, Effects, effects_of
from primacy.sqlwire.lexer import first_word

_UNWRAPPED_METHODS = {
    **dict.fromkeys(("copy", "copy_from", "copy_expert", "stream"), Effects()),
    **dict.fromkeys(("callproc", "executescript"), Effects(runs_code=True)),
}
"""The methods of a cursor that Django's execute wrappers do not see."""


@dataclass(slots=True)
class ConnectionState:
    """What is known about one of the driver's connections, which a pool may pass around."""

    settings: str | None = None
    """The answer to `SessionQueries.settings`, or None if it has to be asked."""
    changes: bytes = b""
    """A digest of the statements that have changed its state."""
    called: set[str] = field(default_factory=set)
    """The functions that it has called, until the router has found out what they do."""

    def note_change(self, description: str) -> None:
        self.settings = None
        self.changes = hashlib.sha256(self.changes + description.encode(errors="replace")).digest()

    def note_unknown_change(self) -> None:
        """Give it a digest that no other connection can match."""
        self.changes = secrets.token_bytes()


_states: WeakKeyDictionary[Any, ConnectionState] = WeakKeyDictionary()


class Tracker:
    """Follows one connection. It is an execute wrapper, and therefore sees raw SQL too."""

    def __init__(self, connection: Any, catalog: Catalog, *, is_primary: bool) -> None:
        self.token = TokenSlot(connection.alias)
        """The log position that a replica must reach to show this connection's writes."""
        self.connection = connection
        self._catalog = catalog
        self._is_primary = is_primary
        for name in ("make_cursor", "make_debug_cursor") if is_primary else ():
            setattr(connection, name, partial(self._watched_cursor, getattr(connection, name)))

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        text = text_of(sql, self.connection)
        effects = effects_of(text, self.connection.vendor)
        if effects.sets_state:
            self.state.note_change(repr((text, arguments[0])))
        try:
            return execute(sql, *arguments)
        finally:
            self.note(effects)

    @property
    def state(self) -> ConnectionState:
        driver = self.connection.connection
        return (
            ConnectionState() if driver is None else _states.setdefault(driver, ConnectionState())
        )

    def note(self, effects: Effects) -> None:
        """Record a statement. It counts as a write unless it is known to be a plain read."""
        has_other_calls = not self._catalog.are_known_to_read(effects.functions)
        if self.connection.in_atomic_block or has_other_calls or not effects.only_reads:
            self.note_write()
        if effects.runs_code or (has_other_calls and len(self.state.called) >= NAMES_MAX):
            self.state.note_unknown_change()
        elif has_other_calls:
            self.state.called |= effects.functions

    def note_write(self) -> None:
        if self._is_primary:
            self.token.mark_written()

    def _watched_cursor(self, make: Callable[[Any], Any], driver_cursor: Any) -> Any:
        cursor = make(driver_cursor)
        cursor.primacy_tracker = self
        cursor.__class__ = _watching(cursor.__class__)
        return cursor


@cache
def _watching(cursor_class: Any) -> type:
    """Return a subclass of a cursor's class that reports each use of `_UNWRAPPED_METHODS`."""

    def attribute(cursor: Any, name: str) -> Any:
        if name in _UNWRAPPED_METHODS:
            cursor.primacy_tracker.note(_UNWRAPPED_METHODS[name])
        return cursor_class.__getattribute__(cursor, name)

    return type(cursor_class.__name__, (cursor_class,), {"__getattribute__": attribute})


def text_of(sql: Any, connection: Any) -> str:
    """Return a statement as text. psycopg also accepts bytes and composed statements."""
    if hasattr(sql, "as_string"):
        return str(sql.as_string(connection.connection))
    return sql.decode(errors="replace") if isinstance(sql, bytes) else str(sql)


def is_in_transaction(connection: Any) -> bool:
    """Django does not know of a transaction that SQL has begun, but most drivers do."""
    if (driver := connection.connection) is None:
        return False
    if connection.vendor == "postgresql":
        is_begun = driver.info.transaction_status
    elif connection.vendor == "sqlite":
        is_begun = driver.in_transaction
    else:
        # Bit 0 is MySQL's SERVER_STATUS_IN_TRANS.
        is_begun = getattr(driver, "server_status", 0) & 1
    return bool(is_begun) or not connection.autocommit


def is_read_by_queryset(sql: str, engine: str) -> bool:
    """Whether the statement that is being executed is of the kind that `db_for_read` routes."""
    for module, function in _callers():
        # A query that sets up a new connection is not the queryset's own.
        if function == "connect":
            break
        if module == "django.db.models.sql.compiler":
            return first_word(sql, engine) not in ROW_CHANGES
    return False


def is_building_raw_query() -> bool:
    """`raw()` asks the router at once, and the answer may not hold when the query runs."""
    return ("django.db.models.query", "raw") in _callers()


def _callers() -> Iterator[tuple[str, str]]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame.f_globals.get("__name__", ""), frame.f_code.co_name
        frame = frame.f_back
