"""Reports the state of the shards' schemas, and repairs an interrupted change."""

from contextlib import closing
from typing import NamedTuple

from primacy.sharding.admin.catalogs import compare_catalogs
from primacy.sharding.client.executor import Executor
from primacy.sharding.client.maps import subscribe
from primacy.sharding.client.options import options_of
from primacy.sharding.control import operate
from primacy.sharding.query.catalog import load_catalog
from primacy.sharding.query.ddl.change import schema_lock
from primacy.sharding.query.ddl.journal import Progress, read_pending
from primacy.sharding.query.ddl.remedies import remedy


class Unfinished(NamedTuple):
    sql: str
    shards: dict[str, Progress]
    remedy: str


def inspect_schema(
    url: str, *, resume: bool = False, abandon: bool = False
) -> tuple[Unfinished | None, list[str]]:
    """Return the change that is still unfinished, if any, and how the shards' schemas differ.

    `resume` first runs an interrupted change on the shards that lack it. `abandon` gives it up, and
    records the first shard's schema in the map as it is.
    """
    options = options_of(url, {})
    subscription = subscribe(options.url.store, options.connect_timeout_s)
    executor = Executor(options, subscription.watcher)
    engine = options.url.engine
    with closing(executor.sessions):
        if resume or abandon:
            with schema_lock(executor, engine) as changer:
                if abandon or changer.resume() is None:
                    changer.publish()
        pending = executor.with_store(read_pending)
        shard_names = list(executor.sessions.map.shards)
        drift, _ = executor.with_store(
            lambda store: operate(
                store, options.url, lambda control: compare_catalogs(control, shard_names)
            )
        )
        if pending is None:
            return None, drift
        # A transaction takes effect on all shards or on none, so no shard's progress is shown.
        shard_names = [] if pending.is_transaction else shard_names
        catalogs = {
            name: load_catalog(engine, executor.sessions[name].query) for name in shard_names
        }
    progress = pending.progress(catalogs, engine)
    return Unfinished(pending.sql, progress, remedy(pending, progress, engine)), drift
