"""Makes the driver's connections and cursors instances of sqlite3's, without a local database.

Libraries test for these classes, and applications derive from them. The driver overrides every
method. The part that belongs to sqlite3 is a closed connection, on which nothing can run.

That part is called the *base* here, and `own` is the driver's `Connection` or `Cursor` class. Three
cases need more than inheritance:

- The application passes a subclass of sqlite3's class as `factory`. `on_cluster` derives a class
  from both, so that the subclass's `super()` calls reach the driver.
- The subclass calls `sqlite3.Connection.__init__` by name, which opens the base on an in-memory
  database. `take_over_base` copies its options to the driver, and closes it.
- `sqlite3.Row` reads column names from a cursor's base. `describe_base` puts them there, by running
  an empty query with those names on an in-memory database.
"""

import threading
from contextlib import suppress
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, NoReturn

from primacy.driver import stdlib
from primacy.driver.exceptions import NotSupportedError
from primacy.driver.stdlib import sqlite3
from primacy.sqlwire.quoting import quoted

if TYPE_CHECKING or not stdlib.IS_PRESENT:  # The driver's signatures are wider than sqlite3's.

    class ConnectionBase:
        """`sqlite3.Connection`."""

    class CursorBase:
        """`sqlite3.Cursor`."""

else:  # A redirection replaces these names with subclasses.
    # The last class before `object` is always sqlite3's original.
    ConnectionBase, CursorBase = sqlite3.Connection.__mro__[-2], sqlite3.Cursor.__mro__[-2]

_CONNECTION: Any = ConnectionBase
_CURSOR: Any = CursorBase

# The first two columns become 1 if a converter is chosen by declared type and by column name. The
# third shows whether the subclass has created something on the base, or enabled its foreign keys.
_PROBE = """SELECT a, 0 AS "b [primacy_probe]", (SELECT count(*) FROM sqlite_master) > 1
    OR (SELECT * FROM pragma_foreign_keys) FROM probe"""
_USE_SUPER = "Call the method on the connection, or through super()."


def close_base(connection: ConnectionBase) -> None:
    """Initialize the base and close it. A second call would erase the connection's attributes."""
    if stdlib.IS_PRESENT:
        _CONNECTION.__init__(connection, ":memory:", check_same_thread=False, cached_statements=0)
        _CONNECTION.close(connection)


def attach_base(cursor: CursorBase, connection: ConnectionBase) -> None:
    """Initialize a cursor's base on the base of its connection."""
    if stdlib.IS_PRESENT:
        _CURSOR.__init__(cursor, connection)


def take_over_base(connection: Any) -> None:
    """Adopt the options with which a subclass has called `sqlite3.Connection.__init__` by name."""
    try:
        level = _CONNECTION.isolation_level.__get__(connection)
    except sqlite3.ProgrammingError:  # The subclass has not initialized the base.
        close_base(connection)
        return
    autocommit = _CONNECTION.autocommit.__get__(connection)
    if isinstance(autocommit, bool) and "autocommit" not in connection.explicit_settings:
        connection.autocommit = autocommit
    try:
        connection.detect_types = _detect_types_of_base(connection)
    finally:
        _CONNECTION.close(connection)
    connection._owner_thread_id = None  # noqa: SLF001 - sqlite3 does not reveal check_same_thread.
    if "isolation_level" not in connection.explicit_settings:
        connection.isolation_level = level


def _detect_types_of_base(connection: Any) -> int:
    """Find the base's `detect_types` by its effect on a query, since sqlite3 does not reveal it."""
    sqlite3.converters.setdefault("PRIMACY_PROBE", lambda _: 1)
    cursor = _CURSOR(connection)
    cursor.executescript("CREATE TABLE probe (a primacy_probe); INSERT INTO probe VALUES (0)")
    connection.is_base_probed = True
    try:
        uses_decltypes, uses_colnames, was_base_used = cursor.execute(_PROBE).fetchall()[0]
    finally:
        connection.is_base_probed = False
    if was_base_used:
        raise NotSupportedError(
            "the subclass has run SQL through sqlite3.Connection, which bypasses the cluster",
            hint=_USE_SUPER,
        )
    return int(uses_decltypes * sqlite3.PARSE_DECLTYPES | uses_colnames * sqlite3.PARSE_COLNAMES)


def prepare_on_base(connection: Any, *arguments: object) -> object:
    """`Connection.__call__`, with which sqlite3's own `execute` prepares every statement."""
    if getattr(connection, "is_base_probed", False):
        return _CONNECTION.__call__(connection, *arguments)
    connection._check_usable()  # noqa: SLF001 - it becomes a method.
    raise NotSupportedError("sqlite3's own methods need a local database", hint=_USE_SUPER)


def on_cluster(subclass: Any, own: Any) -> Any:
    """The class whose methods are those of a subclass of sqlite3's, and below them the driver's."""
    if issubclass(subclass, own):
        return subclass
    return own if issubclass(own, subclass) else _combined(subclass, own)


