"""Makes a shared SQLite connection behave as the private connection of one client at a time.

It covers `last_insert_rowid()`, `changes()`, `total_changes()`, `data_version`, the pragmas of
`pragmas.py`, and the client's functions and temporary tables.

Not thread-safe: use it from the thread that uses the connection.

Before a client's statements, `enter` installs its `ConnectionState`, and afterwards `state` returns
the updated one. *Flags* are the pragmas that change what statements do. Only those that differ from
the previous client's are set on the connection.
"""

from collections.abc import Callable, Iterator

import apsw
lazy from apsw import ext

from primacy.engines.sqlite.storage import pragmas
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.connection import StorageSettings, set_flag
from primacy.engines.sqlite.storage.function_stubs import Callbacks, FunctionStubs
from primacy.engines.sqlite.storage.lost_tables import asks_for_reported_loss
from primacy.engines.sqlite.storage.pragmas import Reply
from primacy.engines.sqlite.storage.temporary import TemporaryDatabase
from primacy.sqlwire.commands import pragma_of
from primacy.sqlwire.protocol import (
    CASE_SENSITIVE_LIKE,
    DEFER,
    FOREIGN_KEYS,
    TIME_LIMIT,
    ConnectionState,
    after_transaction,
)
from primacy.sqlwire.shards import ONE_SHARD


