"""The client side of a linked SQLite site: its state, rules and conflicts, and merging into it.

The server does the merging (`engines/sqlite/storage/merge`). Methods that only read also work for
a read-only user and on a replica.

`api.py` defines sites, origins and positions. A *rule* says how conflicting writes to a table or
column are settled. A row is *withheld* if a constraint keeps it out of its table after a merge. It
then stays in a conflict record until it is restored or discarded.

A *site* is a cluster with a primary of its own, and its *peers* are the sites that it is linked to.
An *origin* numbers one site's unbroken history of writes. A *message* has writes of one origin, and
its *stamp* is their logical time. A site's *positions* are the latest stamp that it has from each
origin.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from hashlib import sha256
from itertools import chain, groupby, islice
from pathlib import Path

import msgspec

from primacy.driver.connection import Connection
from primacy.driver.exceptions import Error
from primacy.engines.sqlite.storage.images import Value, encode
from primacy.engines.sqlite.storage.merge.checksums import (
    column_orders,
    object_definitions,
    table_checksums,
    withheld_checksums,
)
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import (
    AcceptDrops,
    Apply,
    ClearConflicts,
    ConflictRecord,
    Disable,
    Discard,
    Enable,
    MergeStopped,
    NotRestorable,
    Question,
    Reply,
    Request,
    Restore,
    SetRule,
    not_linked,
)
from primacy.engines.sqlite.storage.merge.metadata import (
    CONFLICTS,
    ORIGINS,
    SETTINGS,
    WITHHELD,
)
from primacy.engines.sqlite.storage.merge.rules import CALLBACK
from primacy.engines.sqlite.storage.merge.stamps import Positions
from primacy.engines.sqlite.storage.schema import OWN, SITE
from primacy.engines.sqlite.storage.site_runner import SITE_CALL
from primacy.errors import NotFound, Rejected
from primacy.multiprimary.api import Fingerprint
from primacy.multiprimary.callbacks import Callbacks
from primacy.runtime.decoding import from_json, from_msgpack
from primacy.sqlwire.protocol import TIME_LIMIT, TIME_LIMIT_MAX_S

__all__ = ["ConflictRecord", "MergeStopped", "NotRestorable", "Site", "SiteState"]

REQUEST_BYTES = 1 << 20
"""More messages than this are sent as several requests of one transaction."""

_STATE = f"""
SELECT name, origin, lineage, baseline,
    (SELECT json_group_object(origin || '', stamp) FROM {ORIGINS}),
    (SELECT json_group_object(origin || '', site) FROM {ORIGINS}),
    (SELECT json_group_object(name, value) FROM {SETTINGS} WHERE kind = 'cursor'),
    conflicts - cleared
FROM {SITE}"""
"""One row with the fields of `SiteState`. Its mappings are in JSON."""
_CONFLICTS = f"""
SELECT id, data FROM {CONFLICTS} WHERE id IN (
    SELECT id FROM {CONFLICTS} WHERE part = 0 AND tbl = coalesce(?, tbl) ORDER BY id DESC LIMIT ?)
ORDER BY id DESC, part"""
"""The newest conflict records, of one table or of all. A large record has several parts."""
_WITHHELD_ROWS = f"FROM {WITHHELD} WHERE tbl NOT GLOB '{OWN}*'"
_WITHHELD_CONFLICTS = f"""
SELECT id, data FROM {CONFLICTS} WHERE id IN (
    SELECT conflict {_WITHHELD_ROWS} AND tbl = coalesce(?, tbl) ORDER BY conflict DESC LIMIT ?)
ORDER BY id DESC, part"""


class SiteState(msgspec.Struct, frozen=True):
    name: str
    origin: int
    """0 for a copy that has not written anything yet."""
    lineage: str
    baseline: str
    """Identifies the contents at the time of the first link. Linked sites must agree on it."""
    positions: Positions
    sites: dict[int, str]
    """By origin, the name of its site."""
    cursors: dict[str, str]
    """How far each peer's change feed has been read."""
    conflicts: int
    """The number of conflict records that have not been cleared."""
    has_withheld_table: bool = False
    """A site that release 0.2.0 has linked gets that table with its first withheld row."""


