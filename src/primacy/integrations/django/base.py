"""Django's SQLite backend, running on the primacy driver.

Each class adapts the part of that backend which assumes a local file. Most of `DatabaseWrapper`
concerns one difference. If an application catches an error inside `atomic`, Django may roll the
block back without raising. A cluster has errors that a file does not, such as a failover, and the
application would then take lost writes for committed ones. Such a block therefore ends with an
error.
"""

import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Self
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.db.backends.sqlite3 import base, client, features, introspection, operations, schema
from django.utils.asyncio import async_unsafe

from primacy import driver
from primacy.driver.dump import OWN_PREFIX, literal
from primacy.driver.parameters import value_of
from primacy.driver.target import Target
from primacy.integrations.django import NOT_COMMITTED
from primacy.integrations.django.creation import TEST_MARK, DatabaseCreation
from primacy.integrations.django.long_lists import PARAMETERS_MAX, packed
from primacy.sqlwire.protocol import FOREIGN_KEYS, TIME_LIMIT

MIGRATION_LIMIT_S = 3600

_URL_OPTIONS = {"target", *Target.__dataclass_fields__} - {"password"}
_PLACEHOLDER = re.compile(r"%(?:%|s|\((\w+)\)s)")


def _with_sqlite_placeholders(sql: str) -> str:
    if "%%" not in sql and "%(" not in sql:
        return sql.replace("%s", "?")
    return _PLACEHOLDER.sub(lambda m: {"%%": "%", "%s": "?"}.get(m[0], f":{m[1]}"), sql)


def url_of(settings: Mapping[str, Any]) -> str:
    """NAME is either the cluster's URL, or the database's name beside HOST and PORT."""
    name = str(settings["NAME"])
    port = settings.get("PORT")
    if name.startswith("primacy://"):
        return name
    if not settings.get("HOST"):
        raise ImproperlyConfigured(
            "In DATABASES, set NAME to the cluster's primacy:// URL, or set HOST to its nodes."
        )
    hosts = [each.strip() for each in settings["HOST"].split(",")]
    # Put IPv6 addresses in brackets, and give PORT to the hosts that have none.
    hosts = [f"[{each}]" if each.count(":") > 1 and "[" not in each else each for each in hosts]
    if port:
        hosts = [each if ":" in each.rpartition("]")[2] else f"{each}:{port}" for each in hosts]
    return f"primacy://{','.join(hosts)}/{quote(name, safe='')}"


class Cursor(driver.Cursor):
    """Accepts Django's `%s` and `%(name)s` placeholders."""

    def execute(self, sql: str, parameters: Any = None, **options: Any) -> Self:
        if parameters is None:
            return super().execute(sql, **options)
        if isinstance(parameters, list | tuple) and len(parameters) > PARAMETERS_MAX:
            # Long lists of values are packed into fewer parameters, to stay within SQLite's limit.
            sql, parameters = packed(sql, parameters)
        return super().execute(_with_sqlite_placeholders(sql), parameters, **options)

    def executemany(self, sql: str, rows: Iterable[Any], **options: Any) -> Self:
        return super().executemany(_with_sqlite_placeholders(sql), rows, **options)


class DatabaseFeatures(features.DatabaseFeatures):
    test_db_allows_multiple_connections = True
    supports_json_field = True  # Django's probe would take the write lock.
    can_alter_table_drop_column = True
    can_return_columns_from_insert = True
    max_query_params = PARAMETERS_MAX


class DatabaseOperations(operations.DatabaseOperations):
    def _quote_params_for_last_executed_query(self, params: Iterable[Any]) -> tuple[str, ...]:
        """Quote the values locally. Django would ask the server, which under DEBUG is slow."""
        return tuple(literal(value_of(each, str(n))) for n, each in enumerate(params, 1))


class DatabaseIntrospection(introspection.DatabaseIntrospection):
    def get_table_list(self, cursor: Any) -> list[Any]:
        internal = (OWN_PREFIX, "sqlite_stat")
        return [t for t in super().get_table_list(cursor) if not t.name.startswith(internal)]


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """Raises the server's time limits for the duration of a migration."""

    def __enter__(self) -> Any:
        self.connection.ensure_connection()
        self._raw = self.connection.connection
        self._limit_s = self._raw.session_state.pragmas.get(TIME_LIMIT, 0)
        self._raw.execute(f"PRAGMA {TIME_LIMIT} = {max(self._limit_s, MIGRATION_LIMIT_S)}")
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        try:
            super().__exit__(*error)
        finally:
            with suppress(driver.Error):  # It must not hide the migration's own error.
                self._raw.execute(f"PRAGMA {TIME_LIMIT} = {self._limit_s}")


