"""Runs one client's statements with the driver's executor, on plans that sessions share."""

import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from primacy.gateway.postgresql import oids
from primacy.gateway.postgresql.errors import SqlError, cancelled
from primacy.gateway.postgresql.oids import Types, UnknownType
from primacy.gateway.postgresql.settings import Settings
from primacy.gateway.postgresql.shard import WireSession
from primacy.gateway.postgresql.shared import Schema, Scope, Scopes, SharedRouter
from primacy.gateway.postgresql.values import Parameter
from primacy.routing.pgwire import messages
from primacy.sharding.client.consistent import ConsistentExecutor
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options
from primacy.sharding.map.model import ShardMap
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.router import Statement
from primacy.sharding.sessions import Result, ShardSession
from primacy.sharding.sessions.results import Parameters

NOTICES_MAX = 1000
"""So many notices of a statement are remembered, to leave out the other shards' repetitions."""

_SCOPE = (
    "SELECT current_user::text, pg_catalog.current_setting('search_path'),"
    " pg_catalog.upper(pg_catalog.current_setting('default_transaction_isolation'))"
)
_REPEATABLE = ("REPEATABLE READ", "SERIALIZABLE")


class GatewayExecutor(ConsistentExecutor):
    """Use it from the session's thread, except for `cancel`."""

    state: Settings

    def __init__(
        self,
        options: Options,
        maps: MapWatcher,
        scopes: Scopes,
        startup: Mapping[bytes, bytes],
        send_notice: Callable[[bytes], None],
    ) -> None:
        super().__init__(options, maps)
        self.begins_at_write = False
        self.is_cancelled = False
        self.is_in_transaction_block = False
        self.is_scope_known = self.is_reconfigured = False
        self.state = Settings(self)
        self.reporter: WireSession | None = None
        """The session that has last reported a changed parameter."""
        self.tags: dict[bytes, bytes] = {}
        """The command tags that the shards have sent for the planner, by their first words."""
        self._send_notice = send_notice
        self._notices: dict[bytes, str] = {}
        self._notice_lock = threading.Lock()
        self._scopes = scopes
        self._scope = Scope(options.query_memory_bytes)
        self._default_level = ""
        self._schema: tuple[ShardMap | None, Schema] = None, Schema(None)
        self._types: dict[str, Types] = {}
        """Those that the current statement has read."""
        self._no_router = self.router
        self._borrowed: SharedRouter | None = None
        self._keeps_router = self._has_own_search_path = False
        self._startup = self.state.startup(startup)
        self.sessions.opener = lambda name, url: WireSession(
            name, url, options.timeout_s, self._startup, self._on_message
        )

    def adopt_login(self, session: WireSession) -> None:
        """Later connections get the time zone of the first, even if their defaults differ."""
        self.reporter = session
        self._startup[b"timezone"] = zone = session.parameters[b"TimeZone"]
        self.state.check_value("timezone", zone.decode().lower())

    def _on_message(self, session: WireSession, kind: int, body: bytes) -> None:
        if kind == ord("C"):
            self.tags[body[:-1].partition(b" ")[0]] = body[:-1]
        elif kind == ord("S"):
            self.reporter = session
        else:
            with self._notice_lock:
                if len(self._notices) < NOTICES_MAX:
                    self._notices.setdefault(body, session.name)
                if self._notices.get(body, session.name) == session.name:
                    self._send_notice(messages.message(b"N", body))

    def cancel(self) -> None:
        self.is_cancelled = True
        self.snapshots.interrupted.set()
        self.sessions.interrupt()

    def close(self) -> None:
        self.open_query = None
        self.sessions.close()
        self.snapshots.pool = None
        self.transaction.rollback()

    # What is shared.

    def read_scope(self, shard: str = "") -> None:
        """Call it outside transactions, after a change of the settings."""
        [(role, path, self._default_level)] = self.ask(shard or self.anchor(), _SCOPE).rows
        self.release(is_final=True)
        self._scope = self._scopes.get((self.sessions.url.user, role, path))
        self._schema = None, Schema(None)
        self.is_scope_known = True
        self.is_reconfigured = False

    def note_search_path(self) -> None:
        """Until the transaction ends, names may not mean what they do in the shared catalog."""
        self._has_own_search_path = True
        self.router.forget()

    def note_rollback_to_savepoint(self) -> None:
        if self._has_own_search_path:
            self.router.forget()

    @property
    def is_private(self) -> bool:
        """Whether the transaction sees another schema than other sessions do."""
        return self._has_own_search_path or self.transaction.schema_changes is not None

    def schema(self) -> Schema:
        if self._has_own_search_path or self.transaction.schema_changes is not None:
            return Schema(None)
        if self._schema[0] is not self.sessions.map:
            self._schema = self.sessions.map, self._scope.schema(self.sessions.map)
        return self._schema[1]

    def is_current(self, epoch: object) -> bool:
        """Whether a statement that was described for `epoch` would be described alike now."""
        is_latest = self.is_scope_known and self._maps.current is self.sessions.map
        return is_latest and epoch is self.schema()

    @property
    def is_settled(self) -> bool:
        """Whether nothing has to be read, ended or checked before the next statement."""
        return (
            self.is_scope_known
            and self._maps.current is self.sessions.map
            and not (
                self.is_reconfigured or self.transaction.is_open or self.transaction.is_aborted
            )
            and self.open_query is None
            and self.state.lock_holder is None
        )

    def _writable_schema(self) -> Schema:
        """An old snapshot shows an old catalog, which other sessions must not get."""
        schema = self.schema()
        if self.transaction.is_open and self.level in _REPEATABLE:
            return Schema(None, schema.catalog, dict(schema.types))
        return schema

    def _schema_for_router(self) -> Schema:
        schema = self._writable_schema()
        self._keeps_router |= schema.basis is None and schema.catalog is None
        return schema

    def plan(self, sql: str, parameters: Parameters) -> Statement:
        """Borrows a router, until `release`."""
        if self._borrowed is None:
            self.router = self._borrowed = router = self._scope.borrow()
            router.schema = self._schema_for_router
            self._effects, self._context = router.effects, router.context
            if self._has_own_search_path:
                router.forget()
        self._apply_search_path()
        return super().plan(sql, parameters)

    def _apply_search_path(self) -> None:
        if self._has_own_search_path and self.transaction.is_open:
            self.on_shard(self.sessions.map.first_shard, "SELECT", None, write=False)

    def release(self, *, is_final: bool = False) -> None:
        """Give the router back, unless it has a catalog that only this transaction may use."""
        is_over = is_final or not self.transaction.is_open
        if (router := self._borrowed) is not None:
            self._keeps_router |= self.is_private
            if not self._keeps_router:
                router.schema = lambda: Schema(None)
                self._scope.give_back(router)
            if is_over or not self._keeps_router:
                self.router, self._borrowed = self._no_router, None
        if is_over:
            self._keeps_router = self._has_own_search_path = False

    def end_statement(self) -> None:
        if self._borrowed is not None or self._has_own_search_path:
            self.release()
        if self._notices or self._types:
            self._notices, self._types = {}, {}

    def has_effects(self, plan: Statement) -> bool:
        return self._effects_of(plan) is not None

    # Requests.

    def anchor(self) -> str:
        """The shard to ask when any would do. A wait outside the transaction could deadlock."""
        self._apply_search_path()
        first = self.sessions.map.first_shard
        sessions: Any = self.sessions
        names = self.transaction.participants or [n for n, s in sessions.items() if s.is_connected]
        return first if first in names else next(iter(names), first)

    def ask(self, shard: str, sql: str, parameters: Parameters = None) -> Result:
        """Run a query that uses no table's rows, without making the shard join the transaction."""
        if shard in self.transaction.participants:
            return self.on_shard(shard, sql, parameters, write=False)
        return self.sessions[shard].execute(sql, parameters, write=False)

    @property
    def level(self) -> str:
        _, found, rest = self.transaction.modes.partition("ISOLATION LEVEL ")
        return rest.partition(",")[0] if found else self._default_level

    def _before_first_request(self, shard: str) -> None:
        if self.level == "REPEATABLE READ":
            super()._before_first_request(shard)

    def on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, write: bool, stream: bool = False
    ) -> Result:
        if self.is_cancelled:
            raise cancelled()
        if (transaction := self.transaction).is_open:
            write &= "READ ONLY" not in transaction.modes  # The shard knows what it forbids.
            if self.level == "SERIALIZABLE" and not self._is_planning:
                self._check_one_shard(shard)
        if type(parameters) is dict and shard != self.sessions.map.first_shard:
            parameters = {
                name: self.for_shard(shard, each) if isinstance(each, Parameter) else each
                for name, each in parameters.items()
            }
        return super().on_shard(shard, sql, parameters, write=write, stream=stream)

    def _check_one_shard(self, shard: str) -> None:
        if self.transaction.participants.keys() - {shard}:
            raise refused(
                "a SERIALIZABLE transaction cannot use more than one shard",
                "Use REPEATABLE READ, or keep the transaction to one value of the shard key.",
            )

    def ddl_sessions(self) -> dict[str, ShardSession]:
        if self.is_in_transaction_block:  # The driver would commit it.
            raise SqlError("25001", "this statement cannot run inside a transaction block")
        return super().ddl_sessions()

    def begin_read_only_snapshot(self) -> None:
        """Turn a transaction that has not used a shard into one that holds up no move."""
        transaction = self.transaction
        modes, steps = transaction.modes, transaction.steps
        transaction.rollback()
        try:
            self.begin_snapshot()
        finally:
            transaction.begin()
            transaction.modes = modes
            transaction.steps[:] = steps
        self._checked = None  # TRUNCATE affects older snapshots as it does on one server.

    # Types.

    def types(self, shard: str) -> Types:
        """Call it before a statement whose parameters may be translated in other threads."""
        if (found := self._types.get(shard) or self.schema().types.get(shard)) is None:
            found = Types(self.ask(shard, oids.QUERY).rows)
            self._writable_schema().types[shard] = self._types[shard] = found
        return found

    def translator(self, source: str, target: str, used: Iterable[int]) -> tuple[Types, Types]:
        """The types of two shards, which know the OIDs `used` of `source`."""
        pair = self.types(source), self.types(target)
        try:
            for each in used:
                pair[0].oid_in(pair[1], each)
        except UnknownType:  # It may have been created on the shards directly.
            self._types.clear()
            self.schema().types.clear()
            return self.types(source), self.types(target)
        return pair

    def for_shard(self, shard: str, parameter: Parameter) -> Parameter:
        if not oids.may_differ(parameter.type):
            return parameter
        first, own = self.types(self.sessions.map.first_shard), self.types(shard)
        data = parameter.data
        if data and parameter.format:
            data = first.value_in(own, parameter.type, data)
        return Parameter(first.oid_in(own, parameter.type), data, parameter.format)
