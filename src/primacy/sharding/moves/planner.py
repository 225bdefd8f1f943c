"""Chooses the ranges to move for a split, move, merge, rebalance or isolation. Does no I/O.

A *keyspace* is shared by the tables that are sharded alike. It orders their keys by *position*,
which is a key's hash or, for range and time tables, its value. A `Span` is a range of positions on
one shard. A shard's *load* is its number of rows, estimated from a sample of keys.

Every operation ends in `_give`, which records that a span changes its shard. It also updates the
planner's own copy of the keyspace, so that later choices see the earlier ones. The result has one
move for each shard that loses rows.

The parameter `name` is always that of a keyspace. A `label` is the key as the user sees it, for a
sample or for the start of a span. A span that `is_single_key` holds one region or tenant that was
placed individually.
"""

from collections.abc import Callable, Collection, Iterable
from functools import cache
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from primacy.errors import NotFound, Rejected
from primacy.sharding.map.model import HASH_BYTES, ORDERED_SCHEMES, ShardMap, Table
from primacy.sharding.map.ranges import HASHES, Span, assign, dedicated_shards, single_key, spans
from primacy.sharding.moves.move import Reassignment

TOLERANCE = 0.1
"""A keyspace is balanced if every shard is within this share of the average."""


class Sample(NamedTuple):
    position: bytes
    rows: float
    """The number of rows that this sample stands for."""
    label: str = ""