class DatabaseClient(client.DatabaseClient):
    executable_name = "primacy"

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: Any, parameters: list[str]) -> Any:
        """Build the command for `dbshell`, without the password, for which the shell asks."""
        login, _, rest = url_of(settings_dict).partition("://")[2].rpartition("@")
        user = quote(settings_dict["USER"], safe="") or login.partition(":")[0]
        options = settings_dict.get("OPTIONS", {})
        if query := urlencode({key: options[key] for key in options.keys() & _URL_OPTIONS}):
            rest += ("&" if "?" in rest else "?") + query
        url = f"primacy://{user}@{rest}"
        return [sys.executable, "-m", "primacy.cli.main", "sql", url, *parameters], None


class DatabaseWrapper(base.DatabaseWrapper):
    """Its vendor remains `sqlite`, so Django and third-party apps generate SQLite's SQL."""

    display_name = "primacy"
    Database = driver
    SchemaEditorClass = DatabaseSchemaEditor
    client_class = DatabaseClient
    creation_class = DatabaseCreation
    features_class = DatabaseFeatures
    introspection_class = DatabaseIntrospection
    ops_class = DatabaseOperations

    is_rollback_requested = False
    """The application has called `set_rollback(True)`."""
    _needs_rollback = False
    _unusual_error: BaseException | None = None
    """The cause of `needs_rollback`, if it is an error that a SQLite file would not have given."""

    @property
    def needs_rollback(self) -> bool:
        """Django silently rolls back an `atomic` block that ends with this flag set.

        If the cluster is the cause, the flag is hidden once the outermost block ends. Django then
        tries to commit, which raises.
        """
        return self._needs_rollback and (self.in_atomic_block or not self._must_report_rollback)

    @needs_rollback.setter
    def needs_rollback(self, value: bool) -> None:
        self._needs_rollback = value
        cause = getattr(sys.exception(), "__cause__", None)
        if value and isinstance(cause, driver.Error) and not cause.is_from_sqlite:
            self._unusual_error = sys.exception()

    @property
    def _must_report_rollback(self) -> bool:
        """Whether a rollback that the application has not asked for is due to the cluster."""
        if not self._needs_rollback or self.is_rollback_requested or self.connection is None:
            return False
        return bool(self.connection.is_aborted or self._unusual_error)

    def set_rollback(self, rollback: bool) -> None:  # noqa: FBT001 - Django's signature.
        super().set_rollback(rollback)
        self.is_rollback_requested = rollback
        self._unusual_error = None

    def _forget_rollback(self) -> None:
        self.is_rollback_requested = False
        self._unusual_error = None

    def _savepoint(self, sid: str) -> None:
        try:
            super()._savepoint(sid)
        except BaseException:
            if not self.atomic_blocks:  # With autocommit off, `atomic` would leave this flag set.
                self.in_atomic_block = False
            raise

    @async_unsafe
    def close(self) -> None:
        """Stay open in a block that has lost its transaction, which would else end silently."""
        is_in_block = self.in_atomic_block and not self.closed_in_transaction
        if is_in_block and self.connection and (self.connection.is_aborted or self._unusual_error):
            self.validate_thread_sharing()
            self.needs_rollback = True
        else:
            super().close()

    def _savepoint_rollback(self, sid: str) -> None:
        self._forget_rollback()
        super()._savepoint_rollback(sid)

    def _rollback(self) -> None:
        self._forget_rollback()
        super()._rollback()

    def _commit(self) -> None:
        # If the transaction was aborted, the driver's commit raises by itself.
        if self._must_report_rollback and not self.connection.is_aborted:
            raise transaction.TransactionManagementError(NOT_COMMITTED) from self._unusual_error
        super()._commit()

    def get_connection_params(self) -> dict[str, Any]:
        settings = self.settings_dict
        url = url_of(settings)
        options: dict[str, Any] = super().get_connection_params() | {"url": url}
        del options["database"]
        options |= {key.lower(): settings[key] for key in ("USER", "PASSWORD") if settings[key]}
        # A test database does not use the real cluster's login or options.
        if options["url"].endswith(TEST_MARK):
            return {key: options[key] for key in ("url", "detect_types")}
        return options

    @async_unsafe
    def get_new_connection(self, conn_params: Mapping[str, Any]) -> driver.Connection:
        self._forget_rollback()
        connection = driver.connect(**conn_params)
        # Share the record of writes with a lost response, so that a read on any connection of this
        # process waits for their outcome.
        connection._sql_session.core.abandoned.join_pool()  # noqa: SLF001  # Our driver.
        if FOREIGN_KEYS not in connection.session_state.pragmas:  # As Django's own backend does.
            connection._sql_session.core.set_pragmas({FOREIGN_KEYS: 1})  # noqa: SLF001  # Our driver.
        for command in self.init_commands:
            connection.execute(command)
        return connection

    def create_cursor(self, name: str | None = None) -> Any:
        return self.connection.cursor(Cursor)

    def is_usable(self) -> bool:
        """Whether Django may keep the connection, which it may unless a temporary table is lost."""
        return not self.connection._sql_session.core.has_lost_temporary  # noqa: SLF001  # Our driver.

    def is_in_memory_db(self) -> bool:
        return False
