"""Decides which schema and which router a session plans its statements with. No I/O.

Reading the catalog and planning are slow, so sessions with the same user, role and search path
share a *scope* (`shared.py`). It has a `Schema`, with the catalog, and lends out routers, with
their cached plans.

A transaction can see a catalog that is wrong for the others: after its own schema change, with its
own search path, or through an old snapshot. It then gets `Schema(None)`, a new one that nobody
shares, and its router is never given back.
"""

from collections.abc import Callable
from enum import Enum, auto

from primacy.gateway.postgresql.shared import Schema, Scope, Scopes, SharedRouter
from primacy.sharding.map.model import ShardMap
from primacy.sharding.sessions.group import SessionGroup
from primacy.sharding.transactions.coordinator import Coordinator


class Loan(Enum):
    """What the session has borrowed from its scope."""

    NONE = auto()
    SHARED = auto()
    """A router that goes back to the scope after the statement."""
    PRIVATE = auto()
    """A router whose catalog only this transaction may use. It is dropped with the transaction."""


class Planner:
    """Owns a session's scope, its view of the schema and its borrowed router. Not thread-safe."""

    def __init__(
        self,
        scopes: Scopes,
        sessions: SessionGroup,
        transaction: Coordinator,
        has_old_snapshot: Callable[[], bool],
    ) -> None:
        self.loan = Loan.NONE
        # The blank router and scope are only placeholders, so their memory budget is 0.
        self.router = SharedRouter(0)
        """Without a loan, it is a blank one that plans nothing."""
        self.is_scope_known = False
        """False until the role and search path have been read, and after a change of either."""
        self._scopes = scopes
        self._sessions = sessions
        self._transaction = transaction
        self._has_old_snapshot = has_old_snapshot
        self._blank = self.router
        self._scope = Scope(0)
        self._search_schemas = ""
        self._schema: tuple[ShardMap | None, Schema] = None, Schema(None)
        """The map for which `schema` last asked the scope, and the schema that it got."""
        self.has_own_search_path = False
        """Until the transaction ends, names may not mean what they do in the shared catalog."""

    # The scope.

    def enter_scope(self, role: str, search_path: str, search_schemas: str) -> None:
        """Use the scope of this role and search path. `search_schemas` is the resolved path.

        Call it outside transactions, after `release`.
        """
        self._scope = self._scopes.get((self._sessions.url.user, role, search_path))
        self._search_schemas = search_schemas
        self._schema = None, Schema(None)
        self.is_scope_known = True

    def note_search_schemas(self, search_schemas: str) -> None:
        """Call it with the schemas in which names are now looked up, or "" if they are unknown."""
        is_changed = search_schemas != self._search_schemas or self.has_own_search_path
        if self._transaction.is_open and is_changed:
            self.has_own_search_path = True
            self.router.forget()

    def note_rollback_to_savepoint(self) -> None:
        if self.has_own_search_path:
            self.router.forget()

    # The schema.

    @property
    def has_own_schema(self) -> bool:
        """Whether the transaction sees another schema than other sessions do."""
        return self.has_own_search_path or self._transaction.schema_changes is not None

    def schema(self) -> Schema:
        """Return the scope's schema for the session's map, or an empty private one."""
        if self.has_own_search_path or self._transaction.schema_changes is not None:
            return Schema(None)
        if self._schema[0] is not (shard_map := self._sessions.map):
            self._schema = shard_map, self._scope.schema(shard_map)
        return self._schema[1]

    def writable_schema(self) -> Schema:
        """The schema in which to store what is read. Under an old snapshot, a private copy."""
        schema = self.schema()
        if self._has_old_snapshot():
            return Schema(None, schema.catalog, dict(schema.types))
        return schema

    # The router.

    def borrow(self) -> SharedRouter:
        """Call it each time before planning. The router stays borrowed until `release`."""
        if self.loan is Loan.NONE:
            self.loan = Loan.SHARED
            self.router = self._scope.borrow()
            self.router.schema = self.writable_schema
            if self.has_own_search_path:
                self.router.forget()
        may_read_catalog = self.schema().catalog is None or self.router.is_outdated
        if self.has_own_schema or (may_read_catalog and self._has_old_snapshot()):
            self.loan = Loan.PRIVATE
        return self.router

    def release(self) -> None:
        """Give a shared router back, and drop a private one if the transaction has ended.

        Call it when a statement has been planned or has ended, and after a transaction.
        """
        if self.loan is Loan.SHARED and self.has_own_schema:
            self.loan = Loan.PRIVATE
        has_transaction_ended = not self._transaction.is_open
        if self.loan is Loan.SHARED:
            self.router.schema = lambda: Schema(None)
            self._scope.give_back(self.router)
        if self.loan is Loan.SHARED or has_transaction_ended:
            self.loan, self.router = Loan.NONE, self._blank
        if has_transaction_ended:
            self.has_own_search_path = False
