"""The SQLAlchemy dialects for shards that run PostgreSQL.

`base.py` has what all engines share. SQLAlchemy requires each dialect class to set
`supports_statement_cache` itself.
"""

from typing import Any

import psycopg
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg, PGExecutionContext_psycopg

from primacy.integrations.sharded.base import AsyncSharded, Sharded, ShardedContext, with_our_errors


class _Context(ShardedContext, PGExecutionContext_psycopg):
    pass


class Blocking(Sharded, PGDialect_psycopg):
    supports_statement_cache = True
    execution_ctx_cls = _Context

    @classmethod
    def import_dbapi(cls) -> Any:
        return with_our_errors(psycopg)

    def do_begin(self, dbapi_connection: Any) -> None:
        """Always send BEGIN, so that schema changes and settings are part of the transaction.

        BEGIN DEFERRED is primacy's own form, under which plain queries before the first write stay
        outside the transaction. The base class sends BEGIN for the stricter levels.
        """
        level = self.get_isolation_level(dbapi_connection)
        if level == "READ COMMITTED":
            dbapi_connection.execute("BEGIN DEFERRED")
        super().do_begin(dbapi_connection)
        if level != "AUTOCOMMIT" and self.get_readonly(dbapi_connection):
            dbapi_connection.execute("SET TRANSACTION READ ONLY")

    def set_readonly(self, connection: Any, value: Any) -> None:
        driver: Any = self.get_driver_connection(connection)
        driver.sqlalchemy_readonly = value

    def get_readonly(self, connection: Any) -> Any:
        return getattr(self.get_driver_connection(connection), "sqlalchemy_readonly", False)

    def _type_info_fetch(self, connection: Any, name: str) -> None:
        """Find no extension types, whose OIDs differ between shards. hstore is read as text."""


class Async(AsyncSharded, Blocking):
    supports_statement_cache = True
