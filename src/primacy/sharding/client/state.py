"""Keeps the settings, variables and advisory locks of a connection the same on all its shards.

A value is computed once and read back, and the other sessions receive it before their next
statement. Advisory locks are taken on the first shard. Those that last for a transaction are then
also taken on every shard that it uses, so that the next holder waits for its commit there.

`SessionGroup.settings` lists the statements that set up a session. Clearing a session's
`is_configured` makes it run them again. Throughout, `source` is the shard that already has the new
value and can be spared that, or "" if there is none.

On PostgreSQL, a rollback undoes a setting. Inside a transaction, the change is therefore a `Step`
that each shard of the transaction runs, and it becomes the connection's value only at the commit.

`IDENTITY` are the settings for the role and the session's user, and `ALL` is the name in RESET ALL.
A *local* setting lasts only for the transaction. A *custom* setting has a dot in its name.
`Effects` says which settings, variables and locks an ordinary statement changes, as with
set_config(), and `values` are then its parameters.
"""

import re
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from typing import Any, cast

from primacy.driver.exceptions import NotSupportedError, StatementRefused
from primacy.sharding.client import settings
from primacy.sharding.client.interface import Connection
from primacy.sharding.client.settings import ALL, IDENTITY, SettingValues, Value
from primacy.sharding.map.keys import SESSION_IS_IN_UTC
from primacy.sharding.query.key_locks import KEY_LOCK_CLASS
from primacy.sharding.query.sql.lexer import quote
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.query.writes.effects import Effects
from primacy.sharding.sessions import ShardSession
from primacy.sharding.sessions.errors import LocksLost
from primacy.sharding.sessions.qualified import qualified
from primacy.sharding.sessions.results import Parameters, Row
from primacy.sharding.transactions.coordinator import Step
lazy from primacy.sharding.sessions.postgresql import PostgresSession

SETTINGS_MAX = 200

_REFUSED_SETTING = re.compile(
    r"\b(?:AUTOCOMMIT|GLOBAL|PERSIST\w*|SEARCH_PATH|SCHEMA|SQL_LOG_BIN|COMPLETION_TYPE|STATEMENT"
    r"|SELECT|SQL_SELECT_LIMIT|PASSWORD|SNAPSHOT|NO_BACKSLASH_ESCAPES|ANSI(?:_QUOTES)?"
    r"|STANDARD_CONFORMING_STRINGS|SEED|RAND_SEED[12]|(?:LAST_)?INSERT_ID|IDENTITY"
    r"|AUTO_INCREMENT_(?:INCREMENT|OFFSET))\b"
)
_PLANS_DEPEND_ON = re.compile(
    r"\b(?:ROLE|SQL_MODE|NAMES|CHARSET|CHARACTER\w*|COLLATION_CONNECTION|DIV_PRECISION_INCREMENT"
    r"|TIME_ZONE)\b"
)
"""MySQL's settings that decide what a statement may read, or the types of its expressions."""
_HELD_LOCKS = qualified(
    "SELECT classid::int, objid::int, objsubid, mode = 'ShareLock' FROM pg_locks"
    " WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    f" AND (classid::int, objsubid::int) <> ({KEY_LOCK_CLASS}, 2) ORDER BY 1, 2, 3, 4"
)
"""The session's advisory locks, except those that primacy takes on shard keys."""
_MYSQL_LOCKS_MAX = 100
_UTC = ("utc", "etc/utc", "gmt")


