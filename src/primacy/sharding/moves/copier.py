"""Makes the moving rows on the targets equal to those on the source.

A row's *identity* is its primary key, or its shard key if it has none. Clients change rows during
the copy, and the source's *log* records the identities that they touch.

Copying, following changes and repairing are one operation:

1. Read what the source has for some identities now.
2. In one transaction on the target, add their keys to the list that hides them, delete those
   identities, and insert what was read.
3. Only then remove their entries from the log.

A change that step 1 misses leaves a later entry, so the copies are equal once the source is closed
and its log has been applied. The order of changes does not matter, and the operation can be
repeated at any time before the cutover.

A *move* gives some rows of the *source* shard to one or more *targets*. At the *cutover*, the
source is closed briefly and the shard map changes. Until then, a *key list* on each target has the
shard keys of the copies that clients must not see. The source has a list of the same keys, for the
rows that it will hide afterwards. `space.rows(shard)` reads and writes one shard's rows.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from primacy.driver.exceptions import IntegrityError
from primacy.errors import Corrupt, Unavailable
from primacy.sharding.map.model import Table
from primacy.sharding.moves.changes import Batch, FeedLog, Identities, TriggerLog
from primacy.sharding.moves.engines.base import (
    BATCH_ROWS,
    Row,
    TriggerRows,
    identity,
    stored,
    unmovable,
)
from primacy.sharding.moves.move import Move
from primacy.sharding.moves.workspace import Workspace
from primacy.sharding.sessions.results import size_bytes

BATCH_BYTES = 4 << 20
FIRST_BATCH_ROWS = 32
"""How many identities are read at once while the width of a table's rows is unknown."""
STATEMENT_BYTES = 1 << 20
FOLLOW_EVERY_S = 1.0
CONFLICTS_MAX = 20