class ClientContext:
    """The state of the client whose statements the connection runs now."""

    def __init__(
        self,
        connection: apsw.Connection,
        rules: Authorizer,
        settings: StorageSettings,
        *,
        is_reader: bool = False,
        is_in_schema: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`is_in_schema` tells whether the definition of a table or an index calls a function."""
        self.temporary = temporary = TemporaryDatabase(connection, rules)
        # The stubs stand in for the client's functions, and forward each call to it.
        self.stubs = FunctionStubs(
            connection, rules, lambda name: is_in_schema(name) or temporary.uses(name)
        )
        self.last_rowid = self.changes = self.total_changes = 0
        self.data_version = 1
        self.is_in_transaction = False
        self.overrides: dict[str, int] = {}
        """The flags that differ from the cluster's defaults. Never modified in place."""
        # Called before flags or functions change, so that the owner can discard its cached plans.
        self.on_flags_changed: Callable[[], None] = lambda: None
        self.on_guards_applying: Callable[[], None] = self._expire_statements
        """Called when a client that a shard's guards apply to follows one that passes them."""
        self.total_at_start = 0
        """The shared connection's own total when the current statement began."""
        self._pragmas: dict[str, int] = {}
        self._connection = connection
        self._rules = rules
        self._defaults = dict.fromkeys(pragmas.FLAGS, 0) | settings.flags
        self._tables_to_replace: dict[str, Callable[[], int]] = {
            "data_version": lambda: self.data_version,
            "query_only": lambda: self.overrides.get("query_only", 0),
        }
        """The pragmas whose table-valued form, such as `pragma_query_only`, is still SQLite's."""
        self._is_reader = is_reader
        connection.create_scalar_function("total_changes", self._running_total, 0)
        if is_reader:  # The writer primes SQLite's own counters, which triggers also change.
            connection.create_scalar_function("changes", lambda *_: self.changes, 0)
            connection.create_scalar_function("last_insert_rowid", lambda *_: self.last_rowid, 0)

    @property
    def state(self) -> ConnectionState:
        return ConnectionState(
            self.last_rowid, self.changes, self.total_changes, self._pragmas, self.temporary.names
        )

    @property
    def has_set_foreign_keys(self) -> bool:
        """Whether the client has chosen a value itself, even if that is the default."""
        return FOREIGN_KEYS in self._pragmas

    def enter(
        self,
        state: ConnectionState,
        data_version: int,
        callbacks: Callbacks | None = None,
        *,
        is_in_transaction: bool,
    ) -> None:
        """Switch to a client, whose temporary database must be loaded separately."""
        self.last_rowid = state.last_rowid
        self.changes = state.changes
        self.total_changes = state.total_changes
        self.data_version = data_version
        self.is_in_transaction = is_in_transaction
        if state.pragmas != self._pragmas:
            self._apply(state.pragmas)
        stubs = self.stubs
        stubs.callbacks = callbacks
        functions = () if callbacks is None else callbacks.functions
        if functions != stubs.functions:
            self.on_flags_changed()
            stubs.replace_with(functions)

    def end_transaction(self) -> None:
        """As in SQLite, `defer_foreign_keys` lasts for one transaction."""
        if DEFER in self._pragmas:
            self._apply(after_transaction(self.state).pragmas)

    def run_pragma(self, sql: str) -> Reply | None:
        """Handle a per-client pragma and return its reply, or None for SQLite to run the statement.

        A pragma that lists the columns of a lost temporary table gets an empty reply. Setting one
        of the `FIXED` pragmas is ignored. As in SQLite, only the `ECHOED` ones answer an assignment
        with their value.
        """
        name, argument = pragma_of(sql) or ("", None)
        if name not in pragmas.PER_CLIENT:
            self.prepare_for(sql)
            return Reply() if asks_for_reported_loss(sql, self.temporary) else None
        if name in pragmas.NO_EFFECT:
            return pragmas.NO_EFFECT[name]
        if name == "data_version":
            return pragmas.reply_with(name, self.data_version)
        if argument is not None:
            is_unchangeable = name == FOREIGN_KEYS and self.is_in_transaction  # As in SQLite.
            if name not in pragmas.FIXED and not is_unchangeable:
                chosen = self._pragmas | {name: pragmas.parse_value(name, argument)}
                if (
                    name == FOREIGN_KEYS and argument.upper() == "DEFAULT"
                ):  # A file takes it as off.
                    del chosen[name]
                self._apply(chosen)
            if name not in pragmas.ECHOED:
                return Reply()
        # The reply is the client's own value, or else its default, or else the connection's.
        default = 0 if name in (TIME_LIMIT, ONE_SHARD) else self._defaults.get(name)
        value = self._pragmas.get(name, default)
        if value is None:
            with self._rules.as_caller(Caller.OWN):
                value = self._connection.pragma(name)
        return pragmas.reply_with(name, value)

    def _apply(self, new_pragmas: dict[str, int]) -> None:
        """Replace the client's pragmas, and set the flags that change on the connection."""
        overrides = {
            # Flags are 0 or 1, so an override is the opposite of the default.
            name: 1 - default
            for name, default in self._defaults.items()
            if bool(new_pragmas.get(name, default)) != default
        }
        if overrides != self.overrides:
            self.on_flags_changed()
            is_case_sensitive = CASE_SENSITIVE_LIKE in overrides
            if is_case_sensitive != self.stubs.like.is_case_sensitive:
                self._set_like(is_case_sensitive=is_case_sensitive)
            with self._rules.as_caller(Caller.OWN):
                # These are the flags that are overridden either before or afterwards, but not both.
                for name in overrides.keys() ^ self.overrides.keys():
                    set_flag(self._connection, name, overrides.get(name, self._defaults[name]))
        is_one_shard = bool(new_pragmas.get(ONE_SHARD))
        if self._rules.is_one_shard and not is_one_shard:
            self.on_guards_applying()
        self._rules.is_one_shard = is_one_shard
        self._pragmas = new_pragmas
        self.overrides = overrides

    def _expire_statements(self) -> None:
        """Make SQLite authorize its cached statements again."""
        self._connection.authorizer = self._connection.authorizer

    def _set_like(self, *, is_case_sensitive: bool) -> None:
        self.stubs.set_like(is_case_sensitive=is_case_sensitive)
        if self._is_reader:  # Parse the schema again, to refuse an index that relies on LIKE.
            with self._rules.as_caller(Caller.OWN):
                self._connection.execute("PRAGMA writable_schema = RESET", can_cache=False)

    def _running_total(self, *_nothing: object) -> int:
        """Implement `total_changes()`: the client's earlier changes and this statement's so far."""
        return self.total_changes + self._connection.total_changes() - self.total_at_start

    def prepare_for(self, sql: str) -> None:
        """Replace the table-valued form of a client's own pragma when it is first used."""
        if "pragma_" not in (text := sql.lower()):
            return
        for name in [each for each in self._tables_to_replace if f"pragma_{each}" in text]:
            self._replace_table(name, self._tables_to_replace.pop(name))

    def _replace_table(self, name: str, value: Callable[[], int]) -> None:
        """Define `pragma_NAME` as a virtual table whose only row has the client's value."""

        def rows() -> Iterator[tuple[int]]:
            yield (value(),)

        vars(rows).update(columns=(name,), column_access=ext.VTColumnAccess.By_Index)
        ext.make_virtual_module(self._connection, f"pragma_{name}", rows)  # type: ignore[arg-type]  # Its attributes are set above.
