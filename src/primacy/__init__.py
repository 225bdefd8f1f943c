"""Replicated SQL databases with automatic failover, and distributed locks and elections."""

from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:  # These load lazily, because the guard imports this package and must stay small.
    from contextlib import AbstractContextManager

    from primacy.coordination.client import election as election
    from primacy.coordination.client import lock as lock
    from primacy.coordination.connect import open_store as open_store
    from primacy.coordination.fencing import FENCE_TABLE as FENCE_TABLE
    from primacy.coordination.fencing import fence as fence
    from primacy.coordination.holding import HeldLock as HeldLock
    from primacy.driver import Connection
    from primacy.driver.aio import AsyncConnection
    from primacy.driver.feed import PositionLost as PositionLost
    from primacy.driver.feed import PositionPurged as PositionPurged
    from primacy.driver.feed import changes as changes
    from primacy.integrations.redirection import redirect as redirect
    from primacy.local.cluster import Cluster

__all__ = [
    "BINARY",
    "DATETIME",
    "FENCE_TABLE",
    "LEGACY_TRANSACTION_CONTROL",
    "NUMBER",
    "PARSE_COLNAMES",
    "PARSE_DECLTYPES",
    "ROWID",
    "STRING",
    "Binary",
    "Blob",
    "Conflict",
    "Connection",
    "Cursor",
    "DataError",
    "DatabaseError",
    "Date",
    "DateFromTicks",
    "Error",
    "HeldLock",
    "IntegrityError",
    "InterfaceError",
    "InternalError",
    "NotSupportedError",
    "OperationalError",
    "OutcomeUnknown",
    "PositionLost",
    "PositionPurged",
    "ProgrammingError",
    "Rejected",
    "Row",
    "StatementRefused",
    "Time",
    "TimeFromTicks",
    "Timestamp",
    "TimestampFromTicks",
    "TransactionAborted",
    "Unavailable",
    "Warning",
    "apilevel",
    "changes",
    "connect",
    "connect_async",
    "driver",
    "election",
    "errors",
    "fence",
    "local_cluster",
    "lock",
    "open_store",
    "paramstyle",
    "recipes",
    "redirect",
    "register_adapter",
    "register_converter",
    "sqlite_version",
    "sqlite_version_info",
    "threadsafety",
    "transactional",
]

_SHARDED = "primacy+shards:"


def connect(url: str, *, isolation_level: str | None = "", **options: Any) -> Connection:
    """Open a DB-API connection to a SQLite cluster; see `primacy.driver.connect`.

    A `primacy+shards://` URL gives a `ShardedConnection`, on any engine.
    """
    if str(url).startswith(_SHARDED):
        from primacy.sharding.client.connection import ShardedConnection

        return cast(
            "Connection", ShardedConnection(url, isolation_level=isolation_level, **options)
        )
    from primacy.driver import connect as connect_

    return connect_(url, isolation_level=isolation_level, **options)


async def connect_async(
    url: str, *, isolation_level: str | None = "", **options: Any
) -> AsyncConnection:
    """Open an asyncio connection to a SQLite cluster or a sharded database."""
    if str(url).startswith(_SHARDED):
        from primacy.sharding.client import aio

        sharded = await aio.connect_async(url, isolation_level=isolation_level, **options)
        return cast("AsyncConnection", sharded)
    from primacy.driver.aio import connect_async as connect_async_

    return await connect_async_(url, isolation_level=isolation_level, **options)


def local_cluster(**options: Any) -> AbstractContextManager[Cluster]:
    """Run a real cluster for a `with` block; see `primacy.local.cluster.local_cluster`."""
    from primacy.runtime.systems import require_linux

    require_linux("a local cluster")
    from primacy.local.cluster import local_cluster as local_cluster_

    return local_cluster_(**options)


_COORDINATION = {
    "HeldLock": "holding",
    "lock": "client",
    "election": "client",
    "open_store": "connect",
    "fence": "fencing",
    "FENCE_TABLE": "fencing",
}
"""The module of `primacy.coordination` that defines each of these names."""


def __getattr__(name: str) -> Any:
    """Import public modules, the lock API and DB-API names such as `primacy.Error` on first use."""
    from importlib import import_module

    if name in ("driver", "errors", "recipes"):
        return import_module(f"primacy.{name}")
    if name == "redirect":
        return import_module("primacy.integrations.redirection").redirect
    if name in _COORDINATION:
        return getattr(import_module(f"primacy.coordination.{_COORDINATION[name]}"), name)
    if name in ("changes", "PositionLost", "PositionPurged"):
        from primacy.driver import feed

        return getattr(feed, name)
    if (
        name[:1].isupper()
        or name.startswith(("register_", "sqlite_"))
        or name in ("apilevel", "paramstyle", "threadsafety", "transactional")
    ):
        from primacy import driver

        if hasattr(driver, name):
            return getattr(driver, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
