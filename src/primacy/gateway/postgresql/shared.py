"""The catalog, plans and types that the sessions of one worker share.

A *worker* is one of the gateway's processes. A `Router` here is the query planner of the package
`sharding` with its cached plans, and has nothing to do with a node's router.

Plans are not thread-safe, so a session borrows a whole `Router` for one statement. Only sessions
with the same user, role and search path share anything, since all of it depends on those. Each such
combination has a `Scope`, with one current `Schema` and a pool of idle routers.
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
    """How to find, without planning, the shard of a statement that concerns one shard key value.

    An example is `SELECT * FROM orders WHERE customer = $1`, if `customer` is the shard key.
    """

    table: Table
    key: str
    """Where the value is: a parameter's number, or the name of a placeholder for a literal."""
    writes: bool
    reads_clock: bool


@dataclass
class Schema:
    """What is known about one version of the schema. Write to its caches only under `lock`."""

    basis: object
    """The parts of the shard map for which it is valid, or None in a placeholder before any map."""
    catalog: Catalog | None = None
    """None until a router has read it from the shards."""
    types: dict[str, Types] = field(default_factory=dict)
    """By shard, its user-defined types."""
    routes: Cache[Route] = field(default_factory=Cache)
    """By a statement's text, with placeholders for its parameters or for literals after `=`."""
    signatures: Cache[Signature] = field(default_factory=Cache)
    """By a statement's text and declared types, the types of its parameters and columns."""
    lock: threading.Lock = field(default_factory=threading.Lock)


class SharedRouter(Router):
    """Takes its catalog from a `Schema`, unless a statement has found that outdated."""

    def __init__(self, memory_bytes: int) -> None:
        super().__init__(ENGINE, memory_bytes=memory_bytes)
        # `_ids` hands out generated ids from counters in the store, which it reaches with the
        # gateway's credentials. This flag keeps it from using a counter in place of a sequence on
        # which the client has no privilege.
        self._ids.is_for_other_user = True
        self.effects = WeakKeyDictionary[Statement, Effects | None]()
        """For each plan, what it does besides reading and writing rows, or None if nothing."""
        self.schema: Callable[[], Schema] = lambda: Schema(None)
        """Returns the schema to read from and write to. The borrower sets it."""

    @property
    def context(self) -> Context | None:
        """The shard map and catalog with which it plans, or None if it has not loaded them."""
        return self._context

    @property
    def is_outdated(self) -> bool:
        """Whether it will read the catalog again, even if its schema has one."""
        return self._context is not None and self._context.is_outdated

    def _load_catalog(self, shard_map: ShardMap, shards: Shards) -> Catalog:
        """Return the shared catalog. Read it from the shards if it is missing or outdated."""
        # A schema change can restart a column's counter, so drop the ids that were reserved for
        # columns, and what is known of their sequences.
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
        """The newest version of the shard map seen so far, or -1 before the first."""
        self._schema = Schema(None)

    def schema(self, shard_map: ShardMap) -> Schema:
        """Return the schema for a map. A session with an older map gets one that is not shared."""
        # `basis_of` has only the parts of a map on which plans depend, such as its tables, so many
        # new versions of the map leave the schema valid.
        basis = shard_map.id, basis_of(shard_map)
        if (schema := self._schema).basis != basis:
            schema = Schema(basis)
            if shard_map.version >= self._version:
                self._schema = schema
        self._version = max(self._version, shard_map.version)
        return schema

    def borrow(self) -> SharedRouter:
        # `list.pop` is atomic, so the pool needs no lock.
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
        """Return the scope for `key`, which is a user, a role and a search path."""
        with self._lock:
            scope = self._scopes.setdefault(key, Scope(self._memory_bytes))
            self._scopes.move_to_end(key)
            if len(self._scopes) > SCOPES_MAX:
                self._scopes.popitem(last=False)
            return scope