class Copier:
    """Copies the rows of one move. It is valid only until the map contains that move."""

    def __init__(self, space: Workspace, move: Move) -> None:
        self._space = space
        self._control = space.control
        self._source = move.source
        self._after = move.apply(self._control.map)
        """The shard map as it will be after the cutover."""
        self.targets = sorted(move.targets(self._after))
        moved = sorted(move.tables(self._after), key=lambda table: table.name)
        self.tables = {each.name: each for each in moved if each.columns and self.targets}
        numbered = list(enumerate(self.tables.values()))
        self.key_lists = {
            table.name: space.name(move.source, f"keys{n}")
            for n, table in numbered
            if table.is_sharded
        }
        """By table, the name of the temporary table that lists its moving keys."""
        self.logs = {space.name(move.source, f"log{n}"): table for n, table in numbered}
        """By the name of each log, the table whose changes it records."""
        self._row_bytes: dict[str, int] = {}
        """By table, the average size of the rows that were read last."""
        self._position: str = space.run.job.data.get("position", "")
        """On SQLite, how far the change feed has been applied."""
        self._followed_s = self._control.clock.now_s()
        self._log: TriggerLog | FeedLog = TriggerLog(space.rows(move.source), self.logs)
        if self.tables and not isinstance(space.rows(move.source), TriggerRows):
            url = self._control.url.shard_url(self._after.shards[move.source])
            self._log = FeedLog(url, self.tables)

    def close(self) -> None:
        self._log.close()

    def copy(self, table: Table, *, only_differences: bool = False) -> None:
        """Copy the table's moving rows, or compare them and repair those that differ."""
        source = self._space.rows(self._source)
        done = 0
        total = source.count(table)
        for page in source.scan(table):
            routed = self._route({table.name: page})
            for target, identities in routed.items():
                wanted = identities[table.name]
                if not only_differences or (wanted := self._differing(target, table, wanted)):
                    self._send(target, {table.name: wanted}, read_back=only_differences)
            if only_differences:  # The source needs its key list only from the cutover on.
                self._record(list(routed.values()), [])
            done += len(page)
            self._advance(f"{table.name}: {done:,} of {total:,} rows", done / max(done, total))

    def remove_extra(self, table: Table) -> None:
        """Delete copies of rows that the source does not have."""
        source = self._space.rows(self._source)
        for target in self.targets:
            for page in self._space.rows(target).scan(table, self.key_lists.get(table.name)):
                extra = set(page).difference(source.read(table, page, identity(table)))
                self._apply(Batch({table.name: list(extra)}))
                self._advance(f"{table.name}: looking for extra rows on {target}")

    def follow(self, deadline_s: float = math.inf) -> int:
        """Apply the changes that are pending now, and return their number.

        Only the cutover gives a deadline. The source is then *paused*, and its clients wait.
        """
        count = 0
        for batch in self._log.pending(self._position):
            self._control.check_running()
            self._apply(batch, is_paused=deadline_s < math.inf)
            self._position = batch.position
            count += sum(map(len, batch.identities.values()))
            if count > BATCH_ROWS and deadline_s == math.inf:
                self._space.report(f"applied {count:,} changes")
            if self._control.clock.now_s() > deadline_s:
                raise Unavailable(
                    "the last changes could not be applied within the pause budget",
                    hint="Resume the job under less load, or cancel it and raise --max-pause.",
                )
        self._followed_s = self._control.clock.now_s()
        return count

    def checkpoint(self) -> None:
        """Apply the pending changes, and save the position from which a mover would resume."""
        self.follow()
        self._control.call(self._space.run.save(position=self._position))

    def _advance(self, text: str, fraction: float | None = None) -> None:
        """Report progress, and apply the pending changes if that is due."""
        self._control.made_progress()
        self._space.report(text, fraction)
        if self._control.clock.now_s() - self._followed_s > FOLLOW_EVERY_S:
            self.checkpoint()

    def _route(self, identities: Identities) -> dict[str, dict[str, list[Row]]]:
        """Group identities by target and table, without those that stay on the source."""
        routed: dict[str, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
        for name, rows in identities.items():
            table = self.tables[name]
            targets = self.targets
            for row in dict.fromkeys(rows):
                if None in row:
                    raise unmovable(name, "a row has NULL in its key", "Correct or delete the row.")
                if table.is_sharded:
                    targets = [self._new_owner(table, _key(table, row))]
                for target in targets:
                    if target != self._source:
                        routed[target][name].append(row)
        return routed

    def _new_owner(self, table: Table, key: object) -> str:
        """Return the key's shard after the move. Refuses a key that the source should not have."""
        before = self._control.map
        position = table.position(key)
        old = before.tables[table.name]
        if old == table and before.keyspaces[old.keyspace].owner(position) != self._source:
            raise unmovable(
                table.name,
                f"{self._source} has a row with the key {key!r}, which belongs to another shard",
                "It was not written through the sharded URL. Delete it and insert it again.",
            )
        return self._after.keyspaces[table.keyspace].owner(position)

    def _apply(self, batch: Batch, *, is_paused: bool = False) -> None:
        """Send the rows that a batch of the log names, and then remove its entries from the log."""
        routed = self._route(batch.identities)
        for target, identities in routed.items():
            self._send(target, identities)
        # During the pause, save a commit if possible: changes left in the log are only repeated.
        # Before another batch they must go, or `_delete_outdated` would delete their rows for good.
        if not (is_paused and batch.is_last and all(map(self._are_listed, routed.values()))):
            self._record(list(routed.values()), batch.deletions)

    def _are_listed(self, identities: Identities) -> bool:
        """Whether the source's key lists already have the keys of all these rows."""
        source = self._space.rows(self._source)
        return all(source.has_keys(*each) for each in self._keys(identities))

    def _record(self, moving: Sequence[Identities], deletions: list[str]) -> None:
        """On the source, list the keys that will leave and remove the changes that were applied."""
        if deletions or (moving and self.key_lists):
            with self._space.writing(self._source) as source:
                for identities in moving:
                    self._list_keys(self._source, identities)
                for sql in deletions:
                    source.session.execute(sql)

    def _send(self, shard: str, identities: Identities, *, read_back: bool = False) -> None:
        """Replace rows on a target, and try again if an outdated copy violates a constraint."""
        for _ in range(CONFLICTS_MAX):
            try:
                return self._replace(shard, identities, read_back=read_back)
            except IntegrityError:
                self._delete_outdated(shard)
        return self._replace(shard, identities, read_back=read_back)

    def _replace(self, shard: str, identities: Identities, *, read_back: bool) -> None:
        """Do steps 1 and 2. With `read_back`, also check what the target has stored."""
        for table, wanted in self._slices(identities):
            name = table.name
            written = Counter[Row]()
            chunks = _chunks(self._read(self._source, table, wanted))
            first = list(islice(chunks, 1))  # Read before the target is locked.
            with self._space.writing(shard) as target:
                self._list_keys(shard, {name: wanted})
                target.delete(table, wanted)
                for chunk in chain(first, chunks):
                    target.insert(table, chunk)
                    if read_back:
                        written.update(_checksums(table, chunk))
                if read_back and written != self._read_checksums(shard, table, wanted):
                    raise Corrupt(
                        f"rows of {name} change when they are written to {shard}",
                        hint="Compare the settings and triggers of the two shards.",
                    )

    def _list_keys(self, shard: str, identities: Identities) -> None:
        for each in self._keys(identities):
            self._space.rows(shard).list_keys(*each)

    def _keys(self, identities: Identities) -> Iterator[tuple[str, Table, set[object]]]:
        """Yield each sharded table's key list, the table, and the shard keys of its rows."""
        for name in identities.keys() & self.key_lists.keys():
            table = self.tables[name]
            yield self.key_lists[name], table, {_key(table, row) for row in identities[name]}

    def _delete_outdated(self, shard: str) -> None:
        """Free unique values that outdated copies still hold. Their changes stay pending."""
        for batch in self._log.pending(self._position):
            with self._space.writing(shard) as target:
                for name, outdated in self._route(batch.identities)[shard].items():
                    target.delete(self.tables[name], outdated)
        self._log.close()

    def _differing(self, shard: str, table: Table, wanted: list[Row]) -> list[Row]:
        """Return those of the identities `wanted` whose rows differ between source and target."""
        differing: set[Row] = set()
        for _, some in self._slices({table.name: wanted}):
            on_target = self._read_checksums(shard, table, some)
            on_source = self._read_checksums(self._source, table, some)
            differing.update(row for row, _ in on_source.items() ^ on_target.items())
        return list(differing)

    def _read_checksums(self, shard: str, table: Table, wanted: list[Row]) -> Counter[Row]:
        return _checksums(table, self._read(shard, table, wanted))

    def _slices(self, identities: Identities) -> Iterator[tuple[Table, list[Row]]]:
        """Cut identities into lists of about `BATCH_BYTES`, going by the last rows read."""
        for name, wanted in identities.items():
            start = 0
            while start < len(wanted):
                width = self._row_bytes.get(name)
                count = max(1, BATCH_BYTES // width) if width else FIRST_BATCH_ROWS
                yield self.tables[name], wanted[start : start + count]
                start += count

    def _read(self, shard: str, table: Table, wanted: list[Row]) -> Iterator[Row]:
        size = 0
        for count, row in enumerate(self._space.rows(shard).read(table, wanted, stored(table)), 1):
            size += _size(row)
            self._row_bytes[table.name] = size // count
            yield row


def _key(table: Table, row: Row) -> object:
    """Return the shard key from a row's identity."""
    return row[table.primary_key.index(table.key) if table.primary_key else 0]


def _checksums(table: Table, rows: Iterable[Row]) -> Counter[Row]:
    """A checksum for each identity, comparable within this process."""
    width = len(identity(table))
    sums = Counter[Row]()
    for row in rows:
        sums[row[:width]] += hash(repr(row))
    return sums


def _size(row: Row) -> int:
    """Estimate a row's bytes, with a fixed allowance for its overhead."""
    return 100 + sum(map(size_bytes, row))


def _chunks(rows: Iterable[Row]) -> Iterator[list[Row]]:
    chunk = []
    size = 0
    for row in rows:
        chunk.append(row)
        size += _size(row)
        if size >= STATEMENT_BYTES:
            yield chunk
            chunk = []
            size = 0
    if chunk:
        yield chunk