_FUTURE_ROWS = [Sample((HASHES // 1024 * n).to_bytes(HASH_BYTES), 0.05) for n in range(1024)]
"""Evenly spread samples that weigh about 50 rows in all.

They are added to hashed keyspaces, so that an almost empty one is divided evenly.
"""


class Planner:
    """Collects moves in `moves`. Keyspaces are all planned separately."""

    def __init__(
        self, current: ShardMap, sample: Callable[[str], list[Sample]], table: str | None = None
    ) -> None:
        """`sample` reads keys of a keyspace. `table` limits the plan to that table's keyspace."""
        self._map = current
        self._sample = cache(sample)
        self._keyspaces = dict(current.keyspaces)
        self._moves: dict[str, Reassignment] = {}
        wanted = current.tables.values() if table is None else [current.table(table)]
        # One table stands for each keyspace. A table that exists sorts last, and so is preferred.
        by_existence = sorted(filter(None, wanted), key=lambda each: bool(each.columns))
        self._tables = {each.keyspace: each for each in by_existence if each.is_sharded}
        if not self._tables:
            raise NotFound(
                f"there is no sharded table{f' {table!r}' if table else ''}",
                hint="Declare one with `primacy shard table`.",
            )

    @property
    def moves(self) -> list[Reassignment]:
        return list(self._moves.values())

    def rows_in(self, keyspace: str, span: Span) -> int:
        return round(sum(each.rows for each in self._sample(keyspace) if each.position in span))

    def split(self, shard: str | None, target: str | None, at: str | None = None) -> None:
        """Move half of a shard's rows, or the part of a range that starts at the key `at`."""
        if at is not None:
            table = self._only_table(ORDERED_SCHEMES)
            if table.scheme not in ORDERED_SCHEMES:
                hint = "Leave --at out, or move one key with `primacy shard isolate`."
                raise Rejected(f"the keys of {table.name} are hashed and have no order", hint=hint)
            span = self._span_at(table, at, shard)
            upper = replace(span, start=table.position(at), label=at)
            self._give(table.keyspace, upper, target or self._emptiest({span.shard}))
            return
        loads = self._loads(self._tables)
        shard = self._map.shard(shard or max(self._map.shards, key=loads.__getitem__)).name
        target = target or self._emptiest({shard})
        for name in self._tables:
            self._shed(name, shard, target, self._loads([name])[shard] / 2)
        if not self._moves:
            hint = "For a range or time table, give the boundary with --at."
            raise Rejected(f"{shard} has too few keys to be split", hint=hint)

    def move(self, shard: str | None, target: str, key: str | None, number: int | None) -> None:
        """Move the range that holds `key`, the range `number`, or all ranges of a shard."""
        if (key is not None and number is not None) or (shard, key, number) == (None, None, None):
            raise Rejected("it is unclear what to move", hint="Give a shard, --key or --range.")
        self._map.shard(target)
        chosen = [(name, span) for name in self._tables for span in spans(self._keyspaces[name])]
        if key is not None:
            table = self._table_that_places(key) or self._only_table()
            span = self._span_at(table, key, shard)
            if table.scheme in ("region", "tenant"):
                span = single_key(table.position(key), span.shard, key)
            chosen = [(table.keyspace, span)]
        # Ranges are numbered within a keyspace, so `_only_table` refuses a choice of several.
        elif number is not None:
            self._only_table()
            if not 1 <= number <= len(chosen) or shard not in (None, chosen[number - 1][1].shard):
                raise NotFound(
                    f"there is no such range {number}", hint="See `primacy shard status`."
                )
            chosen = [chosen[number - 1]]
        for name, span in chosen:
            # Move the spans that are on `shard`, or all if none is named, unless already on
            # `target`.
            if span.shard == self._map.shard(shard or span.shard).name != target:
                self._give(name, span, target)

    def merge(self, shard: str, target: str | None) -> None:
        """Move all ranges of a shard, and join them with their new neighbors."""
        if shard == target:
            raise Rejected(f"{shard} cannot be merged into itself", hint="Name another shard.")
        self.move(shard, target or self._emptiest({shard}), None, None)
        self._join_ranges()

    def rebalance(self) -> None:
        """Even out the rows. Keys that were placed individually stay where they are."""
        shards = [each for each in self._map.shards if each not in dedicated_shards(self._map)]
        for name in self._tables:
            loads = self._loads([name])
            mean = sum(loads[each] for each in shards) / len(shards)
            if all(abs(loads[each] - mean) <= TOLERANCE * mean for each in shards):
                continue
            givers = [each for each in shards if loads[each] > mean]
            for giver in givers:
                for taker in sorted(set(shards) - set(givers), key=lambda s: (loads[s], s)):
                    wanted = min(loads[giver] - mean, mean - loads[taker])
                    moved = self._shed(name, giver, taker, wanted)
                    loads[giver] -= moved
                    loads[taker] += moved
        self._join_ranges()

    def isolate(self, tenant: str, target: str | None) -> None:
        """Give a tenant a shard of its own.

        It goes to `target`, or else to an unused shard. If there is neither, it stays and the other
        ranges leave its shard.
        """
        table = self._only_table(("tenant",))
        name = table.keyspace
        source = self._map.shard_for(table, tenant)
        tenant_span = single_key(table.position(tenant), source, tenant)
        rest = spans(assign(self._keyspaces[name], tenant_span))
        neighbors = [each for each in rest if each.shard == source and each != tenant_span]
        if target is None and not neighbors:
            return
        used = {shard for each in self._keyspaces.values() for shard in each.shards}
        target = target or next((each for each in self._map.shards if each not in used), None)
        self._give(name, tenant_span, target or source)
        if target is None:
            for span in neighbors:
                self._give(name, span, self._emptiest({source}))

    def _only_table(self, preferred: Collection[str] = ()) -> Table:
        """Return a table of the only keyspace, or of the only one with a `preferred` scheme."""
        tables = list(self._tables.values())
        tables = [each for each in tables if each.scheme in preferred] or tables
        if len(tables) > 1:
            names = ", ".join(each.name for each in tables)
            raise Rejected(f"{names} are sharded in different ways", hint="Choose with --table.")
        return tables[0]

    def _table_that_places(self, key: str) -> Table | None:
        """The table with a range of its own for this region or tenant, if there is just one."""
        tables = [
            table
            for name, table in self._tables.items()
            if any(s.is_single_key and s.label == key for s in spans(self._keyspaces[name]))
        ]
        return tables[0] if len(tables) == 1 else None

    def _span_at(self, table: Table, key: str, shard: str | None) -> Span:
        position = table.position(key)
        span = next(each for each in spans(self._keyspaces[table.keyspace]) if position in each)
        if shard not in (None, span.shard):
            raise Rejected(f"the key {key} is on {span.shard}", hint=f"Leave {shard} out.")
        return span

    def _samples(self, name: str) -> list[Sample]:
        is_ordered = self._tables[name].scheme in ORDERED_SCHEMES
        return self._sample(name) + ([] if is_ordered else _FUTURE_ROWS)

    def _loads(self, keyspaces: Iterable[str]) -> dict[str, float]:
        loads = dict.fromkeys(self._map.shards, 0.0)
        for name in keyspaces:
            for each in self._samples(name):
                loads[self._keyspaces[name].owner(each.position)] += each.rows
        return loads

    def _emptiest(self, excluded: set[str]) -> str:
        """Return the shard with the fewest rows, except those reserved for single keys."""
        loads = self._loads(self._tables)
        if not (others := sorted(loads.keys() - excluded - dedicated_shards(self._map))):
            raise Rejected("no other shard can take rows", hint="Add one with `primacy shard add`.")
        return min(others, key=loads.__getitem__)

    def _shed(self, name: str, shard: str, target: str, rows: float) -> float:
        """Give about `rows` rows, those of the shard's highest positions, to `target`.

        Returns the estimated number of rows that were given.
        """
        keyspace = self._keyspaces[name]
        cut = None
        moved = 0.0
        movable = {
            n: s for n, s in enumerate(spans(keyspace)) if s.shard == shard and not s.is_single_key
        }
        samples = [each for each in self._samples(name) if keyspace.index(each.position) in movable]
        for _, group in groupby(sorted(samples, reverse=True), key=lambda each: each.position):
            same = list(group)
            weight = sum(each.rows for each in same)
            # Stop if taking this key would not bring the total closer to `rows`.
            if moved + weight / 2 >= rows:
                break
            cut = same[0]
            moved = moved + weight
        if cut is not None:
            for span in movable.values():
                if span.start >= cut.position:
                    self._give(name, span, target)
                elif cut.position in span:
                    self._give(name, replace(span, start=cut.position, label=cut.label), target)
        return moved

    def _give(self, name: str, span: Span, target: str) -> None:
        # Pending keys were declared before the table existed, and have no position yet.
        if self._keyspaces[name].pending:
            table = self._tables[name].name
            raise Rejected(f"the table {table} has not been created", hint="Create it first.")
        moved = replace(span, shard=self._map.shard(target).name)
        move = self._moves.setdefault(span.shard, Reassignment(span.shard, {}))
        move.spans.setdefault(name, []).append(moved)
        self._keyspaces[name] = assign(self._keyspaces[name], moved)

    def _join_ranges(self) -> None:
        self._moves = {name: replace(move, joins_ranges=True) for name, move in self._moves.items()}
