"""Declares how a table is distributed, before or after it is created.

A *declaration* is the table's entry in the shard map: its scheme, its key, and its *keyspace*, the
ranges that it shares with co-located tables. An undeclared table has its rows on the first shard.

A table's `columns` are empty until it has been created. A `Declaration` is the move that gives a
table its entry, and its `apply` returns the map as it will be afterwards.

A table's *scheme* says how its rows are spread, such as by hash or by range. A *move* is a step of
a job that takes rows from one shard to others. `Control` has the current map and a session with
each shard, and the *guards* are objects on the shards that enforce the map.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle

from msgspec.structs import replace

from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Report
from primacy.errors import NotFound, Rejected, Unavailable
from primacy.sharding.control import Control, operate, require_idle
from primacy.sharding.engines import DIALECTS
from primacy.sharding.guards import schema_locked, update_guards
from primacy.sharding.map.model import ORDERED_SCHEMES, Keyspace, Scheme, ShardMap, Table
from primacy.sharding.map.ranges import RANGES_MAX, dedicated_shards, even_keyspace
from primacy.sharding.map.storage import read_map
from primacy.sharding.map.tables import with_schema
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.checks import check_empty, unsharded_children
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.job import MoveJobs
from primacy.sharding.moves.move import Declaration
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import is_internal
from primacy.sharding.query.constraints import check_table

NAME_CHARACTERS_MAX = 255


@dataclass(frozen=True, slots=True)
class TableRequest:
    name: str
    scheme: Scheme
    key: str = ""
    bounds: Sequence[str] = ()
    """The keys at which the second and later ranges start. They go to the shards in turn."""
    places: Sequence[tuple[str, str]] = ()
    """Keys with their shards. With an ordered scheme, each key starts a range."""
    colocate_with: str | None = None


async def declare_table(
    store: DeclaredStore, url: ShardedUrl, request: TableRequest, report: Report = lambda _: None
) -> Table:
    """Record the declaration, and move existing rows to where it puts them. Safe to repeat."""
    jobs = MoveJobs(store, url)
    title = f"Distribute {request.name} ({request.scheme})"
    if job := await jobs.unfinished(title):
        await jobs.run(job, report)
    name, move = await operate(
        store, url, lambda control: control.retry(partial(_declare, control, request, report))
    )
    if move is not None:
        await jobs.run(await jobs.create(title, [move]), report)
    return (await read_map(store)).tables[name]


async def distribute(store: DeclaredStore, url: ShardedUrl, table: Table) -> None:
    """Give an unsharded table a declaration that it had before, and move its rows."""
    current = await read_map(store)
    unsharded = current.tables[table.name]
    declared = replace(unsharded, scheme=table.scheme, key=table.key, keyspace=table.keyspace)
    jobs = MoveJobs(store, url)
    move = Declaration(current.first_shard, declared, None)
    await jobs.run(await jobs.create(f"Distribute {table.name} ({table.scheme})", [move]))


def _declare(
    control: Control, request: TableRequest, report: Report
) -> tuple[str, Declaration | None]:
    """Return the table's name, and a move unless the map could be changed at once."""
    control.require_no_ddl()
    with schema_locked(control):
        require_idle(control.map)
        control.require_no_ddl()
        catalog = control.catalog(control.map.first_shard)
        try:
            return _change_map(control, catalog, request, report)
        finally:
            update_guards(control, catalog, control.map)


def _change_map(
    control: Control, catalog: Catalog, request: TableRequest, report: Report
) -> tuple[str, Declaration | None]:
    """Return the table's name, and the move that the declaration needs, if any.

    1. If the map already says so, nothing happens.
    2. If no rows have to move, the map changes at once. That is checked again while the shards are
       closed, since a client may have inserted a row meanwhile.
    3. A table that has rows and another declaration is refused.
    4. Otherwise the returned move distributes the rows and changes the map.
    """
    control.publish(lambda old: with_schema(old, catalog.map_tables()))
    before = control.map
    old = find_table(before, catalog, request.name)
    move = _declaration(before, old, request)
    after = move.apply(before)
    table = after.tables[old.name]
    if table == old and after.keyspaces == before.keyspaces:
        return table.name, None
    update_guards(control, catalog, after, is_planned=True)
    _check(control, catalog, old, after)
    if table.is_sharded and (children := unsharded_children(catalog, after, table)):
        report(f"Declare {', '.join(children)} next: a foreign key works only within a shard.")

    def needs_move() -> bool:
        owners = before.shards_of(old)
        if not old.columns or (len(owners) == 1 and owners == after.shards_of(table)):
            return False
        return any(rows_of(control.session(each)).has_rows(old) for each in owners)

    def change(current: ShardMap) -> ShardMap:
        if current != before or needs_move():
            raise Unavailable("the database changed meanwhile", hint="Try again.")
        return after

    if not needs_move():
        # `switch` closes the shards while the map changes. A table that does not exist yet needs no
        # such pause, because no transaction can be using it.
        switch = partial(control.switch, before.shards)
        (switch if old.columns else control.publish_schema_change)(change)
        return table.name, None
    if old.scheme != "unsharded":
        raise Rejected(
            f"{old.name} has rows and is already declared differently ({old.scheme})",
            hint="Change its ranges with `primacy shard split` or `move`. For another key or"
            " scheme, create a new table and copy the rows with INSERT ... SELECT.",
        )
    return table.name, move


