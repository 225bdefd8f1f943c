"""Registers a client's functions on a SQLite connection, as stubs that call the client back.

SQLite cannot restore a built-in function once it has been replaced, so the driver gives such a
function another name. Only the functions behind LIKE and REGEXP, which have no other spelling, are
really replaced.

The connection is shared, so `replace_with` removes one request's stubs and installs those of the
next. A stub passes its function's index and its arguments to `Callbacks.invoke`, which
`server/calls.py` implements.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any, Protocol

import apsw

from primacy.engines.sqlite.functions import is_configured, register_general
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.like import LikeOperator
from primacy.errors import Rejected
from primacy.sqlwire.keywords import folded
from primacy.sqlwire.protocol import OPERATORS, Function, Invocation, Method, Value


class Callbacks(Protocol):
    """The functions of one request."""

    functions: tuple[Function, ...]

    def invoke(self, invocation: Invocation) -> Value:
        """Blocks until the client has answered, if the method has a result."""
        ...


class FunctionStubs:
    """The stubs on one connection. Use it only from the thread that uses that connection."""

    def __init__(
        self, connection: apsw.Connection, rules: Authorizer, is_in_schema: Callable[[str], bool]
    ) -> None:
        """`is_in_schema` tells whether the definition of a table or an index calls a function."""
        self.callbacks: Callbacks | None = None
        """The way back to the client whose request is running, or None between requests."""
        self.functions: tuple[Function, ...] = ()
        self.like = LikeOperator(connection)
        self._connection = connection
        self._rules = rules
        self._is_in_schema = is_in_schema
        self._installed: set[tuple[str, int]] = set()
        """The name and the number of arguments of each stub."""
        self._counts_used: set[int] = set()
        """Every number of arguments with which a stub has been installed on this connection."""
        self._instances = count(1)

    @property
    def names(self) -> set[str]:
        """The functions that have another meaning for this client than for others."""
        names = {name for name, _ in self._installed}
        return names | {"like"} if self.like.is_case_sensitive else names

    def replace_with(self, functions: tuple[Function, ...]) -> None:
        with self._changing():
            self._remove_all()
            try:
                self._install_all(functions)
            except BaseException:
                self._remove_all()
                raise
            self.functions = functions

    @contextmanager
    def removed(self) -> Iterator[None]:
        """Within the block, the connection has only the server's functions."""
        if functions := self.functions:
            self.replace_with(())
        try:
            yield
        finally:
            if functions:
                self.replace_with(functions)

    def set_like(self, *, is_case_sensitive: bool) -> None:
        """Apply `PRAGMA case_sensitive_like`, and then install the client's stubs again."""
        if is_case_sensitive and is_configured(self._connection, "like"):
            raise Rejected(
                "PRAGMA case_sensitive_like would replace the function like() of sqlite.functions",
                hint="Remove one of the two.",
            )
        self.protect_schema()
        with self._changing():
            self.like.install(is_case_sensitive=is_case_sensitive)
        self.replace_with(self.functions)

    def protect_schema(self, *, will_use_like: bool = False) -> None:
        """Keep LIKE marked as deterministic if the schema uses it, or is about to.

        Call this before a schema change. `like.py` explains why.
        """
        if not self.like.stays_deterministic and (will_use_like or self._is_in_schema("like")):
            with self._changing():
                self.like.keep_deterministic()
            self.replace_with(self.functions)

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Allow functions to be replaced, which SQLite refuses while a statement is running.

        A virtual table's open blob counts as such a statement, and a savepoint closes it.
        """
        with self._rules.as_caller(Caller.OWN):
            if self._connection.in_transaction:
                self._connection.execute("SAVEPOINT _primacy_f; RELEASE _primacy_f")
            yield

    def _remove_all(self) -> None:
        for name, argument_count in self._installed:
            if name == "like":
                self.like.install(is_case_sensitive=self.like.is_case_sensitive)
            elif name in OPERATORS:
                register_general(self._connection, name)
            else:
                self._connection.create_scalar_function(name, None, argument_count)
        self._installed.clear()
        self.functions = ()

    def _install_all(self, functions: tuple[Function, ...]) -> None:
        """Install the stubs. The server's configured functions, and the schema's, are skipped."""
        if not functions:
            return
        if not self.like.stays_deterministic and self._is_in_schema("like"):
            self.like.keep_deterministic()
        listing = self._connection.execute("PRAGMA function_list", can_cache=False)
        taken = {folded(row[0]) for row in listing}
        # A function with a fixed number of arguments takes precedence, so it comes last.
        for index, function in sorted(enumerate(functions), key=lambda f: f[1].argument_count):
            name = folded(function.name)
            if name in taken and is_configured(self._connection, name):
                continue
            if name in OPERATORS and function.kind == "scalar":
                self._install_operator(index, name, function.argument_count)
            elif name in taken:
                raise Rejected(
                    f"the server's function {name} cannot be replaced", hint="Choose another name."
                )
            elif not self._is_in_schema(name):  # SQLite would take that schema for corrupt.
                self._install(index, name, function)

    def _install_operator(self, index: int, name: str, argument_count: int) -> None:
        """Replace the function behind LIKE or REGEXP. An `argument_count` of -1 means any."""
        call = partial(self._invoke, index, "call", 0)
        for each in OPERATORS[name]:
            if argument_count in (-1, each):
                self._connection.create_scalar_function(name, call, each, deterministic=True)
                self._installed.add((name, each))

    def _install(self, index: int, name: str, function: Function) -> None:
        connection = self._connection
        flags = apsw.SQLITE_DIRECTONLY  # Views, triggers and tables belong to all clients.
        flags |= apsw.SQLITE_DETERMINISTIC if function.is_deterministic else 0
        # A removed function goes on hiding one of the same name that takes any number of arguments.
        self._counts_used.add(function.argument_count)
        counts = self._counts_used if function.argument_count < 0 else {function.argument_count}
        for each in counts:
            if function.kind == "scalar":
                call = partial(self._invoke, index, "call", 0)
                connection.create_scalar_function(name, call, each, flags=flags)
            elif function.kind == "aggregate":
                start = partial(self._start_group, index, ("step", "finalize"))
                connection.create_aggregate_function(name, start, each, flags=flags)
            else:
                start = partial(self._start_group, index, ("step", "finalize", "value", "inverse"))
                connection.create_window_function(name, start, each, flags=flags)
            self._installed.add((name, each))

    def _start_group(self, index: int, methods: tuple[Method, ...]) -> Any:
        """Return what apsw expects: the first argument of the methods, and the methods."""
        return next(self._instances), *(partial(self._invoke, index, each) for each in methods)

    def _invoke(self, index: int, method: Method, instance: int, *arguments: Value) -> Value:
        """Call the client. `instance` numbers the groups of an aggregate, and is 0 for a scalar."""
        if self.callbacks is None:  # Closing a cursor finalizes its aggregates.
            return None
        return self.callbacks.invoke(Invocation(index, method, arguments, instance))
