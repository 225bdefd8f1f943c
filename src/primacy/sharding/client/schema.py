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
    """Return the change that is still unfinished, if any, and the drift between the shards."""
    options = options_of(url, {})
    subscription = subscribe(options.url.store, options.connect_timeout_s)
    shards = Executor(options, subscription.watcher)
    engine = options.url.engine
    with closing(shards.sessions):
        if resume or abandon:
            with schema_lock(shards, engine) as changer:
                if abandon or changer.resume() is None:
                    changer.publish()
        pending = shards.with_store(read_pending)
        names = list(shards.sessions.map.shards)
        drift, _ = shards.with_store(
            lambda store: operate(store, options.url, lambda each: compare_catalogs(each, names))
        )
        if pending is None:
            return None, drift
        names = [] if pending.is_transaction else names
        catalogs = {name: load_catalog(engine, shards.sessions[name].query) for name in names}
    progress = pending.progress(catalogs, engine)
    return Unfinished(pending.sql, progress, remedy(pending, progress, engine)), drift
