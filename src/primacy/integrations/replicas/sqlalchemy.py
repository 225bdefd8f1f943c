"""A SQLAlchemy session that reads from replicas and still sees its own writes.

`ReplicaSession.get_bind` chooses the connection for each statement:

1. Once a transaction has run a statement that needs the primary, it stays there.
2. `Replicas.can_answer` requires a SELECT that only reads. No connection in the primary's pool may
   have state of its own, such as a setting or a temporary table, since the read could depend on it.
3. `Replicas.connect` requires a replica with the same settings that is recent enough and has the
   session's own writes (`policy.py`). The transaction keeps that choice.

A *token* stands for the writes that a session's reads must see. A function's `Reach` is what a call
can affect: only its `RESULT`, the `PRIMARY` by locking or writing, or also the `SESSION`.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import CompoundSelect, Connection, Dialect, Engine, Pool, Select, event
from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from primacy.integrations.replicas.equivalence import (
    NAMES_MAX,
    SESSION_QUERIES,
    Catalog,
    Reach,
    custom_settings,
)
from primacy.integrations.replicas.policy import ReadPolicy, TokenSlot, unscoped
from primacy.integrations.replicas.positions import SQLITE_POSITION, positions_of
from primacy.integrations.replicas.statements import Effects, effects_of

STATEMENTS_MAX = 1000
"""How many statements are remembered, so that they need not be compiled twice."""

_PRIMARY_OPTIONS = ("primary", "schema_translate_map", "isolation_level")
"""The execution options with which a statement always goes to the primary."""
# Keys in the `info` of a pooled connection.
_SETTINGS, _MARK = "primacy_settings", "primacy_mark"
_ANY_CODE = "*"
"""Stands for a statement that may change its connection's state. Its reach is `SESSION`."""


class _Mark:
    """Lives in the `info` of a pooled connection, and so for as long as that connection's state."""


_callers: WeakKeyDictionary[Pool, dict[str, WeakSet[_Mark]]] = WeakKeyDictionary()
"""The connections that have called each function, until it is known to leave their state alone."""


@event.listens_for(Engine, "before_cursor_execute")
def _note_calls(connection: Connection, _cursor: Any, sql: str, *_: Any) -> None:
    """Watches all engines, because a pool may be used before its first `ReplicaSession`.

    For each function that a statement calls, this adds its connection to `_callers`.
    """
    if (engine := _engine_of(connection.dialect)) not in SESSION_QUERIES:
        return
    effects = effects_of(sql, engine)
    callers = _callers.setdefault(connection.engine.pool, {})
    names = effects.functions
    if effects.sets_state or effects.runs_code or len(callers) >= NAMES_MAX:
        names = frozenset([_ANY_CODE])
        connection.info.pop(_SETTINGS, None)
    for name in names:
        callers.setdefault(name, WeakSet()).add(connection.info.setdefault(_MARK, _Mark()))


