"""The SQLAlchemy dialects for shards that run MariaDB or MySQL.

`base.py` has what all engines share. SQLAlchemy requires each dialect class to set
`supports_statement_cache` itself.
"""

from typing import Any

import pymysql
from sqlalchemy.dialects.mysql.mysqldb import MySQLExecutionContext_mysqldb
from sqlalchemy.dialects.mysql.pymysql import MySQLDialect_pymysql

from primacy.integrations.sharded.base import AsyncSharded, Sharded, ShardedContext, with_our_errors


class _Context(ShardedContext, MySQLExecutionContext_mysqldb):
    pass


class Blocking(Sharded, MySQLDialect_pymysql):
    supports_statement_cache = True
    execution_ctx_cls = _Context

    @classmethod
    def import_dbapi(cls) -> Any:
        return with_our_errors(pymysql)

    def _detect_charset(self, connection: Any) -> str:
        """SQLAlchemy would ask PyMySQL's connection. The shards' sessions use its default."""
        return "utf8mb4"

    def _extract_error_code(self, exception: BaseException) -> Any:
        """Return the server's error number, from the PyMySQL error that ours wraps."""
        return (exception.__cause__ or exception).args[0]


class Async(AsyncSharded, Blocking):
    supports_statement_cache = True
