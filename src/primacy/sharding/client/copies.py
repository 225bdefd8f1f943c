"""Compares and repairs the copies of reference tables, for `shard status` and `shard repair`.

A reference table has a full copy on every shard, and that on the first shard is the *original*. A
comparison uses a checksum for each primary key.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from primacy.errors import NotFound
from primacy.sharding.client.executor import Executor
from primacy.sharding.client.maps import subscribe
from primacy.sharding.client.options import options_of
from primacy.sharding.client.settings import Value
from primacy.sharding.query.api import Row
from primacy.sharding.query.context import Run
from primacy.sharding.query.copies import CopiedTable, differing_keys
from primacy.sharding.query.writes.copier import Copier, Scope, lock, parents_first
from primacy.sharding.sessions.base import pause
from primacy.sharding.status import CopyDifference

RECHECK_PAUSES_S = (0.05, 0.25, 0.7)
"""A row counts as different only if it stays so, because the shards commit a moment apart."""


def compare_copies(url: str) -> list[CopyDifference]:
    """Read every copy of every reference table, without locking them."""
    with _connect(url) as executor:
        return executor.run(partial(_compare, executor))


def repair_copies(
    url: str, names: Sequence[str], report: Callable[[str], None]
) -> list[CopyDifference]:
    """In one transaction, make the copies of these tables, or of all, equal to the original."""
    with _connect(url) as executor:
        return executor.run(partial(_repair, executor, names, report))


@contextmanager
def _connect(url: str) -> Iterator[Executor]:
    """Open an executor whose sessions all print times and floats alike, for the checksums."""
    options = options_of(url, {})
    # The subscription keeps the shard map current.
    subscription = subscribe(options.url.store, options.connect_timeout_s)
    executor = Executor(options, subscription.watcher)
    if options.url.engine in ("mysql", "mariadb"):
        executor.state.remember("TIME_ZONE", "SET time_zone = '+00:00'", None)
    elif options.url.engine == "postgresql":
        executor.state.assign("extra_float_digits", Value("1"))
        executor.state.assign("datestyle", Value("ISO"))
    try:
        yield executor
    finally:
        executor.sessions.close()


def _tables(run: Run, names: Sequence[str] = (), *, is_locked: bool) -> list[CopiedTable]:
    """Return the named reference tables, or all, with parents before their children.

    Partitions and SQLite's virtual tables are left out.
    """
    context = run.context
    references = {
        name: relation
        for name, relation in context.catalog.relations.items()
        # Only a partition has a `parent` here. `parents_first`, below, is about foreign keys.
        if not relation.parent and context.table_of(relation).scheme == "reference"
    }
    for name in names:
        if name not in references:
            hint = "See the tables with `primacy shard status`."
            raise NotFound(f"there is no reference table {name!r}", hint=hint)
    relations = parents_first(context, [references[name] for name in names or references])
    tables = [CopiedTable(run, each, is_locked=is_locked) for each in relations]
    return [each for each in tables if not each.is_virtual]


def _new_run(executor: Executor) -> Run:
    """Return a `Run` for queries of our own. Planning any statement loads the map and catalog."""
    return Run(executor.plan("SELECT 1", None).context, executor, {})


def _compare(executor: Executor) -> list[CopyDifference]:
    first, *others = executor.sessions.map.shards
    differences = []
    for table in _tables(_new_run(executor), is_locked=False) if others else ():
        original = table.checksums(first)
        for shard in others:
            if count := _count_lasting(table, first, shard, original):
                differences.append(CopyDifference(table.relation.name, shard, count))
    return differences


def _count_lasting(table: CopiedTable, first_shard: str, shard: str, original: Counter[Row]) -> int:
    """The number of keys whose rows differ and are not being changed."""
    copy = table.checksums(shard)
    keys = differing_keys(original, copy)
    for pause_s in RECHECK_PAUSES_S:
        if not keys:
            break
        pause(pause_s)
        original_now, copy_now = (table.checksums(each, keys) for each in (first_shard, shard))
        # A row that has changed on either shard since the first reading is being written.
        keys = [k for k in keys if (original_now[k], copy_now[k]) == (original[k], copy[k])]
    return len(keys)


def _repair(
    executor: Executor, names: Sequence[str], report: Callable[[str], None]
) -> list[CopyDifference]:
    run = _new_run(executor)
    tables = _tables(run, names, is_locked=True)
    shards = list(run.context.map.shards)
    repaired = []
    with executor.atomic():
        # Keep other writers out on every shard. Each `Scope` then covers a whole table, which
        # `Copier` makes equal to the first shard's.
        for shard in shards if tables else ():
            lock(run, tables, [shard])
        scopes = [Scope(each) for each in tables]
        for shard in shards[1:] if tables else ():
            report(f"Comparing {shard} with {shards[0]}.")
            copier = Copier(run, scopes, is_repair=True)
            copier.copy(shard)
            repaired += [
                CopyDifference(name, shard, count) for name, count in copier.counts.items()
            ]
    return repaired
