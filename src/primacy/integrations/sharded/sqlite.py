"""The SQLAlchemy dialects for shards that run SQLite.

`base.py` has what all engines share. SQLAlchemy requires each dialect class to set
`supports_statement_cache` itself.
"""

from typing import Any

from sqlalchemy.dialects.sqlite.base import SQLiteDialect, SQLiteExecutionContext

from primacy import driver
from primacy.integrations.sharded.base import AsyncSharded, Sharded, ShardedContext


class _Context(ShardedContext, SQLiteExecutionContext):
    pass


class Blocking(Sharded, SQLiteDialect):
    supports_statement_cache = True
    execution_ctx_cls = _Context
    default_paramstyle = "qmark"
    returns_native_bytes = True

    @classmethod
    def import_dbapi(cls) -> Any:
        return driver

    def _get_server_version_info(self, connection: Any) -> tuple[int, ...]:
        version = connection.exec_driver_sql("SELECT sqlite_version()").scalar_one()
        return tuple(map(int, version.split(".")))


class Async(AsyncSharded, Blocking):
    supports_statement_cache = True
