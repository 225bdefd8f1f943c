"""The SQL functions of the server beyond SQLite's own.

A client's own functions cost a round trip per call, so those that Django and SQLAlchemy expect are
built in, and others are named in the configuration. Every connection that writes the file needs
them all, because indexes and generated columns may use them.
"""

import importlib
import random
import runpy
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import apsw

from primacy.engines.sqlite.functions import dates, general
from primacy.errors import Rejected

Function = Callable[..., Any]


class Registrar:
    """What a module's `register(connection)` receives. The methods are those of sqlite3."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.names: set[tuple[str, str]] = set()
        """The kind and the lower-case name of everything that was registered."""

    def create_function(
        self, name: str, narg: int, func: Function, *, deterministic: bool = False
    ) -> None:
        self.names.add(("function", name.lower()))
        guarded = partial(_call, name, func)
        self._connection.create_scalar_function(name, guarded, narg, deterministic=deterministic)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        self.names.add(("function", name.lower()))
        step = partial(_call, name, aggregate_class.step)
        final = partial(_call, name, aggregate_class.finalize)

        def start() -> Any:
            try:
                return aggregate_class(), step, final
            except Exception as error:
                raise _failure(name, error) from error

        self._connection.create_aggregate_function(name, start, n_arg)

    def create_collation(self, name: str, compare: Function) -> None:
        self.names.add(("collation", name.lower()))
        self._connection.create_collation(name, partial(_call, name, compare))


def register_functions(
    connection: apsw.Connection, modules: Sequence[str] = (), extensions: Sequence[str] = ()
) -> None:
    """Add the built-in and the configured functions. Raises `Rejected` if one cannot be loaded."""
    registrar = Registrar(connection)
    for name in general.FUNCTIONS:
        register_general(connection, name)
    for name, (count, function) in dates.FUNCTIONS.items():
        registrar.create_function(name, count, function, deterministic=True)
    for name, aggregate in general.AGGREGATES.items():
        registrar.create_aggregate(name, 1, aggregate)
    registrar.create_function("rand", 0, random.SystemRandom().random)
    registrar = Registrar(connection)
    # The new registrar collects only the configured names, which the driver asks about.
    configured = registrar.names
    connection.create_scalar_function(
        "primacy_is_configured", lambda *kind_and_name: kind_and_name in configured, 2
    )
    source = ""  # The extension or module being loaded, which an error names.
    try:
        earlier_names = _added_names(connection) if extensions else set()
        for source in extensions:
            connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)  # Not for SQL.
            connection.load_extension(source)
        configured |= _added_names(connection) - earlier_names if extensions else set()
        for source in modules:
            _load(source)(registrar)
    except Exception as error:
        raise Rejected(
            f"{source} cannot be loaded: {type(error).__name__}: {error}",
            hint="It must be readable by the server's user on every data node.",
        ) from error


def register_general(connection: apsw.Connection, name: str) -> None:
    """Add one of `general.FUNCTIONS`, or restore it."""
    count, function = general.FUNCTIONS[name]
    guarded = partial(_unless_null, function)
    Registrar(connection).create_function(name, count, guarded, deterministic=True)


def is_configured(connection: apsw.Connection, name: str) -> bool:
    """Whether a function comes from one of the configured modules or extensions."""
    return bool(connection.execute("SELECT primacy_is_configured('function', ?)", (name,)).get)


def _added_names(connection: apsw.Connection) -> set[tuple[str, str]]:
    """Return the kind and name of each collation, and of each function that is not built in."""
    functions = connection.execute("PRAGMA function_list")
    names = {
        ("function", str(name).lower()) for name, is_builtin, *_ in functions if not is_builtin
    }
    collations = connection.execute("PRAGMA collation_list")
    return names | {("collation", str(name).lower()) for _, name in collations}


@cache
def _load(source: str) -> Any:
    """Return the `register` function of a Python file or of a module."""
    is_file = source.endswith(".py")
    names = runpy.run_path(source) if is_file else vars(importlib.import_module(source))
    if "register" not in names:
        raise LookupError("it does not define register(connection)")
    return names["register"]


def _unless_null(function: Function, *values: Any) -> Any:
    return None if None in values else function(*values)


def _call(name: str, function: Function, *values: Any) -> Any:
    """Call a function, and turn any failure into `Rejected`, which ends only the statement."""
    try:
        result = function(*values)
        if isinstance(result, int):
            result.to_bytes(8, signed=True)  # Raises `OverflowError` beyond 64 bits.
        elif not isinstance(result, str | float | bytes | None):
            raise TypeError(f"SQLite cannot store a result of type {type(result).__name__}")
    except Exception as error:
        raise _failure(name, error) from error
    return result


def _failure(name: str, error: Exception) -> Rejected:
    reason = str(error)[:500] or type(error).__name__
    return Rejected(f"{name}() failed: {reason}", hint="Check its arguments.")