class Replicas:
    """The replicas of one cluster. Create it once and pass it to every session.

    Args:
        engine: Connects to the routers' read port.
        max_lag_s: How many seconds old the data of a read may be.
        wait_s: How long to wait for a replica before reading from the primary.
        name: Keeps the tokens apart if an application uses several clusters.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine,
        *,
        max_lag_s: float = 5.0,
        wait_s: float = 0.05,
        name: str = "default",
    ) -> None:
        self.engine = engine if isinstance(engine, Engine) else engine.sync_engine
        self.name = name
        self._policy = ReadPolicy(max_lag_s=max_lag_s, wait_s=wait_s)
        self._catalog = Catalog()
        self._effects: dict[object, Effects] = {}
        self._settings: WeakKeyDictionary[Pool, dict[str | None, str]] = WeakKeyDictionary()

    def can_answer(self, primary: Engine, statement: Any) -> bool:
        """Whether a statement only reads, and does not depend on which connection runs it."""
        if not isinstance(statement, Select | CompoundSelect):
            return False
        if statement._for_update_arg is not None:  # noqa: SLF001  # SQLite's text would omit it.
            return False
        options = primary.get_execution_options()
        own_map = self.engine.get_execution_options().get("schema_translate_map")
        if options.get("primary") or options.get("schema_translate_map") != own_map:
            return False
        # A `begin` hook that only the primary has may set something on which the read depends.
        if any(hook not in list(self.engine.dispatch.begin) for hook in primary.dispatch.begin):
            return False
        if _wants_primary(statement.get_execution_options()) or not self._settings_of(primary):
            return False
        effects = self._effects_of(statement, primary.dialect)
        engine, ask_primary = _engine_of(primary.dialect), partial(_ask, primary)
        return not self._may_have_state(primary) and self._catalog.suits_replica(
            effects, engine, ask_primary
        )

    def _may_have_state(self, primary: Engine) -> bool:
        """Whether any connection of the pool has run something that can change its state."""
        callers = _callers.get(primary.pool, {})
        for name, marks in callers.copy().items():
            reach = self._catalog.reach([name], _engine_of(primary.dialect), partial(_ask, primary))
            if reach in (Reach.RESULT, Reach.PRIMARY):
                callers.pop(name, None)
            elif marks:
                return True
        return False

    def connect(self, primary: Engine, token: TokenSlot) -> Connection | None:
        """Return a connection to a replica that is current enough, if there is one."""
        try:
            replica = self.engine.connect()
            is_usable = False
        except DBAPIError:
            return None
        try:
            engine = _engine_of(replica.dialect)
            positions, ask_replica = positions_of(engine), partial(_value, replica)
            if self._policy.allows(positions, token, partial(_ask, primary), ask_replica):
                info = replica.info
                if not info.get(_SETTINGS):
                    info[_SETTINGS] = unscoped(ask_replica, SESSION_QUERIES[engine].settings)
                is_usable = info[_SETTINGS] == self._settings_of(primary)
        finally:
            if not is_usable:
                replica.close()
        return replica if is_usable else None

    def _settings_of(self, primary: Engine) -> str:
        """The primary's settings, which a replica must match, or "" if no replica may be used.

        That is so if the primary cannot be asked, or if its isolation level protects what a
        transaction has read, which it cannot do for a read elsewhere.
        """
        by_level = self._settings.setdefault(primary.pool, {})
        level = primary.get_execution_options().get("isolation_level")
        if level not in by_level:
            positions_of(primary.dialect.name)  # Refuses other databases.
            ask = partial(unscoped, partial(_ask, primary))
            settings = ask(SESSION_QUERIES[primary.dialect.name].settings)
            if settings is None:
                return ""
            is_protected = ask(SESSION_QUERIES[_engine_of(primary.dialect)].protects_reads)
            if is_protected is None:
                return ""
            # MariaDB and MySQL have this level by default, so only a request for it counts.
            asked = level or getattr(primary.dialect, "_on_connect_isolation_level", None) or ""
            wants_snapshot = asked.upper().startswith("REPEATABLE")
            by_level[level] = "" if int(is_protected) or wants_snapshot else settings
        return by_level[level]

    def _effects_of(self, statement: Any, dialect: Dialect) -> Effects:
        """Return a statement's effects, from its compiled text, which has all that mappings add."""
        key = statement._generate_cache_key()  # noqa: SLF001  # SQLAlchemy has no public accessor.
        if key is not None and (cached := self._effects.get(key.key)) is not None:
            return cached
        try:
            effects = effects_of(str(statement.compile(dialect=dialect)), _engine_of(dialect))
        except SQLAlchemyError:
            return Effects()  # Running it reports the error.
        if len(self._effects) >= STATEMENTS_MAX:
            self._effects = {}
        if key is not None:
            self._effects[key.key] = effects
        return effects


