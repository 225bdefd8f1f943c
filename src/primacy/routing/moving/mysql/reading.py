"""Asks a server for the state of a session that is about to leave it.

Any query changes `ROW_COUNT()`, and only `RELEASE_ALL_LOCKS()` counts a session's locks. A reading
therefore cannot be repeated, and is made only when the session leaves. Before that, the router
sends no query to learn its state, except `SHOW CREATE USER` at a user's first login. A session
leaves ahead of a switchover's pause only if the reading cannot find an obstacle.

The server's `Com_` counters say what the session has done. A counter is *unexplained* if it is
higher than what the router has seen in the session's requests. The router then asks further:

- After more `SET` statements, it asks which variables differ from the global ones. If a `SET
  TRANSACTION` is possible, it also asks which mode a new transaction gets.
- After any table was created, it asks whether the server lists a temporary one. MariaDB before 11.2
  cannot, so each name in the session's statements and stored code is tried. A computed name ends
  the session there.
- After more `PREPARE` statements, it looks for a statement under each name in the stored code.
- Without more `CALL` statements, procedures that the session has not named cannot have run.
- After an unseen `FLUSH`, `LOCK TABLES` or `HANDLER`, nothing can be asked, so the session ends.

With MySQL's performance schema off, the names of user variables come from the statements' text, and
computed SQL ends a session.

`Facts` is what the session's requests have shown. `Reach` adds what the stored code that it may
have run can do, and `Trait.DYNAMIC` in it means SQL whose text is computed.

A setting in `catalog.NEUTRAL_VALUES` lets the session move only while it has the value listed
there. If that entry is None, a session that may have set it cannot move.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from primacy.routing.moving.mysql import catalog, packets, questions, state
from primacy.routing.moving.mysql.catalog import Effect
from primacy.routing.moving.mysql.channel import Channel, ServerError
from primacy.routing.moving.mysql.code import folded, quoted
from primacy.routing.moving.mysql.effects import ITEMS_MAX, Name, Trait
from primacy.routing.moving.mysql.facts import Facts
from primacy.routing.moving.mysql.state import ALL_ROWS, State
from primacy.routing.moving.mysql.stored_code import Reach
from primacy.routing.moving.reasons import Ended, Unmovable

LISTS_TEMPORARY_TABLES = 110200
"""From this version on, MariaDB shows a session its temporary tables."""

_ALWAYS = (*catalog.CHARACTER_SETS, b"autocommit")
"""The client has chosen them at its login, or sees them in every answer."""
_NO_LIMIT = b"%d" % (2**64 - 1)
_PLAIN = {
    b"sql_mode": b"''",
    b"max_join_size": _NO_LIMIT,
    b"sql_big_selects": b"1",
    b"sql_select_limit": _NO_LIMIT,
    b"lock_wait_timeout": b"1",
}
"""Values under which the router's own queries are neither misread, cut short nor kept waiting."""
_COUNTERS = b"SHOW SESSION STATUS WHERE LEFT(variable_name, 4) = 'Com_' AND value <> '0'"
_CHANGED_ON_MARIADB = b"""SELECT LOWER(variable_name) FROM information_schema.system_variables
WHERE read_only = 'NO' AND variable_scope <> 'GLOBAL' AND (variable_scope = 'SESSION ONLY'
  OR NOT BINARY session_value <=> BINARY global_value OR LOWER(variable_name) IN ('%b'))"""
_CHANGED_ON_MYSQL = b"""SELECT variable_name FROM performance_schema.session_variables s
LEFT JOIN performance_schema.global_variables g USING (variable_name)
WHERE NOT CAST(s.variable_value AS BINARY) <=> CAST(g.variable_value AS BINARY)
  OR variable_name IN ('%b')"""
_TEMPORARY = b"""SELECT table_name FROM information_schema.tables
WHERE table_type IN ('TEMPORARY', 'TEMPORARY SEQUENCE')"""
_WRONG_SCOPE, _UNKNOWN_STATEMENT = 1238, 1243
_NOT_TEMPORARY = (1044, 1049, 1102, 1103, 1142, 1146, 1205)
"""The errors for a table that is missing, forbidden or locked, which a temporary one never is."""


class Inspection(Protocol):
    """Asks the router beside the server about this connection. None means that it cannot tell.

    `about` builds the question from the connection's ID, and `kind` is the class of the answer.
    """

    async def __call__[A: questions.Answer](
        self, about: Callable[[int], questions.Question], kind: type[A]
    ) -> A | None: ...


