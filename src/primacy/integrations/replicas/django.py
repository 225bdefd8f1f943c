"""A Django database router that reads from replicas and still sees its own writes.

A read goes to the replica only if all of these hold, and otherwise to the primary:

1. No transaction is open on the primary.
2. Both connections have the same settings. A `Tracker` on each follows its statements.
3. The replica is recent enough, and has reached the *token*: the position of the last own write.
4. The SQL only reads, and only what every node has. `_divert` checks this when the query runs.

A connection's state has its `settings`, a digest of the statements that have changed it in
`changes`, and in `called` the functions whose effects have yet to be looked up in the `Catalog`.
The router's methods return None to leave a decision to Django's other routers.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.backends.signals import connection_created

from primacy.integrations.replicas.django_tracking import (
    ConnectionState,
    Tracker,
    is_building_raw_query,
    is_in_transaction,
    is_read_by_queryset,
    text_of,
)
from primacy.integrations.replicas.equivalence import (
    SESSION_QUERIES,
    Catalog,
    Reach,
    custom_settings,
)
from primacy.integrations.replicas.policy import ReadPolicy, unscoped
from primacy.integrations.replicas.positions import SQLITE_POSITION, positions_of
from primacy.integrations.replicas.statements import effects_of


class ReplicaRouter:
    """List this class in DATABASE_ROUTERS, or a subclass that changes its attributes."""

    primary: str = DEFAULT_DB_ALIAS
    replica = "replica"
    """The entry of DATABASES that connects to the routers' read port."""
    max_lag_s = 5.0
    """How many seconds old the data of a read may be."""
    wait_s = 0.05
    """How long to wait for a replica before reading from the primary."""

    def __init__(self) -> None:
        for alias in (self.primary, self.replica):
            if alias not in connections:
                raise ImproperlyConfigured(f"{type(self).__name__} needs DATABASES[{alias!r}].")
        self._policy = ReadPolicy(max_lag_s=self.max_lag_s, wait_s=self.wait_s)
        self._catalog = Catalog()
        self._initial_states: dict[str, ConnectionState] = {}
        """By the primary's settings, the state of a new connection, so that a read opens none."""
        connection_created.connect(self._on_connection)

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        primary = connections[self.primary]
        replica = connections[self.replica]
        if not self._is_ours(hints.get("instance")):
            return None
        if is_in_transaction(primary) or _is_in_event_loop() or is_building_raw_query():
            return self.primary
        primary_tracker, replica_tracker = self._track(primary), self._track(replica)
        try:
            engine = "mariadb" if getattr(replica, "mysql_is_mariadb", False) else replica.vendor
        except Error:
            return self.primary
        queries = partial(_value, primary), partial(_value, replica)
        positions = positions_of(engine)
        if not self._has_same_state(primary_tracker, replica_tracker):
            return self.primary
        is_current = self._policy.allows(positions, primary_tracker.token, *queries)
        return self.replica if is_current else self.primary

    def db_for_write(self, model: Any, **hints: Any) -> str | None:
        self._track(connections[self.primary])
        return self.primary if self._is_ours(hints.get("instance")) else None

    def allow_relation(self, one: Any, other: Any, **_hints: Any) -> bool | None:
        return (self._is_ours(one) and self._is_ours(other)) or None

    def allow_migrate(self, alias: str, _app_label: str, **_hints: Any) -> bool | None:
        return False if alias == self.replica else None

    def _is_ours(self, instance: Any) -> bool:
        return instance is None or instance._state.db in (None, self.primary, self.replica)  # noqa: SLF001  # Documented by Django.

    def _on_connection(self, connection: Any, **_details: Any) -> None:
        if connection.alias in (self.primary, self.replica):
            self._track(connection, is_new=True)

    def _track(self, connection: Any, *, is_new: bool = False) -> Tracker:
        """Return a connection's tracker, after installing it if necessary."""
        for wrapper in connection.execute_wrappers:
            if isinstance(wrapper, Tracker):
                return wrapper
        is_primary = connection.alias == self.primary
        tracker = Tracker(connection, self._catalog, is_primary=is_primary)
        # Django removes its own wrappers from the end.
        connection.execute_wrappers[:0] = [tracker] if is_primary else [self._divert, tracker]
        if not is_new and connection.connection is not None:
            tracker.note_write()  # It was in use before Django loaded its routers.
        return tracker

    def _has_same_state(self, primary_tracker: Tracker, replica_tracker: Tracker) -> bool:
        """Whether the replica's connection has the settings and changes of the primary's."""
        primary = primary_tracker.connection
        if primary.connection is not None:
            state = _state_of(primary_tracker)
        else:
            key = repr(primary.settings_dict)
            state = self._initial_states.get(key)
            if state is None and (state := _state_of(primary_tracker)) is not None:
                self._initial_states = {key: replace(state, called=set(state.called))}
        if state is None or (other := _state_of(replica_tracker)) is None:
            return False
        reach = self._catalog.reach(tuple(state.called), primary.vendor, partial(_value, primary))
        if reach is None:
            return False
        # The primary has called the user's own function, which may have changed any setting.
        if reach is Reach.SESSION:
            state.note_unknown_change()
        state.called.clear()
        # An empty digest means that no statement has changed the primary's connection.
        return state.settings == other.settings and state.changes in (b"", other.changes)

    def _divert(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        """Run a queryset on the primary if it locks or sets something, or reads what only that has.

        This wraps the replica's statements, because Django asks a router before it has the SQL.
        """
        parameters, _, context = arguments
        replica, primary = context["connection"], connections[self.primary]
        text = text_of(sql, replica)
        if not is_read_by_queryset(text, replica.vendor) or self._catalog.suits_replica(
            effects_of(text, replica.vendor), replica.vendor, partial(_value, primary)
        ):
            return execute(sql, *arguments)
        cursor = primary.cursor()
        # The queryset will fetch from Django's wrapper, so put the primary's cursor inside it.
        context["cursor"].cursor.close()
        context["cursor"].cursor = cursor.cursor
        return cursor.execute(sql, parameters)


def _state_of(tracker: Tracker) -> ConnectionState | None:
    """Connects if necessary. Returns None if the server cannot be reached."""
    if tracker.state.settings is None:
        query = SESSION_QUERIES[tracker.connection.vendor].settings
        if (settings := unscoped(partial(_value, tracker.connection), query)) is None:
            return None
        tracker.state.settings = settings + custom_settings(tracker.connection.connection)
    return tracker.state


def _is_in_event_loop() -> bool:
    """Whether this is async code, where Django may ask routers but forbids running queries."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _value(connection: Any, statement: str) -> str | None:
    """Run a query for one value. Returns None, and closes the connection, if it fails."""
    try:
        with connection.cursor() as cursor, connection.wrap_database_errors:
            cursor.cursor.execute(statement)  # The execute wrappers are for the application's SQL.
            ((value,),) = cursor.fetchall()
    except Error:
        connection.close()
        return None
    # On SQLite, the position is the token that the driver has received with the answer.
    return str(connection.connection.token if statement == SQLITE_POSITION else value)
