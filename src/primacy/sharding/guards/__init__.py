"""Makes the databases refuse any use of an unsharded table on the shards that do not hold its rows.

The planner refuses such statements when it can see the table. A *guard* covers what it cannot see,
and routers of earlier releases. Guards follow from the map, so any process that holds the schema
lock can bring them up to date. Their names hide them from schema comparisons.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pkgutil import resolve_name

from primacy.errors import Rejected
from primacy.sharding.control import LOCK_WAIT_S, Control
from primacy.sharding.engines import DIALECTS
from primacy.sharding.guards.base import Guards, guard_name
from primacy.sharding.map.model import ShardMap
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.ddl.journal import Journal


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


def update_guards(control: Control, catalog: Catalog, shard_map: ShardMap) -> bool:
    """Create and drop guards to match `shard_map`. The caller holds the schema lock.

    Returns whether routers have to read the catalog again.
    """
    unsharded = [
        relation
        for relation in catalog.relations.values()
        if (table := shard_map.table(relation.parent or relation.name))
        if table.scheme == "unsharded" and not relation.is_of_extension
    ]
    may_create = not shard_map.job
    # The first shard holds the rows, and so has no guards.
    for shard in list(shard_map.shards)[1:]:
        control.retry(partial(_update, control, shard, catalog, unsharded, may_create=may_create))
    copied = [control.retry(partial(_copy_code, control, s, catalog)) for s in shard_map.shards]
    return any(copied)


def _guards(control: Control, shard: str) -> Guards:
    guards: Guards = resolve_name(DIALECTS[control.map.engine].guards)(control.session(shard))
    return guards


def _copy_code(control: Control, shard: str, catalog: Catalog) -> bool:
    """On MariaDB and MySQL, store the code of triggers where every user's planner can read it."""
    return _guards(control, shard).copy_hidden_code(catalog)


def _update(
    control: Control, shard: str, catalog: Catalog, tables: list[Relation], *, may_create: bool
) -> None:
    """Give one shard a guard for each of the unsharded `tables`, and drop its other guards."""
    guards = _guards(control, shard)
    wanted = {(each.name, guard_name(each)): each for each in tables}
    existing = guards.existing()
    for key in existing.keys() - wanted.keys():
        _run(control, shard, existing[key])
    for key, relation in wanted.items():
        # A table with misplaced rows stays readable, so that they can be recovered. The planner
        # alone protects a table that this user does not own.
        if may_create and key not in existing:
            with suppress(Rejected):
                if not guards.has_rows(relation):
                    _run(control, shard, guards.create(relation))
    with suppress(Rejected):
        first = control.session(control.map.first_shard)
        guards.update_routines(first, catalog, {t.name for t in tables}, may_create=may_create)


def _run(control: Control, shard: str, sql: str) -> None:
    """Run a guard's DDL, with a short wait for its lock."""
    with control.locking(shard) as session, session.transaction():
        session.lock_timeout_s = LOCK_WAIT_S
        session.execute(sql)
    control.made_progress()
