"""Replicated SQL databases with automatic failover, and distributed locks and elections."""

# Every import is lazy, because the guard imports this package and must stay small.
from typing import TYPE_CHECKING, Any, cast
lazy from contextlib import AbstractContextManager

lazy from primacy import driver, errors, recipes
lazy from primacy.coordination.client import election, lock
lazy from primacy.coordination.connect import open_store
lazy from primacy.coordination.fencing import FENCE_TABLE, fence
lazy from primacy.coordination.holding import HeldLock
lazy from primacy.driver import (
    BINARY,
    DATETIME,
    LEGACY_TRANSACTION_CONTROL,
    NUMBER,
    PARSE_COLNAMES,
    PARSE_DECLTYPES,
    ROWID,
    STRING,
    Binary,
    Blob,
    Conflict,
    Connection,
    Cursor,
    DatabaseError,
    DataError,
    Date,
    DateFromTicks,
    Error,
    IntegrityError,
    InterfaceError,
    InternalError,
    NotSupportedError,
    OperationalError,
    OutcomeUnknown,
    ProgrammingError,
    Row,
    StatementRefused,
    Time,
    TimeFromTicks,
    Timestamp,
    TimestampFromTicks,
    TransactionAborted,
    Unavailable,
    Warning,  # noqa: A004 - PEP 249 names it.
    apilevel,
    paramstyle,
    register_adapter,
    register_converter,
    sqlite_version,
    sqlite_version_info,
    threadsafety,
    transactional,
)
lazy from primacy.driver.aio import AsyncConnection
lazy from primacy.driver.aio import connect_async as _connect_async
lazy from primacy.driver.feed import PositionLost, PositionPurged, changes
lazy from primacy.errors import Rejected
lazy from primacy.integrations.redirection import redirect
lazy from primacy.runtime.systems import require_linux
lazy from primacy.sharding.client import aio as _sharded_aio
lazy from primacy.sharding.client.connection import ShardedConnection

if TYPE_CHECKING:  # `help(primacy)` resolves every lazy name, and this one needs Linux.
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
        return cast(
            "Connection", ShardedConnection(url, isolation_level=isolation_level, **options)
        )
    return driver.connect(url, isolation_level=isolation_level, **options)


async def connect_async(
    url: str, *, isolation_level: str | None = "", **options: Any
) -> AsyncConnection:
    """Open an asyncio connection to a SQLite cluster or a sharded database."""
    if str(url).startswith(_SHARDED):
        sharded = await _sharded_aio.connect_async(url, isolation_level=isolation_level, **options)
        return cast("AsyncConnection", sharded)
    return await _connect_async(url, isolation_level=isolation_level, **options)


def local_cluster(**options: Any) -> AbstractContextManager[Cluster]:
    """Run a real cluster for a `with` block; see `primacy.local.cluster.local_cluster`."""
    require_linux("a local cluster")
    from primacy.local import cluster  # noqa: PLC0415 - as for `Cluster` above.

    return cluster.local_cluster(**options)


def __getattr__(name: str) -> Any:
    """Pass on the remaining names of sqlite3, such as `SQLITE_BUSY`."""
    if name.startswith("SQLITE_") or name == "PrepareProtocol":
        return getattr(driver, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
