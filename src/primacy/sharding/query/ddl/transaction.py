"""Schema changes inside a PostgreSQL transaction, which commit on all shards or on none.

The transaction holds the schema lock from its first change to its end. Until then it plans with a
map of its own, which has the tables as it sees them. The journal names no statements to repeat: if
the client dies, two-phase commit settles the shards and an agent publishes the result.

1. The constructor takes the lock and records the transaction in the journal (`journal.py`).
2. `apply` runs each change, and notes the declarations that new or renamed tables need.
3. `prepare` puts those into the real map, before the commit makes the tables visible.
4. `end` publishes the new schema if a commit was attempted, and releases the lock.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from primacy.driver.exceptions import Conflict
from primacy.errors import PrimacyError, Rejected
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.map.tables import with_schema, with_tables
from primacy.sharding.query.api import Request, Shards
from primacy.sharding.query.catalog import Catalog, load_catalog
from primacy.sharding.query.ddl.journal import TRANSACTION, WAIT_S, Journal, Pending, read_pending
from primacy.sharding.query.ddl.placement import announce, declaration
from primacy.sharding.query.ddl.validation import check_result
from primacy.sharding.query.refusal import refused

_FAIL = "SELECT 'a schema change has failed'::integer"
"""A statement that always fails, and so aborts the transaction on the server."""
BUSY_WAIT_S = 3.0
"""A transaction that has begun must not wait long for the lock, whose holder waits for it."""


class SchemaTransaction:
    def __init__(
        self, shards: Shards, shard_map: ShardMap, forget: Callable[[], None], *, has_begun: bool
    ) -> None:
        """`forget` makes the router read the catalog again."""
        self._shards = shards
        self._forget = forget
        self._base = shard_map
        self._catalog: Catalog | None = None
        self._map: ShardMap | None = None
        self._declarations: dict[str, Table] = {}
        self._is_committing = False
        wait_s = BUSY_WAIT_S if has_begun else WAIT_S
        self._journal = shards.with_store(lambda store: Journal.acquire(store, wait_s))
        try:
            shards.with_store(self._journal.keep)
            self._finish_earlier(has_begun=has_begun)
            pending = Pending(TRANSACTION, dict.fromkeys(shard_map.shards, ""))
            shards.with_store(lambda store: self._journal.record(store, pending))
        except BaseException:
            shards.with_store(self._journal.release)
            raise

    def _finish_earlier(self, *, has_begun: bool) -> None:
        if (pending := self._shards.with_store(read_pending)) is None:
            return
        if has_begun or not pending.is_transaction:
            raise Conflict(
                "an earlier schema change has not finished",
                hint="`primacy shard schema` says how to finish it.",
            )
        self._shards.schema_changed(is_in_doubt=True)

    def map(self, base: ShardMap) -> ShardMap:
        """The map with the tables as this transaction sees them."""
        if base is not self._base:
            self._base = base
            self._map = None
        if self._map is None:
            tables = self._current_catalog().map_tables()
            self._map = with_schema(with_tables(base, self._new_declarations()), tables)
        return self._map

    def _current_catalog(self) -> Catalog:
        self._catalog = self._catalog or self._load()
        return self._catalog

    def _load(self) -> Catalog:
        return load_catalog(self._base.engine, self._query)

    def _query(self, sql: str) -> list[tuple[object, ...]]:
        return list(self._shards.read([Request(self._base.first_shard, sql)])[0].rows)

    def _new_declarations(self) -> list[Table]:
        """The new declarations, without those of tables that are gone again."""
        relations = self._current_catalog().relations
        return [each for name, each in self._declarations.items() if name in relations]

    @contextmanager
    def failing_on_error(self) -> Iterator[None]:
        """As on one server, an error leaves the transaction unable to commit its other changes."""
        try:
            yield
        except Rejected:
            with suppress(Rejected):
                self._shards.write([Request(self._base.first_shard, _FAIL)])
            raise

    def apply(self, sql: str, requests: list[Request]) -> None:
        """Run a statement on all shards, or on none."""
        with self._shards.atomic():
            shard_map, before = self.map(self._base), self._current_catalog()
            self._shards.write(requests)
            after = self._load()
            tables = check_result(shard_map, sql, before, after, self._query)
            self._check_names(tables)
        self.undone()
        self._catalog = after
        self._declarations |= {each.name: each for each in tables}

    def _check_names(self, tables: list[Table]) -> None:
        """Other routers must keep their declaration of a table that this transaction dropped."""
        for table in tables:
            outside = declaration(self._base, table.name)
            if outside.columns and outside.scheme == "unsharded":
                raise refused(
                    f"{table.name} was an unsharded table earlier in this transaction",
                    "Commit before giving its name to a declared table.",
                )

    def undone(self) -> None:
        """Called when the transaction has been rolled back, wholly or to a savepoint."""
        self._catalog = self._map = None
        self._forget()

    def prepare(self) -> None:
        """Called before the commit."""
        shard_map = self.map(self._base)
        names = (each.name for each in self._new_declarations())
        tables = [shard_map.tables[n] for n in names if not declaration(self._base, n).columns]
        self._is_committing = True
        self._shards.with_store(self._journal.confirm)
        self._shards.with_store(partial(announce, tables))

    def end(self, *, is_in_doubt: bool) -> None:
        """Called when the transaction is over. An agent does what is left undone here."""
        self._forget()
        try:
            with suppress(PrimacyError):
                if self._is_committing:
                    self._shards.schema_changed(is_in_doubt=is_in_doubt)
                self._shards.with_store(self._journal.clear)
        finally:
            with suppress(PrimacyError):  # An error would hide the outcome of the commit.
                self._shards.with_store(self._journal.release)