def _check(control: Control, catalog: Catalog, old: Table, after: ShardMap) -> None:
    """Raise `Rejected` unless the table's definition and rows suit its declaration in `after`."""
    table = after.tables[old.name]
    before = control.map
    check_table(catalog, after, table.name)
    if not table.columns:
        return
    check_empty(control, before.shards.keys() - set(before.shards_of(old)), old)
    first = rows_of(control.session(before.shards_of(old)[0]))
    if table.key and first.has_rows(table, with_null=[table.key]):
        raise Rejected(
            f"{table.name} has rows whose {table.key} is NULL", hint="Give every row a shard key."
        )


def find_table(current: ShardMap, catalog: Catalog, name: str) -> Table:
    """Return the map's entry for a name that the user gave, or a new unsharded one."""
    if not 0 < len(name) <= NAME_CHARACTERS_MAX or not name.isprintable() or is_internal(name):
        hint = f"Use up to {NAME_CHARACTERS_MAX} characters, not starting with _primacy_."
        raise Rejected("the table's name is not valid", hint=hint)
    if DIALECTS[current.engine].folds_unquoted_names and name not in current.tables:
        name = (name.replace('"', "") if '"' in name else name.lower()).removeprefix("public.")
    if (relation := catalog.find("", name)) and (relation.view or relation.parent):
        raise Rejected(f"{name} is a view or a partition", hint="Declare the underlying table.")
    return current.table(relation.name if relation else name) or Table(name=name)


def _declaration(current: ShardMap, old: Table, request: TableRequest) -> Declaration:
    """Turn the request into a change of the map, with a new keyspace if it needs one.

    If another table already uses the keyspace, the requested ranges must equal the existing ones.
    """
    name = _keyspace_name(current, request) if request.key else ""
    table = replace(old, scheme=request.scheme, key=request.key, keyspace=name, key_type=None)
    # The last argument of a `Declaration` is the keyspace to create, or None if none is needed.
    if not name or (name in current.keyspaces and not (request.bounds or request.places)):
        return Declaration(current.first_shard, table, None)
    move = Declaration(current.first_shard, table, _new_keyspace(current, request))
    for other in current.tables.values():
        # Place the requested keys with the other table's key type, and compare the ranges.
        if other.keyspace == name and other is not old:
            if replace(move, table=other).apply(current).keyspaces[name] != current.keyspaces[name]:
                raise Rejected(
                    f"{table.name} shares its ranges with {other.name}, and those are different",
                    hint="Leave --bounds and --place out, and use `primacy shard split` or `move`.",
                )
            return replace(move, keyspace=None)
    return move


def _keyspace_name(current: ShardMap, request: TableRequest) -> str:
    """By default, tables share a keyspace by scheme, and ordered ones also by their key's name."""
    if request.colocate_with is None:
        is_ordered = request.scheme in ORDERED_SCHEMES
        return f"{request.scheme}:{request.key.lower()}" if is_ordered else request.scheme
    other = current.table(request.colocate_with)
    if other is None or other.scheme != request.scheme:
        raise NotFound(
            f"no table {request.colocate_with!r} is sharded by {request.scheme}",
            hint="Declare that table first, and give both the same --by.",
        )
    return other.keyspace


def _new_keyspace(current: ShardMap, request: TableRequest) -> Keyspace:
    """Build the keyspace of a request. Its keys stay pending until their type is known."""
    is_ordered = request.scheme in ORDERED_SCHEMES
    if request.bounds and not is_ordered:
        raise Rejected("--bounds needs --by range or --by time", hint="Use --place KEY=SHARD.")
    shards = [each for each in current.shards if each not in dedicated_shards(current)]
    keys = [
        # The first shard has the range below the first bound, so the turns start at the second.
        *zip(request.bounds, cycle(shards[1:] + shards[:1])),
        *((key, current.shard(shard).name) for key, shard in request.places),
    ]
    if len(keys) != len(dict(keys)) or len(keys) >= RANGES_MAX // 2:
        hint = f"Give fewer than {RANGES_MAX // 2} keys, each of them once."
        raise Rejected("the keys in --bounds or --place are not valid", hint=hint)
    return Keyspace(even_keyspace(shards[:1] if is_ordered else shards).ranges, tuple(keys))