def check_reach(reach: Reach) -> None:
    """Raise `Unmovable` for the state that no server can be asked about."""
    if Trait.HAS_PACKAGE_VARIABLES in reach.possible.traits:
        name = reach.blame(Trait.HAS_PACKAGE_VARIABLES)
        raise Unmovable(Ended.OTHER_STATE, f"it may have used the variables of {name}")
    for name in reach.unmovable_functions:
        raise Unmovable(Ended.OTHER_STATE, f"it may have called {name}(), whose state cannot move")
    for setting in sorted(reach.possible.settings):
        if catalog.NEUTRAL_VALUES.get(setting, b"") is None:
            raise Unmovable(
                Ended.OTHER_STATE, f"it may have set {setting.decode(errors='replace')}"
            )


class Reading:
    """One reading, on the session's own server connection."""

    def __init__(self, server: Channel, facts: Facts, reach: Reach, inspect: Inspection) -> None:
        self._server, self._facts, self.reach, self._inspect = server, facts, reach, inspect
        self._engine = facts.origin.engine
        self._counters: Counter[bytes] = Counter()
        self.chosen = set(facts.chosen)
        """The system variables that the session has assigned, and that have to be restored."""
        self.has_unseen_assignments = False

    async def run(self) -> State:
        """Return the session's state. Raises `Unmovable` or `ServerError`."""
        server, read = self._server, State(character_sets=self._facts.character_sets)
        query = state.select([b"ROW_COUNT()", b"FOUND_ROWS()", b"@@timestamp"])
        first = await server.query(state.unlimited(query, self._engine))
        if first.status & packets.IN_TRANSACTION:
            raise Unmovable(Ended.TRANSACTION, "a failed statement left a transaction open")
        read.row_count, read.found_rows = (int(each or 0) for each in first.rows[0][:2])
        overridden = await self._make_plain()
        await self._read_counters()
        read.next_transaction = await self._read_next_transaction()
        read.settings = await self._read_settings(overridden)
        await self._check_temporary_tables()
        await self._check_named_statements()
        read.variables = await self._read_variables()
        await self._read_rest(read, earlier_time=first.rows[0][2])
        return read

    async def unused_sequences(self, sequences: Mapping[bytes, Sequence[bytes]]) -> set[Name]:
        """Return those in the session's databases from which it has not drawn. Call it last."""
        unused: set[Name] = set()
        for database in (each for each in sequences if folded(each) in self._facts.possible.names):
            names = [Name(database, name) for name in sequences[database]]
            with suppress(ServerError):  # It may lack the privilege, or a sequence may be locked.
                row = await state.values(self._server, [b"LASTVAL(%b)" % bytes(n) for n in names])
                unused.update(name for name, last in zip(names, row, strict=True) if last is None)
        return unused

    async def _make_plain(self) -> dict[bytes, bytes]:
        """Override the settings that could disturb the further queries, and return their values."""
        plain = {**_PLAIN, state.time_limit_of(self._engine): b"0"}
        own = await state.read_settings(self._server, [*_ALWAYS, *plain])
        clauses = (b"@@session.%b = %b" % each for each in plain.items())
        # The router's own SET must not look like an unseen one of the session.
        counted = self._server.set_count
        await self._server.query(b"SET NAMES utf8mb4, " + b", ".join(clauses))
        self._facts.explained[b"set_option"] += self._server.set_count - counted
        return own

    async def _read_counters(self) -> None:
        """Read the `Com_` counters, and narrow `reach` by them.

        Raises `Unmovable` after an unknown kind of statement, or an unseen one that holds a lock or
        similar state.
        """
        for name, count in (await self._server.query(_COUNTERS)).rows:
            self._counters[(name or b"").lower().removeprefix(b"com_")] = int(count or 0)
        for counter in self._counters:
            if counter not in catalog.STATEMENTS:
                detail = f"it has run a kind of statement that is not known: {counter.decode()}"
                raise Unmovable(Ended.OTHER_STATE, detail)
        for counter, (reason, statement) in catalog.HOLDING.items():
            if self._is_unexplained(counter):
                raise Unmovable(reason, f"stored code or a failed request has run {statement}")
        self.has_unseen_assignments = self._is_unexplained(b"set_option")
        if not self._is_unexplained(b"call_procedure"):
            self.reach = self.reach.without_indirect_calls()

    def _is_unexplained(self, counter: bytes) -> bool:
        return self._counters[counter] > self._facts.explained[counter]

    async def _read_next_transaction(self) -> bytes:
        """Return the clauses of a SET TRANSACTION that is still pending, if any.

        No variable shows them, so this begins a transaction and looks at its mode.
        """
        traits, server = self.reach.possible.traits, self._server
        is_possible = not traits.isdisjoint((Trait.SETS_TRANSACTION, Trait.DYNAMIC))
        if not (self._facts.has_next_transaction or (is_possible and self.has_unseen_assignments)):
            return b""
        prefix = b"@@session.tx_" if self._engine == "mariadb" else b"@@session.transaction_"
        usual_level, usual_mode = await state.values(
            server, [prefix + b"isolation", prefix + b"read_only + 0"]
        )
        began = await server.query(b"START TRANSACTION WITH CONSISTENT SNAPSHOT")
        answer = await self._inspect(questions.ReadIsolation, questions.Text)
        level = answer.value if answer else b""
        await server.query(b"ROLLBACK AND NO CHAIN NO RELEASE")
        if not level.replace(b" ", b"").isalpha():
            raise Unmovable(Ended.TRANSACTION, "it may have set the mode of its next transaction")
        is_read_only = bool(began.status & packets.READ_ONLY)
        clauses = [] if level.replace(b" ", b"-") == usual_level else [b"ISOLATION LEVEL " + level]
        if is_read_only != (usual_mode == b"1"):
            clauses.append(b"READ ONLY" if is_read_only else b"READ WRITE")
        return b", ".join(clauses)

    async def _read_settings(self, overridden: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the system variables to restore. `overridden` is the result of `_make_plain`."""
        if self.has_unseen_assignments:
            await self._find_unseen_assignments(overridden)
        if b"max_join_size" in self.chosen:  # Assigning it changes the other.
            self.chosen.add(b"sql_big_selects")
        await self._check_neutral(sorted(self.chosen & catalog.NEUTRAL_VALUES.keys()))
        self.chosen = {name for name in self.chosen if catalog.VARIABLES[name] is Effect.MOVES}
        self.chosen -= catalog.READ_APART
        names = sorted(self.chosen | set(_ALWAYS))
        others = await state.read_settings(self._server, [n for n in names if n not in overridden])
        return {name: others.get(name) or overridden[name] for name in names}

    async def _find_unseen_assignments(self, overridden: dict[bytes, bytes]) -> None:
        """Add to `chosen` the variables that differ from the global ones, or that code names.

        `overridden` has the session's own values of the variables that `_make_plain` has read.
        """
        named = self.reach.possible.settings
        changed = _CHANGED_ON_MARIADB if self._engine == "mariadb" else _CHANGED_ON_MYSQL
        query = changed % b"', '".join(named) + ALL_ROWS
        listed = {row[0] or b"" for row in (await self._server.query(query)).rows}
        configured = await state.read_settings(self._server, list(overridden), b"global")
        # The listing shows the router's overrides, so judge those by the session's own values.
        listed -= overridden.keys() - named
        listed |= {name for name, value in overridden.items() if value != configured[name]}
        for name in sorted(listed):
            if name in catalog.VARIABLES:
                self.chosen.update(
                    [name] if catalog.NEUTRAL_VALUES.get(name, b"") is not None else []
                )
            elif await self._is_session_variable(name):
                raise Unmovable(
                    Ended.SETTING,
                    f"it may have set {name.decode(errors='replace')}, which is not known",
                )

    async def _is_session_variable(self, name: bytes) -> bool:
        """Whether the variable has a session scope.

        MySQL also lists a global variable that changes during the listing.
        """
        try:
            await state.read_settings(self._server, [name])
        except ServerError as error:
            if error.code != _WRONG_SCOPE:
                raise
            return False
        return True

    async def _check_neutral(self, names: list[bytes]) -> None:
        """Raise `Unmovable` unless these variables have the only value with which they can move."""
        tests = [
            b"@@session.%b <=> %b" % (name, catalog.NEUTRAL_VALUES[name] or b"") for name in names
        ]
        for name, is_neutral in zip(names, await state.values(self._server, tests), strict=True):
            if is_neutral != b"1":
                raise Unmovable(Ended.OTHER_STATE, f"it has set {name.decode(errors='replace')}")

    async def _check_temporary_tables(self) -> None:
        """Raise `Unmovable` if the session has a temporary table, or may have one."""
        counters, origin, possible = self._counters, self._facts.origin, self.reach.possible
        if self._engine == "mysql":
            may_have = counters[b"create_table"]
        else:
            may_have = counters[b"create_temporary_table"] + counters[b"create_sequence"]
        if not may_have:
            return
        for table in sorted(possible.tables):
            if await self._is_temporary(table):
                raise Unmovable(Ended.TEMPORARY, f"it has the temporary table {table}")
        if (listed := await self._list_temporary_tables()) is not None:
            if listed:
                raise Unmovable(Ended.TEMPORARY, "it has a temporary table")
            return
        # MySQL has no counter for temporary tables alone, so there only computed SQL is an
        # obstacle.
        is_unseen = origin.engine == "mysql" or self._is_unexplained(b"create_temporary_table")
        is_named = origin.engine == "mysql" or Trait.CREATES_TEMPORARY in possible.traits
        if is_unseen and (Trait.DYNAMIC in possible.traits or not is_named):
            detail = "may have created a temporary table whose name is not known"
            raise Unmovable(Ended.TEMPORARY, f"{self.reach.blame(Trait.DYNAMIC)} {detail}")

    async def _list_temporary_tables(self) -> int | None:
        """Return the number of temporary tables, or None if the server cannot list them."""
        if self._engine == "mysql":
            count = await self._inspect(questions.CountTemporaryTables, questions.Count)
            return count.at_least if count is not None and count.is_exact else None
        if (self._facts.origin.version or 0) < LISTS_TEMPORARY_TABLES:
            return None
        return len((await self._server.query(_TEMPORARY + ALL_ROWS)).rows)

    async def _is_temporary(self, table: Name) -> bool:
        try:
            shown = await self._server.query(b"SHOW CREATE TABLE " + bytes(table))
        except ServerError as error:
            if error.code in _NOT_TEMPORARY or not table.database:
                return False
            raise
        return (shown.rows[0][1] or b"").startswith(b"CREATE TEMPORARY")

    async def _check_named_statements(self) -> None:
        """Raise `Unmovable` if stored code has left a statement prepared.

        A statement's name cannot be computed, so trying to deallocate each name in the code finds
        all.
        """
        names, known = self.reach.possible.prepared, self._facts.statements.by_name
        is_unseen = self._is_unexplained(b"prepare_sql")
        if is_unseen and not names:
            raise Unmovable(Ended.STATEMENT, "stored code that is gone may have run PREPARE")
        for name in sorted(names if is_unseen else names & known.keys()):
            try:
                await self._server.query(b"DEALLOCATE PREPARE " + quoted(name))
            except ServerError as error:
                if error.code != _UNKNOWN_STATEMENT:
                    raise
                self._facts.statements.forget(known.pop(name, None))
            else:
                if is_unseen:
                    shown = name.decode(errors="replace")
                    raise Unmovable(Ended.STATEMENT, f"stored code has run PREPARE {shown}")

    async def _read_variables(self) -> dict[bytes, bytes]:
        """Return the session's user variables by name."""
        if self._engine == "mariadb":
            query = b"SELECT variable_name FROM information_schema.user_variables" + ALL_ROWS
            names = [row[0] or b"" for row in (await self._server.query(query)).rows]
        elif (listed := await self._listed_variables()) is not None:
            names = list(listed)
        elif Trait.DYNAMIC in self.reach.possible.traits:
            detail = "may have set any user variable, and the performance schema is off"
            raise Unmovable(Ended.SETTING, f"{self.reach.blame(Trait.DYNAMIC)} {detail}")
        else:
            names = sorted(self.reach.possible.variables)
        if len(names) > ITEMS_MAX:
            raise Unmovable(Ended.SETTING, f"it has more than {ITEMS_MAX} user variables")
        if not names:
            return {}
        return state.decode_variables(
            names, await self._server.query(state.select_variables(names))
        )

    async def _listed_variables(self) -> tuple[bytes, ...] | None:
        """MySQL lists user variables only in the performance schema, and not for every user."""
        answer = await self._inspect(questions.ListVariables, questions.Variables)
        return answer.names if answer else None

    async def _read_rest(self, read: State, earlier_time: bytes | None) -> None:
        """Read the remaining values into `read`, and release the session's locks to count them.

        If `@@timestamp` has not advanced since `earlier_time`, the session has fixed it with SET.
        """
        expressions = (
            b"RELEASE_ALL_LOCKS()",
            b"@@timestamp",
            b"@@insert_id",
            b"@@sql_auto_is_null + 0",
            b"@@max_allowed_packet",
        )
        row = await state.values(
            self._server, [*expressions, state.position_of(self._engine), *state.IDENTITY]
        )
        lock_count, time, insert_id, finds_inserted, packet_bytes_max, position = row[:6]
        read.position, read.identity = position or b"", tuple(row[6:])
        request_bytes = 1 + len(state.set_variables(read.variables))  # With the command's code.
        if request_bytes >= int(packet_bytes_max or 0):
            raise Unmovable(Ended.OTHER_STATE, "its variables are too large")
        if lock_count != b"0":
            raise Unmovable(Ended.LOCK, "it holds a lock of GET_LOCK")
        # The third value of the identity is LAST_INSERT_ID().
        if finds_inserted == b"1" and read.identity[2] != b"0":
            raise Unmovable(Ended.OTHER_STATE, "it has inserted a row under sql_auto_is_null")
        if time == earlier_time:
            read.settings |= state.decode_settings([b"timestamp"], [time])
        if insert_id != b"0":
            read.settings |= state.decode_settings([b"insert_id"], [insert_id])
