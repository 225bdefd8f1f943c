"""What makes an engine's SQLAlchemy dialect use a sharded connection instead of its own driver."""

from types import ModuleType, SimpleNamespace
from typing import Any

from sqlalchemy import URL, pool
from sqlalchemy.engine import Connection
from sqlalchemy.engine.default import DefaultDialect, DefaultExecutionContext
from sqlalchemy.util import await_only

from primacy.driver import exceptions
from primacy.driver.dump import OWN_PREFIX
from primacy.integrations.sqlalchemy import AsyncAdapter
from primacy.sharding.client.aio import connect_async
from primacy.sharding.client.connection import ShardedConnection


def with_our_errors(driver: ModuleType) -> Any:
    """The driver's types and constants, with the exceptions that a sharded connection raises."""
    errors = {name: kind for name, kind in vars(exceptions).items() if name.endswith("Error")}
    return SimpleNamespace(**(vars(driver) | errors))


class ShardedContext(DefaultExecutionContext):
    def create_server_side_cursor(self) -> Any:
        options = {"server_side": True} if self.dialect.is_async else {}
        return self._dbapi_connection.cursor(stream=True, **options)


class Sharded(DefaultDialect):
    """A mixin that must precede the engine's own dialect among the base classes."""

    driver = "shards"
    supports_server_side_cursors = True

    def create_connect_args(self, url: URL, *_: Any, **__: Any) -> Any:
        """Pass the whole URL on. SQLAlchemy needs `rowcount` to count matched rows on MySQL."""
        return [url.render_as_string(hide_password=False)], {"found_rows": True}

    def connect(self, *args: Any, **options: Any) -> Any:
        return ShardedConnection(*args, **options)

    def on_connect(self) -> Any:
        """Skip the engine's setup of a connection, which expects its own driver's."""
        return None

    def is_disconnect(self, e: Any, connection: Any, cursor: Any) -> bool:
        return isinstance(e, exceptions.ConnectionClosed)

    def do_ping(self, dbapi_connection: Any) -> Any:
        return True  # It reconnects by itself.

    def get_isolation_level_values(self, dbapi_conn: Any) -> Any:
        return ["AUTOCOMMIT", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]

    def get_isolation_level(self, dbapi_connection: Any) -> Any:
        connection = self.get_driver_connection(dbapi_connection)
        return getattr(connection, "sqlalchemy_level", "READ COMMITTED")

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        """Remember the level on the connection. `do_begin` applies it to each transaction."""
        connection: Any = self.get_driver_connection(dbapi_connection)
        connection.autocommit = level == "AUTOCOMMIT"
        connection.sqlalchemy_level = level

    def detect_autocommit_setting(self, dbapi_conn: Any) -> bool:
        return bool(dbapi_conn.autocommit)

    def do_begin(self, dbapi_connection: Any) -> None:
        """Send BEGIN at the stricter levels, so that they cover reads before the first write."""
        level = self.get_isolation_level(dbapi_connection)
        if level in ("REPEATABLE READ", "SERIALIZABLE"):
            dbapi_connection.execute(f"BEGIN ISOLATION LEVEL {level}")

    def do_commit(self, dbapi_connection: Any) -> None:
        try:
            dbapi_connection.commit()
        except exceptions.DatabaseError:
            dbapi_connection.rollback()  # SQLAlchemy assumes that the transaction is over.
            raise

    def do_executemany(self, cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        cursor.executemany(statement, parameters)

    def get_table_names(self, connection: Connection, *args: Any, **kwargs: Any) -> list[str]:
        names = super().get_table_names(connection, *args, **kwargs)
        return [name for name in names if not name.startswith(OWN_PREFIX)]


class AsyncSharded(Sharded):
    is_async = True
    poolclass = pool.AsyncAdaptedQueuePool

    def connect(self, *args: Any, **options: Any) -> Any:
        connection: Any = await_only(connect_async(*args, **options))
        return AsyncAdapter(connection)

    def get_driver_connection(self, connection: Any) -> Any:
        return connection.driver_connection
