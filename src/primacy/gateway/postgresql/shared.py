"""The catalog, plans and types that the sessions of one worker share.

Plans are not thread-safe, so a session borrows a whole `Router` for one statement. Only sessions
with the same user, role and search path share anything, since all of it depends on those.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from primacy.gateway.postgresql.oids import Types
from primacy.gateway.postgresql.text import ENGINE, Signature
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.query.api import Shards
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.context import Cache, Context
from primacy.sharding.query.router import Router, Statement, basis_of
from primacy.sharding.query.writes.effects import Effects

SCOPES_MAX = 64
IDLE_ROUTERS_MAX = 8


class Route(NamedTuple):
    """How to find the shard of a statement that one value of the key confines."""

    table: Table
    key: str
    """The number of the parameter with the shard key, or the name of the literal that has it."""
    writes: bool


@dataclass
class Schema:
    """What is known about one version of the schema. Write to its caches only under `lock`."""

    basis: object
    """The parts of the shard map for which it is valid, or None if it belongs to no map."""
    catalog: Catalog | None = None
    types: dict[str, Types] = field(default_factory=dict)
    """By shard, its user-defined types."""
    routes: Cache[Route] = field(default_factory=Cache)
    signatures: Cache[Signature] = field(default_factory=Cache)
    """By a statement's text and declared types, the types of its parameters and columns."""
    lock: threading.Lock = field(default_factory=threading.Lock)


class SharedRouter(Router):
    """Takes its catalog from a `Schema`, unless a statement has found that outdated."""

    def __init__(self, memory_bytes: int) -> None:
        super().__init__(ENGINE, memory_bytes=memory_bytes)
        # The store's credentials are the gateway's, so its id counters must not bypass privileges.
        self._ids.is_for_other_user = True
        self.effects = WeakKeyDictionary[Statement, Effects | None]()
        self.schema: Callable[[], Schema] = lambda: Schema(None)
        """Returns the schema to read from and write to. The borrower sets it."""

    @property
    def context(self) -> Context | None:
        return self._context

    @property
    def is_outdated(self) -> bool:
        """Whether it will read the catalog again, even if its schema has one."""
        return self._context is not None and self._context.is_outdated

    def _load_catalog(self, shard_map: ShardMap, shards: Shards) -> Catalog:
        self._ids.forget_columns()
        self._ids.sequences.clear()
        schema = self.schema()
        if (catalog := schema.catalog) is None or self.is_outdated:
            schema.catalog = catalog = super()._load_catalog(shard_map, shards)
        return catalog


class Scope:
    """The schema and the idle routers for one user, role and search path. Thread-safe."""

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._idle: list[SharedRouter] = []
        self._version = -1
        self._schema = Schema(None)

    def schema(self, shard_map: ShardMap) -> Schema:
        """Return the schema for a map. A session with an older map gets one that is not shared."""
        basis = shard_map.id, basis_of(shard_map)
        if (schema := self._schema).basis != basis:
            schema = Schema(basis)
            if shard_map.version >= self._version:
                self._schema = schema
        self._version = max(self._version, shard_map.version)
        return schema

    def borrow(self) -> SharedRouter:
        try:
            return self._idle.pop()
        except IndexError:
            return SharedRouter(self._memory_bytes)

    def give_back(self, router: SharedRouter) -> None:
        if len(self._idle) < IDLE_ROUTERS_MAX:
            self._idle.append(router)


class Scopes:
    """The scopes that were used most recently. Thread-safe."""

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._lock = threading.Lock()
        self._scopes: OrderedDict[object, Scope] = OrderedDict()

    def get(self, key: object) -> Scope:
        with self._lock:
            scope = self._scopes.setdefault(key, Scope(self._memory_bytes))
            self._scopes.move_to_end(key)
            if len(self._scopes) > SCOPES_MAX:
                self._scopes.popitem(last=False)
            return scope