class Site:
    """Uses a connection in autocommit mode. `directory` is where callback files are looked up."""

    def __init__(
        self,
        connection: Connection,
        *,
        callbacks: Mapping[str, str] | None = None,
        directory: Path = Path(),
        max_skew_s: float = 30.0,
    ) -> None:
        self._connection = connection
        self._callbacks = Callbacks(callbacks or {}, directory)
        self._max_skew_s = max_skew_s
        self._has_time_limit = True

    def enable(self, name: str, origin: int | None = None, lineage: str = "") -> SiteState:
        """Start stamping writes. Another name or lineage than before takes a new origin.

        Raises `Rejected` with the remedies if the schema cannot converge.
        """
        self._call(Enable(name, origin, lineage))
        return self.linked_state()

    def disable(self) -> None:
        """Make this an ordinary cluster again. Its rules and conflict records are deleted."""
        self._call(Disable())

    def state(self) -> SiteState | None:
        """None if the cluster is not a site."""
        execute = self._connection.execute
        find = "SELECT name FROM sqlite_schema WHERE name IN (?, ?)"
        if not (tables := execute(find, (SITE, WITHHELD)).fetchall()):
            return None
        ((*identity, positions, sites, cursors, conflicts),) = execute(_STATE)
        name, origin, lineage, baseline = identity
        positions = from_json(positions, Positions)
        sites, cursors = (
            from_json(sites, dict[int, str]),
            msgspec.json.decode(cursors),
        )
        has_table = (WITHHELD,) in tables
        return SiteState(
            name, origin, lineage, baseline, positions, sites, cursors, conflicts, has_table
        )

    def linked_state(self) -> SiteState:
        """Raises `Rejected` if the cluster is not a site."""
        if (state := self.state()) is None:
            raise not_linked()
        return state

    def apply(self, messages: Iterable[bytes], cursor: tuple[str, str] | None = None) -> int:
        """Merge messages and store a peer's feed position, all in one transaction.

        Returns the number of messages that were new. It is safe to repeat after any error.

        `cursor` is that peer's name and the position in its feed after the messages.
        """
        batches = _batches(messages)
        first = list(islice(batches, 2))
        # A single request is atomic without an explicit transaction.
        if len(first) == 1:
            return self._apply_batch(first[0], cursor)
        with self._transaction(read_only=False):
            return sum(self._apply_batch(each, cursor) for each in chain(first, batches))

    def agrees_on_time(self, other: Site) -> bool:
        """Whether the other site's clock is now ahead by no more than the limit for skew."""
        return other.wall_s() - self.wall_s() <= self._max_skew_s

    def wall_s(self) -> float:
        """The time of day at the site's server."""
        ((wall_s,),) = self._connection.execute("SELECT unixepoch('subsec')")
        return float(wall_s)

    @contextmanager
    def ignoring_skew(self) -> Iterator[None]:
        """Within the block, apply changes however far ahead their stamps are."""
        limit_s, self._max_skew_s = self._max_skew_s, math.inf
        try:
            yield
        finally:
            self._max_skew_s = limit_s

    def fingerprint(self) -> Fingerprint:
        """What `link verify` compares, from one snapshot."""
        query = self._connection.execute
        with self._transaction(read_only=True):
            state = self.linked_state()
            definitions = object_definitions(query)
            for each in self.rules():
                definitions[f"rule {each.table}.{each.column or '*'}"] = each.rule
            tables = table_checksums(query)
            if state.has_withheld_table:
                tables |= withheld_checksums(
                    query(f"SELECT tbl, key {_WITHHELD_ROWS} ORDER BY 1, 2")
                )
            return Fingerprint(state.positions, tables, definitions, column_orders(query))

    def set_rule(self, table: str, column: str, rule: str) -> None:
        """Set a rule at all sites. An empty `column` means the whole table."""
        if rule.startswith(CALLBACK):
            self._callbacks.check(rule.removeprefix(CALLBACK))
        self._call(SetRule(table, column, rule))

    def rules(self) -> list[SetRule]:
        query = f"SELECT name, col, value FROM {SETTINGS} WHERE kind = 'rule' ORDER BY 1, 2"
        return [SetRule(*row) for row in self._connection.execute(query)]

    def conflicts(
        self, table: str | None = None, limit: int = 100, *, only_withheld: bool = False
    ) -> list[ConflictRecord]:
        """The losing versions that this site has recorded, newest first."""
        if only_withheld and not self.linked_state().has_withheld_table:
            return []
        query = _WITHHELD_CONFLICTS if only_withheld else _CONFLICTS
        rows = self._connection.execute(query, (table and fold(table), limit))
        return [
            from_msgpack(b"".join(data for _, data in parts), ConflictRecord)
            for _, parts in groupby(rows, lambda row: row[0])
        ]

    def clear_conflicts(self, through_id: int) -> int:
        """Delete this site's conflict records up to an id, and return their number.

        The records of withheld rows remain.
        """
        return self._call(ClearConflicts(through_id)).count

    def accept_drops(self, site: str, peers: Iterable[SiteState] = ()) -> None:
        """Let the tables that `site` has dropped so far discard concurrent writes, with a record.

        That covers the drops that this site or one of the `peers` has applied.
        """
        latest: Positions = {}
        for state in (self.linked_state(), *peers):
            for origin in (it for it, name in state.sites.items() if name == site):
                latest[origin] = max(latest.get(origin, 0), state.positions[origin])
        if not latest:
            raise NotFound(f"there is no site {site[:50]!r}", hint="See `primacy link status`.")
        self._call(AcceptDrops(latest))

    def check_table(self, name: str) -> None:
        """Raise `Rejected` unless a table of this name exists or has conflict records."""
        query = (
            "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE "
            f"UNION ALL SELECT 1 FROM {CONFLICTS} WHERE tbl = ?1 LIMIT 1"
        )
        if not self._connection.execute(query, (fold(name),)).fetchall():
            raise Rejected(f"there is no table {name}", hint="Check the name.")

    def withheld_ids(self, table: str | None = None) -> list[int]:
        """The ids of the conflict records that hold withheld rows, oldest first."""
        if not self.linked_state().has_withheld_table:
            return []
        query = f"SELECT conflict {_WITHHELD_ROWS} AND tbl = coalesce(?, tbl) ORDER BY 1"
        return [number for (number,) in self._connection.execute(query, (table and fold(table),))]

    def is_withheld(self, conflict_id: int) -> bool:
        query = f"SELECT 1 {_WITHHELD_ROWS} AND conflict = ?"
        return bool(self._connection.execute(query, (conflict_id,)).fetchall())

    def withheld_count(self) -> int:
        if not self.linked_state().has_withheld_table:
            return 0
        ((count,),) = self._connection.execute(f"SELECT count(*) {_WITHHELD_ROWS}")
        return int(count)

    def restore(self, conflict_id: int, values: Mapping[str, Value] | None = None) -> int:
        """Put a withheld row back at all sites, with these columns changed.

        The rows that were withheld because of it return too. Returns the number of rows, and
        raises `NotRestorable` if the row still cannot be stored.
        """
        reply = self._call(Restore(conflict_id, dict(values or {})))
        if reply.stopped is not None:
            raise NotRestorable(reply.stopped[1], hint=reply.stopped[2])
        return reply.count

    def discard(self, conflict_id: int) -> int:
        """Delete a withheld row at all sites, and return the number of rows."""
        return self._call(Discard(conflict_id)).count

    def transaction(self) -> AbstractContextManager[None]:
        """Make several restores or discards atomic."""
        return self._transaction(read_only=False)

    def _apply_batch(self, messages: list[bytes], cursor: tuple[str, str] | None) -> int:
        """Merge one batch, and return the number of new messages.

        If a conflict needs the application's callback, the server replies with *questions*, and the
        batch is sent again with their answers.
        """
        answers: dict[bytes, Value] = {}
        while True:
            reply = self._call(Apply(messages, self._max_skew_s, cursor, answers))
            if reply.stopped is not None:
                raise MergeStopped(reply.stopped[0], reply.stopped[1], hint=reply.stopped[2])
            if not reply.questions:
                return reply.count
            if answers and not self._connection.in_transaction:
                with self._transaction(read_only=False):  # Local writes keep changing the rows.
                    return self._apply_batch(messages, cursor)
            for data in reply.questions:
                question = from_msgpack(data, Question)
                answers[sha256(data).digest()] = self._callbacks.answer(question)

    def _call(self, request: Request) -> Reply:
        """Send a request to the server's merge code, which is called as a SQL function.

        If the server could not go on, the reply's `stopped` has the reason, the message and a hint.
        """
        self._lift_time_limit()
        ((reply,),) = self._connection.execute(SITE_CALL, (encode(request),))
        return from_msgpack(reply, Reply)

    def _lift_time_limit(self) -> None:
        """Raise the time limit once, since another site's commit must be merged however slowly."""
        if self._has_time_limit:
            self._connection.execute(f"PRAGMA {TIME_LIMIT} = {TIME_LIMIT_MAX_S}")
            self._has_time_limit = False

    @contextmanager
    def _transaction(self, *, read_only: bool) -> Iterator[None]:
        self._lift_time_limit()
        self._connection.begin(read_only=read_only)
        try:
            yield
            self._connection.execute("COMMIT")
        except BaseException:
            with suppress(Error):
                self._connection.execute("ROLLBACK")
            raise


def _batches(messages: Iterable[bytes]) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    size_bytes = 0
    for message in messages:
        if size_bytes > REQUEST_BYTES:
            yield batch
            batch = []
            size_bytes = 0
        batch.append(message)
        size_bytes += len(message)
    yield batch