class ReplicaSession(Session):
    """Sends plain SELECTs to a replica until the transaction first uses the primary.

    `token` is the `token` of an earlier session whose writes this one must see. Under the
    read-your-writes middleware it is passed on automatically.
    """

    def __init__(self, *args: Any, replicas: Replicas, token: str = "", **options: Any) -> None:
        super().__init__(*args, **options)
        self._replicas = replicas
        self._token = TokenSlot(replicas.name, token)
        self._replica: Connection | None = None
        self._has_chosen = self._has_written = False
        """Whether this transaction has looked for a replica, and whether it has needed the
        primary, which counts as a write."""
        if self.dispatch.do_orm_execute:  # A needless hook breaks yield_per in SQLAlchemy 2.0.
            event.listen(self, "do_orm_execute", _pass_on_options)

    @property
    def token(self) -> str:
        """An opaque text that covers everything this session has committed."""
        return self._token.value

    def get_bind(self, mapper: Any = None, *, clause: Any = None, **options: Any) -> Any:
        primary = super().get_bind(mapper, clause=clause, **options)
        if primary is not self.bind or not isinstance(primary, Engine):
            return primary  # It is another database, or a transaction that the caller manages.
        is_asked = options.get("primary") or options.get("bind") is not None
        if self._has_written or is_asked or not self._replicas.can_answer(primary, clause):
            self._has_written = True
            return primary
        if not self._has_chosen:
            self._replica = self._replicas.connect(primary, self._token)
            self._has_chosen = True
        return self._replica or primary

    def _execute_internal(self, *args: Any, **options: Any) -> Any:
        """Pass the call's and the session's execution options on, which `get_bind` is not told."""
        sources = options.get("execution_options"), getattr(self, "execution_options", None)
        if any(_wants_primary(each or {}) for each in sources):
            options["bind_arguments"] = {**(options.get("bind_arguments") or {}), "primary": True}
        return super()._execute_internal(*args, **options)

    def _end_transaction(self, transaction: SessionTransaction) -> None:
        """After an outermost transaction, note any write in the token and release the replica."""
        if transaction.parent is not None:
            return
        if self._has_written:
            self._token.mark_written()
        replica, self._replica = self._replica, None
        self._has_chosen = self._has_written = False
        if replica is not None:
            replica.close()


event.listen(ReplicaSession, "after_transaction_end", ReplicaSession._end_transaction)  # noqa: SLF001  # Its own hook.


def _pass_on_options(state: ORMExecuteState) -> None:
    """Runs after the application's hooks, which may have changed the statement or its options."""
    state.bind_arguments["clause"] = state.statement
    if _wants_primary(state.local_execution_options):
        state.bind_arguments["primary"] = True


def _wants_primary(options: Mapping[str, Any]) -> bool:
    return any(map(options.get, _PRIMARY_OPTIONS))


def _engine_of(dialect: Dialect) -> str:
    """MariaDB is told from MySQL only after the first connection."""
    return "mariadb" if getattr(dialect, "is_mariadb", False) else dialect.name


def _ask(engine: Engine, statement: str) -> str | None:
    try:
        with engine.connect() as connection:
            return _value(connection, statement)
    except DBAPIError:
        return None


def _value(connection: Connection, statement: str) -> str | None:
    """Run a query for one value, or return None if it fails.

    It has a transaction of its own, so that the caller's snapshot is taken afterwards.
    """
    try:
        value = connection.exec_driver_sql(statement).scalar()
        driver: Any = connection.connection.driver_connection
        # For some of these queries, the answer or a part of it is known only to the driver.
        if statement == SESSION_QUERIES["sqlite"].protects_reads:
            value = int(driver.in_transaction)
        elif statement == SESSION_QUERIES["postgresql"].settings:
            value = f"{value}{custom_settings(driver)}"
        connection.rollback()
    except DBAPIError:
        return None
    return str(driver.token if statement == SQLITE_POSITION else value)