@lru_cache(maxsize=200)
def _combined(subclass: Any, driver_class: Any) -> Any:
    namespace = {"__module__": subclass.__module__, "__qualname__": subclass.__qualname__}
    namespace["derives_from_sqlite3"] = True
    return type(subclass)(subclass.__name__, (subclass, driver_class), namespace)


def made_by(factory: Any, own: Any, database: Any, options: dict[str, Any]) -> Any:
    """Open a connection of the driver's class `own` through the `factory` of `sqlite3.connect`.

    `database` describes the target, and its `ARGUMENTS` names the standard options of that
    function.
    """
    if not (isinstance(factory, type) and issubclass(factory, ConnectionBase)):
        product = factory(database, **options)
        if not isinstance(product, own):
            raise NotSupportedError(
                "the factory of a connection to a cluster must be a class",
                hint="Pass a subclass of sqlite3.Connection.",
            )
        return product
    combined_class = on_cluster(factory, own)
    if combined_class.__init__ is own.__init__:
        return combined_class(database, **options)
    # The subclass may initialize sqlite3's class by name instead of through `super()`.
    connection = combined_class.__new__(combined_class)
    standard_options = {name: each for name, each in options.items() if name in database.ARGUMENTS}
    connection.has_base = False
    own.__init__(connection, database, **standard_options)
    try:
        combined_class.__init__(connection, database, **options)
        take_over_base(connection)
        connection.has_base = True
    except BaseException:
        own.close(connection)
        with suppress(sqlite3.ProgrammingError):  # The subclass may not have initialized it.
            _CONNECTION.close(connection)
        raise
    return connection


def new_cursor(factory: Any, own: Any, connection: Any, *arguments: Any, **options: Any) -> Any:
    """Make a cursor of the driver's class `own` that is also an instance of `factory`."""
    cursor_class = on_cluster(factory, own)
    cursor = cursor_class.__new__(cursor_class)
    if cursor_class is not factory:  # It may initialize sqlite3's class by name.
        own.__init__(cursor, connection)
    cursor_class.__init__(cursor, connection, *arguments, **options)
    return cursor


def adopt_cursor(cursor: Any, connection: ConnectionBase, own: Any) -> None:
    """Turn a new instance of a subclass of `sqlite3.Cursor` into a cursor of the driver."""
    row_factory, arraysize = cursor.row_factory, cursor.arraysize
    with suppress(TypeError):  # It is sqlite3's class itself, which the caller refuses.
        cursor.__class__ = on_cluster(type(cursor), own)
        own.__init__(cursor, connection)
        cursor.row_factory, cursor.arraysize = row_factory or cursor.row_factory, arraysize


def refuse_the_rest(own: type, base: type) -> None:
    """Make each method that `own` inherits from sqlite3, in any Python version, raise an error."""
    for name in vars(base):
        owner = next(each for each in own.__mro__ if name in vars(each))
        if owner is base and not name.startswith("_"):
            setattr(own, name, _refusing(name))


def _refusing(name: str) -> Any:
    def refuse(own: Any, *_: object, **__: object) -> NoReturn:
        getattr(own, "connection", own)._check_usable()  # noqa: SLF001 - it becomes a method.
        raise NotSupportedError(f"{name}() needs a local database", hint="Use SQL instead.")

    return refuse


class _Describer:
    """Sets the column names of a cursor's sqlite3 part, from which `sqlite3.Row` reads them."""

    def __init__(self) -> None:
        self._caller: int | None = None
        self._lock = threading.RLock()
        self._connection = sqlite3.connect(":memory:", check_same_thread=False, factory=_Lasting)
        self._connection.set_authorizer(self._authorize)

    def _authorize(self, *_: object) -> int:
        """Allow only the query of `describe`, since cursors stay attached to this connection."""
        return sqlite3.SQLITE_OK if self._caller == threading.get_ident() else sqlite3.SQLITE_DENY

    def describe(self, cursor: CursorBase, names: tuple[str, ...]) -> None:
        with self._lock:
            self._caller = threading.get_ident()
            try:
                _CURSOR.__init__(cursor, self._connection)
                _CURSOR.execute(cursor, _query_for(names))
            finally:
                self._caller = None


class _Lasting(_CONNECTION):  # type: ignore[misc]  # It is sqlite3's class.
    def __del__(self) -> None:
        """It lives as long as the process, which Python would otherwise warn about."""


@lru_cache(maxsize=1000)
def _query_for(names: tuple[str, ...]) -> str:
    columns = ", ".join(f"NULL AS {quoted(name)}" for name in names)
    return f"SELECT {columns} WHERE 0"


@cache
def _describer(_pid: int) -> _Describer:
    """Return the describer of a process. `_pid` gives a forked child one of its own."""
    return _Describer()


def describe_base(cursor: CursorBase, names: tuple[str, ...], pid: int) -> None:
    _describer(pid).describe(cursor, names)