class SessionState:
    def __init__(self, executor: Connection) -> None:
        self._executor = executor
        self._sessions = executor.sessions
        self._transaction = executor.transaction
        self._engine = executor.sessions.url.engine
        self._settings: dict[str, tuple[str, Parameters]] = {}
        """The statements of `remember` by setting, oldest first. PostgreSQL's are in `_values`."""
        self._lock_names: set[str | None] = set()
        """On MySQL, the locks that may be held. None stands for one whose name is unknown."""
        self.lock_holder: ShardSession | None = None
        """The session that has advisory locks which outlast transactions."""
        self._values = SettingValues()
        self._has_left_utc = False

    @property
    def is_in_utc(self) -> bool:
        """Whether the time zone has always been UTC. A rollback can bring another one back."""
        defaults = (self._sessions.first_login or {}).get("defaults")
        return not self._has_left_utc and (not defaults or defaults[0]["TimeZone"].lower() in _UTC)

    # Settings. Their names are in upper case.

    def check_setting(self, name: str, text: str) -> None:
        """Refuse a setting that would break routing or commits, and drop plans that depend on it.

        `text` is the statement or the name, in upper case.
        """
        # A name such as `app.schema` or `@identity` may contain a refused word.
        user_defined_name = (
            r"\w+ ?\. ?\w+" if self._engine == "postgresql" else r"(?<!@ )(?<!@)@ \w+"
        )
        if refused := _REFUSED_SETTING.search(re.sub(user_defined_name, "", text)):
            raise NotSupportedError(
                f"SET with {refused[0]} cannot be used on a sharded database",
                hint="It would interfere with routing or commits. Remove the statement.",
            )
        if name in ("DATESTYLE", "EXTRA_FLOAT_DIGITS"):  # Plans depend on them.
            self._executor.router.forget()

    def check_room(self, name: str) -> None:
        """Refuse a further setting if the connection already keeps `SETTINGS_MAX`."""
        kept = self._values.values or self._settings
        if len(kept) >= SETTINGS_MAX and not kept.keys() & {name, name.lower()}:
            raise StatementRefused(
                f"a connection keeps at most {SETTINGS_MAX} settings", hint="Open a new connection."
            )

    def remember(self, name: str, sql: str, parameters: Parameters, *, source: str = "") -> None:
        """Have every session run a statement, also after a failover. `source` has run it."""
        if _PLANS_DEPEND_ON.search(name) and not name.startswith("@"):
            self._executor.router.forget()
        self._settings.pop(name, None)
        self._settings[name] = (sql, parameters)
        self._sessions.settings[:] = self._settings.values()
        # primacy's own lock timeout has to be set again after this one, also on `source`.
        self._reconfigure("" if "LOCK_WAIT_TIMEOUT" in name else source)

    def _reconfigure(self, source: str) -> None:
        """Make every session but that of `source` run the settings before its next statement."""
        for shard, session in self._sessions.items():
            session.is_configured &= shard == source

    def any_shard(self) -> str:
        """Choose a shard, preferably one in the transaction or one whose session is set up."""
        ready = [name for name, session in self._sessions.items() if session.is_configured]
        return next(iter(self._transaction.participants or ready), self._sessions.map.first_shard)

    # PostgreSQL's settings. One server runs the statement, and the others get its result.

    def set(self, sql: str, command: settings.Command) -> None:
        """Run SET or RESET. Inside a transaction, a rollback undoes it."""
        transaction = self._transaction
        transaction.check_not_aborted()
        names = command.names
        for name in names:
            self.check_setting(name.upper(), name.upper())
            if not (command.is_reset or command.is_local or name in IDENTITY):
                self.check_room(name)
        transaction.is_open |= transaction.is_explicit
        # These resets cannot fail, and have to work even if the present values no longer do.
        is_safe = command.is_reset and names[0] in (ALL, *IDENTITY, *self._values.values)
        source, rows = ("", []) if is_safe else self._run_once(sql, names)
        if not command.is_reset:
            self._take(rows, source, is_local=command.is_local)
            return
        for name in names:
            self._change(name, None, settings.reset(name), "", is_local=False)

    def _run_once(self, sql: str, names: tuple[str, ...]) -> tuple[str, list[Row]]:
        """Run SET or RESET on one shard, and read the values of `names` there.

        Returns that shard, or "" if the statement was undone there, and the rows of `read_query`.
        """
        transaction = self._transaction
        statements = [sql, settings.read_query(names)]
        shard = self.any_shard()
        if transaction.participants:
            return shard, self._executor.run(partial(self._executor.last_rows, shard, statements))
        session = cast("PostgresSession", self._sessions[shard])
        if not transaction.is_open:
            return shard, session.last_rows(statements)
        session.begin()  # Leave it open which shards the transaction will use.
        try:
            earlier = [step.sql for step in transaction.steps if step.is_setting]
            return "", session.last_rows([*earlier, *statements])
        finally:
            session.rollback()

    def _take(self, rows: Sequence[Row], source: str, *, is_local: bool) -> None:
        """Pass on the values that `read_query` has returned, unless `check_value` refuses one.

        Outside a transaction, a refusal makes all sessions return to the previous values.
        """
        try:
            for name, text, *_ in rows:
                self.check_value(name, (text or "").lower())
        except NotSupportedError:
            if not self._transaction.is_open:
                self._publish("")
            raise
        for name, text, role, schemas, is_privileged in rows:
            if text is not None:
                value = Value(text, role if is_privileged and name not in IDENTITY else "")
                sql = settings.assignment(name, text, is_local=True)
                self._change(name, value, sql, source, is_local=is_local)
                self._note_schemas(schemas)

    def _change(
        self, name: str, value: Value | None, sql: str, source: str, *, is_local: bool
    ) -> None:
        """Record a new value at once, or as the step `sql` of the open transaction.

        A `value` of None resets the setting.
        """
        if "." in name:
            self._define({name})
        if not self._transaction.is_open:
            self.assign(name, value, source=source)
            return
        if not (is_local or self._sessions.settings):  # A rollback may have to restore the values.
            self._sessions.settings.append((self._values.statements(), None))
        keep = None if is_local else partial(self.assign, name, value)
        self._transaction.add_step(Step(sql, on_commit=keep, is_setting=True), source=source)
        if value is None and name in (ALL, "search_path", *IDENTITY):
            self._note_schemas("")

    def assign(self, name: str, value: Value | None, *, source: str = "") -> None:
        """Give every session a value, also after a failover. `source` has it already."""
        if name in IDENTITY:
            self._executor.router.forget()
        self._values.assign(name, value)
        self._publish(source)

    def inherit_custom_names(self, earlier: SessionState) -> None:
        self._define(earlier._values.custom_names)

    def _define(self, names: AbstractSet[str]) -> None:
        """Make custom settings known to the sessions that will not receive their values."""
        known = self._values.custom_names
        if names <= known or len(known) >= SETTINGS_MAX:
            return
        known |= names
        self._sessions.settings[:] = [(self._values.statements(), None)]
        for shard, session in self._sessions.items():
            session.is_configured &= shard in self._transaction.participants

    def _publish(self, source: str) -> None:
        self._sessions.settings[:] = [(self._values.statements(), None)]
        self._reconfigure(source)

    def check_value(self, name: str, value: str) -> None:
        """Note a value that the server has accepted. A subclass can refuse it.

        The name and the value are in lower case.
        """
        if name == "timezone" and value not in (*_UTC, "default", "local"):
            self._has_left_utc = True
            SESSION_IS_IN_UTC.set(False)

    def _note_schemas(self, schemas: str) -> None:
        """Called with the schemas in which names are now looked up, or "" if they are unknown."""

    # MySQL's variables.

    def copy_variables(self, shard: str, names: list[str]) -> None:
        """Give all sessions the values that MySQL's `@name` and `@@name` have on one shard."""
        variables = [n if n.startswith("@@") else f"@{quote(n[1:], self._engine)}" for n in names]
        items = (f"{each}, CHARSET({each}), COLLATION({each})" for each in variables)
        [row] = self._ask(shard, f"SELECT {', '.join(items)}")
        for index, variable in enumerate(variables):
            value, charset, collation = row[3 * index : 3 * index + 3]
            is_text = isinstance(value, str) and not variable.startswith("@@")
            expression = f"CONVERT(%s USING {charset}) COLLATE {collation}" if is_text else "%s"
            if isinstance(value, bytes):
                expression, value = "UNHEX(%s)", value.hex()
            sql = f"SET {variable.replace('%', '%%')} = {expression}"
            self.remember(names[index].removeprefix("@@").upper(), sql, (value,), source=shard)

    # The effects of statements.

    def check(self, effects: Effects, values: Values) -> None:
        """Refuse the settings that SET would refuse."""
        scopes = self._scopes(effects, values)
        for name in (*scopes, *effects.variables):
            if not name.startswith("@") or name.startswith("@@"):
                self.check_setting(name.upper(), name.upper())
            if not scopes.get(name):
                self.check_room(name.removeprefix("@@").upper())

    def _scopes(self, effects: Effects, values: Values) -> dict[str, bool]:
        """For each PostgreSQL setting, whether it lasts only for the transaction."""
        scopes: dict[str, bool] = {}
        for constant, scope in effects.settings:
            name = str(constant.value(values)).lower()
            is_local = str(scope.value(values)).strip().lower().startswith(("t", "y", "on", "1"))
            if scopes.setdefault(name, is_local) != is_local:
                raise NotSupportedError(
                    f"the statement may set {name} for both the transaction and the session",
                    hint="Use a separate statement for each.",
                )
        return scopes

    def spread(self, effects: Effects, values: Values, shard: str) -> None:
        """Pass on what a statement has just done on `shard`. Its transaction is still open."""
        if effects.variables:
            self.copy_variables(shard, sorted(effects.variables))
        if scopes := self._scopes(effects, values):
            for row in self._ask(shard, settings.read_query(tuple(scopes))):
                self._take([row], shard, is_local=scopes[row[0]])
        if effects.has_transaction_lock and (held := self._ask(shard, _HELD_LOCKS)):
            calls = " UNION ALL ".join(f"SELECT {_lock_call(*each)}" for each in held)
            self._transaction.add_step(Step(calls), source=shard)
        if effects.session_locks:
            self._note_locks(shard, [each and each.value(values) for each in effects.session_locks])

    def _note_locks(self, shard: str, names: list[Any]) -> None:
        """Record whether the shard's session still holds locks that outlast transactions.

        A name is None if it is not known. On MySQL, such a lock is assumed to be still held.
        """
        if self._engine == "postgresql":
            is_holding = bool(self._ask(shard, _HELD_LOCKS))
        else:  # MySQL does not list them.
            self._lock_names.update(None if each is None else str(each) for each in names)
            known = sorted(filter(None, self._lock_names))
            if len(known) > _MYSQL_LOCKS_MAX:
                self._lock_names = {None}
            elif known:
                items = ", ".join(["IS_USED_LOCK(%s) = CONNECTION_ID()"] * len(known))
                [row] = self._ask(shard, f"SELECT {items}", known)
                self._lock_names -= {
                    name for name, held in zip(known, row, strict=True) if not held
                }
            is_holding = bool(self._lock_names)
        session = self._sessions[shard]
        session.holds_locks = is_holding
        self.lock_holder = session if is_holding else None

    def check_locks(self) -> None:
        """A session reconnects by itself, so tell the application once that its locks are gone."""
        if self.lock_holder is not None and not self.lock_holder.has_kept_locks():
            raise LocksLost

    def note_error(self, error: BaseException) -> None:
        if isinstance(error, LocksLost):
            self.lock_holder = None
            self._lock_names.clear()

    def _ask(self, shard: str, sql: str, parameters: Parameters = None) -> list[Row]:
        return self._sessions[shard].query(sql, parameters)


def _lock_call(high: int, low: int, keys: int, is_shared: bool) -> str:  # noqa: FBT001 - a row.
    """Return the call that takes the lock which a row of `_HELD_LOCKS` describes."""
    # A lock has either two 32-bit keys, or one 64-bit key that pg_locks shows in halves.
    arguments = f"{high}, {low}" if keys == 2 else f"'{high << 32 | low & 0xFFFFFFFF}'::bigint"
    return f"pg_catalog.pg_advisory_xact_lock{'_shared' if is_shared else ''}({arguments})"
