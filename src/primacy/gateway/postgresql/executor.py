"""Runs one client's statements with the driver's executor, on plans that sessions share.

The sharded driver's executor (`sharding/client/executor.py`) has the routing, retries and
transactions. This subclass adapts it to the gateway:

- Its sessions speak PostgreSQL's protocol themselves, so that `relay` can pass rows on undecoded.
- It borrows a router, with its cached plans, from the *scope*: what all sessions with the same
  user, role and search path share (`planning.py`).
- It keeps a SERIALIZABLE transaction on one shard (`serializable.py`).

Here a *router* is the query planner's entry point, not the proxy. A transaction's `participants`
are the shards that it has used, and its `modes` are the options of its BEGIN. A *move* transfers
rows between shards, and the map's `job` names the one in progress.

A router is borrowed for one statement:

1. Between loans, `planner.loan` is `Loan.NONE` and `planner.router` is a blank placeholder.
2. `_plan` calls `planner.borrow()` and copies the result to `self.router`, which is the attribute
   that the inherited code plans with.
3. `release` gives it back, at the latest in `end_statement`. A router whose catalog only this
   transaction may use is instead kept until the transaction ends, and then dropped. One cause is
   `planner.has_own_search_path`, which means that the transaction has changed its search path.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import cast

from primacy.driver.connection import monotonic_s
from primacy.gateway.postgresql.errors import SqlError, cancelled, warning
from primacy.gateway.postgresql.planning import Loan, Planner
from primacy.gateway.postgresql.reports import Reports
from primacy.gateway.postgresql.serializable import OneShardRule
from primacy.gateway.postgresql.settings import Settings
from primacy.gateway.postgresql.shard import Reply, Request, WireSession
from primacy.gateway.postgresql.shared import Scopes
from primacy.gateway.postgresql.translation import Translator
from primacy.gateway.postgresql.values import Parameter
from primacy.sharding.client.consistent import ConsistentExecutor
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options
from primacy.sharding.client.settings import ALL, IDENTITY
from primacy.sharding.query.context import Context
from primacy.sharding.query.router import Statement
from primacy.sharding.sessions import Result, ShardSession
from primacy.sharding.sessions.base import pause
from primacy.sharding.sessions.qualified import qualified
from primacy.sharding.sessions.results import Parameters, Row

DUMP_POLL_S = 0.1

_SCOPE = qualified(
    "SELECT current_user::text, current_setting('search_path'), current_schemas(true)::text,"
    " upper(current_setting('default_transaction_isolation'))"
)
_SCOPE_SETTINGS = (ALL, *IDENTITY, "search_path", "default_transaction_isolation")
_REPEATABLE = ("REPEATABLE READ", "SERIALIZABLE")


class GatewayExecutor(ConsistentExecutor):
    """Use it from the session's thread, except for `cancel`.

    From `Executor` it inherits `sessions`, `transaction`, `begins_at_write`, `_maps`, `_context`,
    `_effects` and `_is_planning`, and it replaces that class's `router` and `state`. From
    `ConsistentExecutor` it inherits `snapshots`, `open_query` and `_checked`.
    """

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
        """As in autocommit mode, a write does not open a transaction that outlasts it."""
        self.is_cancelled = False
        self.is_in_transaction_block = False
        self.is_reconfigured = False
        """Whether a setting has changed, so that a shard has yet to report its new value."""
        self.planner = Planner(scopes, self.sessions, self.transaction, self._has_old_snapshot)
        self.router = self.planner.router
        self.translator = Translator(self.planner, self.sessions, self.ask)
        self.reports = Reports(send_notice)
        self.state = Settings(self, self._note_setting, self.planner.note_search_schemas)
        self.one_shard = OneShardRule(self._query_unchecked)
        self._default_level = ""
        self._is_bookkeeping = False
        self._startup = self.state.startup(startup)
        self.sessions.opener = lambda name, url: WireSession(
            name, url, options.timeout_s, self._startup, self.reports.on_message
        )

    def session(self, shard: str) -> WireSession:
        return cast("WireSession", self.sessions[shard])

    def adopt_login(self, session: WireSession) -> None:
        """Take the parameters of the first connection as those to report to the client."""
        self.reports.reporter = session
        self.state.check_value("timezone", session.parameters[b"TimeZone"].decode().lower())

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
        """Ask a shard for the role, search path and default isolation level, and enter that scope.

        Call it outside transactions, after a change of the settings.
        """
        [row] = self.ask(shard or self.anchor(), _SCOPE).rows
        role, search_path, search_schemas, self._default_level = row
        self.release()
        self.planner.enter_scope(role, search_path, search_schemas)
        self.is_reconfigured = False

    def _note_setting(self, name: str) -> None:
        self.is_reconfigured = True
        self.planner.is_scope_known &= name not in _SCOPE_SETTINGS

    def is_current(self, epoch: object) -> bool:
        """Whether the schema for which a statement was described is still in use.

        `epoch` is an earlier result of `planner.schema()`, and unrelated to a primary's epoch.
        """
        is_latest = self.planner.is_scope_known and self._maps.current is self.sessions.map
        return is_latest and epoch is self.planner.schema()

    @property
    def is_settled(self) -> bool:
        """Whether nothing has to be read, ended or checked before the next statement.

        `state.lock_holder` is the shard session that holds the client's advisory locks, if any. A
        reconnection loses them, so `run` has to check them before each statement.
        """
        return (
            self.planner.is_scope_known
            and self._maps.current is self.sessions.map
            and not (
                self.is_reconfigured or self.transaction.is_open or self.transaction.is_aborted
            )
            and self.open_query is None
            and self.state.lock_holder is None
        )

    def _has_old_snapshot(self) -> bool:
        return self.transaction.is_open and self.level in _REPEATABLE

    def _plan(self, sql: str, parameters: Parameters) -> Statement:
        """Plan with a borrowed router, which stays borrowed until `release`."""
        if (router := self.planner.borrow()) is not self.router:
            self.router = router
            self._effects, self._context = router.effects, router.context
        self._apply_search_path()
        return super()._plan(sql, parameters)

    def _apply_search_path(self) -> None:
        """Send the first shard an empty query, and with it the transaction's pending settings.

        The router reads the catalog from that shard, and must do so with the transaction's search
        path. Its own requests bypass the transaction, so they would not deliver the settings.
        """
        if self.planner.has_own_search_path and self.transaction.is_open:
            self._query_unchecked(self.sessions.map.first_shard, "SELECT")

    def release(self) -> None:
        """Give the router back, unless it has a catalog that only this transaction may use."""
        self.planner.release()
        self.router = self.planner.router
        if not self.transaction.is_open:
            self.one_shard.reset()

    def end_statement(self) -> None:
        """Give back any borrowed router, and clear what was kept for the statement."""
        # Even without a loan, `release` must clear `has_own_search_path` after the transaction.
        if self.planner.loan is not Loan.NONE or self.planner.has_own_search_path:
            self.release()
        self.reports.end_statement()
        self.translator.end_statement()

    def has_effects(self, plan: Statement) -> bool:
        """Whether the statement does more than read and write rows, such as changing a setting."""
        return self._effects_of(plan) is not None

    # Requests.

    def anchor(self) -> str:
        """Return the shard to ask when any would do.

        It is one of the transaction's shards if there are any, since a wait elsewhere could
        deadlock. If the transaction has its own search path, the first shard is given that path.
        This makes it a participant, so it is chosen, and resolves names as the client expects.
        """
        self._apply_search_path()
        first = self.sessions.map.first_shard
        connected = (name for name in self.sessions if self.session(name).is_connected)
        names = self.transaction.participants or list(connected)
        return first if first in names else next(iter(names), first)

    def ask(self, shard: str, sql: str, parameters: Parameters = None) -> Result:
        """Run a query that uses no table's rows, without making the shard join the transaction."""
        if shard in self.transaction.participants:
            return super().on_shard(shard, sql, parameters, write=False)
        return self.sessions[shard].execute(sql, parameters, write=False)

    def relay_aside(self, shard: str, request: Request) -> Reply:
        """As `ask`, for a request whose answer stays undecoded."""
        if shard in self.transaction.participants:
            return self._relay(shard, request, write=False)
        return self.session(shard).relay(request)

    def relay(self, shard: str, request: Request, *, write: bool) -> Reply:
        """As `on_shard`, for a client's statement whose answer stays undecoded."""
        return self._relay(shard, request, write=self._admit(shard, request.sql, write=write))

    def _relay(self, shard: str, request: Request, *, write: bool) -> Reply:
        if self.transaction.is_open and not self.transaction.participants:
            self._before_first_request(shard)
        session, version = self.session(shard), self.sessions.map.version
        return self._call(
            shard, lambda _: session.relay(request, version=version, write=write), write=write
        )

    @contextmanager
    def bookkeeping(self) -> Iterator[None]:
        """Enclose primacy's own requests, which the rule of one shard does not count."""
        was_bookkeeping, self._is_bookkeeping = self._is_bookkeeping, True
        try:
            yield
        finally:
            self._is_bookkeeping = was_bookkeeping

    def _query_unchecked(self, shard: str, sql: str) -> list[Row]:
        """Run a query in the transaction, without the check of `_admit`."""
        return list(super().on_shard(shard, sql, None, write=False).rows)

    @property
    def is_serializable(self) -> bool:
        return self.transaction.is_open and self.level == "SERIALIZABLE"

    def _sees_latest_rows(self) -> bool:
        """Whether the next statement gets a new snapshot."""
        return self.level not in _REPEATABLE

    @property
    def level(self) -> str:
        """The isolation level of the transaction, or else the session's default."""
        _, keyword, rest = self.transaction.modes.partition("ISOLATION LEVEL ")
        return rest.partition(",")[0] if keyword else self._default_level

    def _note_level(self, shard: str) -> None:
        """Do nothing. The driver's tickets are not needed, as SERIALIZABLE stays on one shard.

        A *ticket* is a row that a transaction updates on each of its shards, so that they all put
        transactions in the same order (`sharding/transactions/tickets.py`).
        """

    def _before_first_request(self, shard: str) -> None:
        """At REPEATABLE READ, take snapshots on all shards. SERIALIZABLE uses only one shard."""
        if self.level == "REPEATABLE READ":
            super()._before_first_request(shard)

    def on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, write: bool, stream: bool = False
    ) -> Result:
        """Run SQL on a shard, after `_admit` and with the client's parameters adapted to it."""
        write = self._admit(shard, sql, write=write)
        if type(parameters) is dict and shard != self.sessions.map.first_shard:
            parameters = {
                name: self.translator.for_shard(shard, each)
                if isinstance(each, Parameter)
                else each
                for name, each in parameters.items()
            }
        return super().on_shard(shard, sql, parameters, write=write, stream=stream)

    def _admit(self, shard: str, sql: str, *, write: bool) -> bool:
        """Check a request that may use rows, and return whether it counts as a write.

        It raises an error after a cancellation, or if a SERIALIZABLE transaction would use a second
        shard.
        """
        if self.is_cancelled:
            raise cancelled()
        if not (transaction := self.transaction).is_open:
            return write
        if self.level == "SERIALIZABLE" and not (self._is_planning or self._is_bookkeeping):
            if not transaction.participants:  # Its first statement may be run again.
                self.one_shard.reset()
            context = cast("Context | None", self._context)
            self.one_shard.check(context, self.sessions.map.first_shard, shard, sql)
        return write and "READ ONLY" not in transaction.modes  # The shard knows what it forbids.

    def ddl_sessions(self) -> dict[str, ShardSession]:
        if self.is_in_transaction_block:  # The driver would commit it.
            raise SqlError("25001", "this statement cannot run inside a transaction block")
        return super().ddl_sessions()

    def begin_read_only_snapshot(self) -> None:
        """Turn a transaction that has not used a shard into a snapshot of all shards.

        An ordinary transaction keeps a move from raising the *fence*, the lowest map version that a
        shard serves. A snapshot's queries skip the fence, so it holds up no move that starts later.
        One that begins during a move can keep that move waiting: it locks the fence if its queries
        need the move's temporary lists of keys (`Snapshots.open`).
        """
        transaction = self.transaction
        if self._startup.get(b"application_name") == b"pg_dump":
            self._wait_for_move()
        # `begin_snapshot` refuses an open transaction. The client's BEGIN options and its `steps`,
        # which are its savepoints and settings, have to survive the rollback.
        modes, steps = transaction.modes, transaction.steps
        transaction.rollback()
        try:
            self.begin_snapshot()
        finally:
            transaction.begin()
            transaction.modes = modes
            transaction.steps[:] = steps
        # `_checked` records the queries known to have read no truncated or rewritten table. None
        # turns that check off, so such a table looks empty to the snapshot, as on one server.
        self._checked = None

    def _wait_for_move(self) -> None:
        """Wait until no move is in progress, so that the snapshot need not lock the fence.

        A move ends a snapshot that keeps it waiting, and pg_dump cannot try again.
        """
        deadline_s = monotonic_s() + self.sessions.timeout_s
        if job := self._maps.current.job:
            self.reports.send_notice(warning("01000", f"waiting for job {job}, which moves rows"))
        while job := self._maps.current.job:
            if self.is_cancelled:
                raise cancelled()
            if monotonic_s() > deadline_s:
                raise SqlError(
                    "55006",
                    f"the database cannot be dumped while job {job} moves rows between shards",
                    "Run pg_dump again when `primacy jobs` shows that it has ended.",
                )
            pause(DUMP_POLL_S)
