"""Makes each shard refuse the uses of a table that the whole database would answer differently.

A *guard* keeps clients of a shard's own URL from taking a part of a table for the whole, and from
changing one copy of a reference table. primacy's sessions pass these guards by setting `ONE_SHARD`.
On an unsharded table's empty copies, a guard stops them too, for the code that the planner cannot
see.

Guards follow from the map, so any process that holds the schema lock can bring them up to date.
Their names hide them from schema comparisons.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pkgutil import resolve_name

from primacy.errors import Rejected
from primacy.runtime.features import Level
from primacy.sharding.control import LOCK_WAIT_S, Control
from primacy.sharding.engines import DIALECTS
from primacy.sharding.guards.base import Guards, Kind
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.map.storage import level_of_store
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.ddl.journal import Journal

NEEDS_OWNER = "The shard's registered user needs the rights of the table's owner."


@contextmanager
def schema_locked(control: Control) -> Iterator[Journal]:
    """Keep schema changes and other changes of the guards out, and read the map again."""
    journal = control.call(Journal.acquire(control.store))
    try:
        control.call(journal.keep(control.store))
        control.refresh()
        yield journal
    finally:
        control.call(journal.release(control.store))


def update_guards(
    control: Control,
    catalog: Catalog,
    shard_map: ShardMap,
    *,
    is_planned: bool = False,
    shards: Collection[str] = (),
) -> bool:
    """Create and drop guards on `shards`, or on all. The caller holds the schema lock.

    If `shard_map` is only planned, or has a job, either side of a change may be in force. A table
    is then guarded as `ABSENT` only if it was already, and loses no other guard. The change is
    refused if the user may not create one of the others. Otherwise `unguarded` reports that.

    Returns whether routers have to read the catalog again.
    """
    level = control.call(level_of_store(control.store))
    is_changing = is_planned or bool(shard_map.job)
    wait_s = 0.0
    for shard in shards or shard_map.shards:
        kinds = _kinds(shard_map, shard, level)
        update = partial(_update, control, shard, catalog, kinds, is_changing=is_changing)
        wait_s = max(wait_s, control.retry(update))
    control.stopped.wait(wait_s)
    control.check_running()
    names = shards or shard_map.shards
    return any([control.retry(partial(_copy_code, control, s, catalog)) for s in names])  # noqa: C419 - it visits all.


def unguarded(control: Control, shard: str) -> list[str]:
    """The declared tables that lack their guard on a shard."""
    guards = _guards(control, shard)
    kinds = _kinds(control.map, shard, control.call(level_of_store(control.store)))
    existing = guards.existing()
    return [
        relation.name
        for relation, kind in _tables(control.catalog(shard), kinds)
        if kind is not Kind.ABSENT
        if any((relation.name, name) not in existing for name in guards.objects(relation, kind))
    ]


def _kinds(shard_map: ShardMap, shard: str, level: int) -> dict[str, Kind]:
    return {
        name: kind
        for name, table in shard_map.tables.items()
        if (kind := _kind(shard_map, shard, table))
        # The drivers and gateways of release 0.8.0 do not set `ONE_SHARD`.
        if kind is Kind.ABSENT or level >= Level.V10
    }


def _tables(catalog: Catalog, kinds: dict[str, Kind]) -> list[tuple[Relation, Kind]]:
    return [
        (relation, kind)
        for relation in catalog.relations.values()
        if (kind := kinds.get(relation.parent or relation.name)) and not relation.is_of_extension
    ]


def _kind(shard_map: ShardMap, shard: str, table: Table) -> Kind | None:
    """The guard that a table needs on a shard. There is none if it has all rows, and alone."""
    if shard_map.shards_of(table) == (shard,):
        return None
    return {"unsharded": Kind.ABSENT, "reference": Kind.COPY}.get(table.scheme, Kind.PART)


def _guards(control: Control, shard: str) -> Guards:
    guards: Guards = resolve_name(DIALECTS[control.map.engine].guards)(control.session(shard))
    return guards


def _copy_code(control: Control, shard: str, catalog: Catalog) -> bool:
    """On MariaDB and MySQL, store the code of triggers where every user's planner can read it."""
    return _guards(control, shard).copy_hidden_code(catalog)


def _update(
    control: Control, shard: str, catalog: Catalog, kinds: dict[str, Kind], *, is_changing: bool
) -> float:
    """Give one shard the guards in `kinds`, and drop its others. Returns when they will apply."""
    guards = _guards(control, shard)
    tables = _tables(catalog, kinds)
    wanted = {
        (relation.name, name): (relation, kind, sql)
        for relation, kind in tables
        for name, sql in guards.objects(relation, kind).items()
    }
    existing = guards.existing()
    missing = [
        (relation, kind, sql)
        for key, (relation, kind, sql) in wanted.items()
        if key not in existing and not (is_changing and kind is Kind.ABSENT)
    ]
    for kind in {kind for _, kind, _ in missing}:
        guards.install(kind)

    def create(relation: Relation, kind: Kind, sql: str) -> Rejected | None:
        """A table with misplaced rows stays readable, so that they can be recovered."""
        try:
            if kind is not Kind.ABSENT or not guards.has_rows(relation):
                _run(control, shard, sql)
        except Rejected as error:
            what = f"{relation.name} cannot be guarded on {shard}: {error.what}"
            return Rejected(what, hint=NEEDS_OWNER)
        return None

    # A renamed table gets its new guard before it loses the old one, unless their names collide.
    missing = [each for each in missing if each[1] is Kind.ABSENT or create(*each)]
    for key in existing.keys() - wanted.keys():
        if not is_changing or key[1].startswith(Kind.ABSENT.prefix):
            _run(control, shard, existing[key])
    for each in missing:
        if (refusal := create(*each)) and is_changing:
            raise refusal
    if shard != control.map.first_shard:
        with suppress(Rejected):
            absent = {relation.name for relation, kind in tables if kind is Kind.ABSENT}
            first = control.session(control.map.first_shard)
            guards.update_routines(first, catalog, absent, may_create=not is_changing)
    # Unless the change can still be refused, the monitor does it later, as the registered user.
    with nullcontext() if is_changing else suppress(Rejected):
        return guards.tell_routers(catalog, kinds, may_remove=not is_changing)
    return 0.0


def _run(control: Control, shard: str, sql: str) -> None:
    """Run a guard's DDL, with a short wait for its lock."""
    with control.locking(shard) as session, session.transaction():
        session.lock_timeout_s = LOCK_WAIT_S
        session.execute(sql)
    control.made_progress()
