"""Runs the statements that concern a whole connection: transaction control and settings.

The application sees one session, but there is one for each shard, and most are idle. These
statements are therefore recorded, and a shard gets them before its next statement:

- BEGIN, savepoints and settings that last for one transaction go to the `Coordinator`.
- A setting of the session is tried on one shard, so that errors appear at once, and is then
  remembered in the session's state.
- MySQL's SET with an expression is evaluated once, and the other shards get its value.

The patterns are matched against `text`, which has the statement's tokens in upper case with one
space between them, so that `@@x` reads `@ @ X`. `sql` is always the original.

The executor's `begins_at_write` is the opposite of autocommit mode. A transaction's `participants`
are the shards that it has used so far, and a `Step` is a statement that each of them receives.
"""

import re
from collections.abc import Iterator

from primacy.driver.exceptions import (
    NotSupportedError,
    ProgrammingError,
    TransactionStateError,
)
from primacy.driver.scripts import numbered_statements
from primacy.engines.sqlite.storage.pragmas import PER_CLIENT
from primacy.sharding.client.executor import Executor
from primacy.sharding.client.settings import command_of
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.analysis.code import reach
from primacy.sharding.query.router import Statement
from primacy.sharding.query.sql.lexer import identifier, split_list, without_comments
from primacy.sharding.query.writes.effects import Effects, assigned_variables, effects_of
from primacy.sharding.sessions import Result
from primacy.sharding.sessions.results import Parameters
from primacy.sharding.transactions.coordinator import Step
from primacy.sqlwire.commands import pragma_of
from primacy.sqlwire.keywords import PRAGMAS_WRITTEN
from primacy.sqlwire.lexer import statements, tokens
from primacy.sqlwire.protocol import DEFER

CONTROL_WORDS = frozenset(
    {"BEGIN", "START", "COMMIT", "END", "ROLLBACK", "ABORT", "SAVEPOINT", "RELEASE"}
    | {"SET", "RESET", "PRAGMA", "XA", "USE", "DISCARD", ""}
)
"""A statement that starts with another word goes straight to the planner.

The empty string is for a text that starts with no word, such as an empty statement.
"""

_PLAIN_FORMS = (
    "Use COMMIT, ROLLBACK, SAVEPOINT, RELEASE, and BEGIN with ISOLATION LEVEL or READ ONLY."
    " For one snapshot, use REPEATABLE READ or db.snapshot()."
)
_INSTEAD = {"DISCARD": "Use RESET ALL.", "USE": "Connect to that database's URL."}
_NOISE = "(?: TRANSACTION| WORK)?"
_MODE = (
    "ISOLATION LEVEL (?:SERIALIZABLE|REPEATABLE READ|READ (?:UN)?COMMITTED)|READ ONLY|READ WRITE"
)
_MODES = f"(?: ,| (?:{_MODE}))*"
_BEGIN = f"(?:BEGIN(?: DEFERRED| IMMEDIATE| EXCLUSIVE)?{_NOISE}|START TRANSACTION){_MODES}"
_ASSIGNMENT = re.compile(r"(?:(?:SESSION|LOCAL) |@ @ (?:(?:SESSION|LOCAL) \. )?)?(\w+) (?:: )?= ")
"""The start of an assignment to a system variable, such as `SESSION X = ` or `@ @ X : = `."""
_TRANSACTION_SETTINGS = ("transaction_isolation", "transaction_read_only", "transaction_deferrable")
_MYSQL_FORMS = re.compile(r"SET (ROLE|NAMES|CHAR(?:ACTER)? ?SET) ")
"""Each of these replaces its own earlier value."""


class Control:
    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._transaction = executor.transaction
        self._sessions = executor.sessions
        self._engine = executor.sessions.url.engine
        self._state = executor.state
        self._is_begun_by_savepoint = False
        """Whether SAVEPOINT opened the transaction, so that releasing the last one commits it."""

    def execute(self, sql: str, parameters: Parameters) -> Result | None:
        """Run a statement of this module's kinds. Returns None if it is one for the planner."""
        parts = list(without_comments(sql, self._engine))
        while parts and parts[-1].text == ";":
            parts.pop()
        if not parts:
            return Result(iter(()))
        word = parts[0].keyword
        if not word or word not in CONTROL_WORDS:
            return None
        if any(each.text == ";" for each in parts):
            raise ProgrammingError("only one statement can run at a time", hint="Split the text.")
        text = " ".join(each.text.upper() for each in parts)
        if word == "PRAGMA":
            return self._pragma(sql)
        if text.startswith("SET PASSWORD ") and DIALECTS[self._engine].is_mysql:
            return None
        if word in ("SET", "RESET"):
            self._set(text, sql, parameters)
        else:
            outline = " ".join(each.keyword or ("," if each.text == "," else "_") for each in parts)
            name = identifier(parts[-1], self._engine)
            is_folded = DIALECTS[self._engine].folds_unquoted_names
            self._transaction_statement(outline, name if is_folded else name.lower())
        return Result(iter(()))

    def begin(self, modes: str = "") -> None:
        if self._transaction.is_open:
            raise TransactionStateError(
                "cannot start a transaction within a transaction", hint="Use SAVEPOINT to nest."
            )
        self._transaction.begin()
        self._add_modes(modes)

    def _add_modes(self, text: str) -> None:
        """Record the modes in `text`. A new isolation level or access mode replaces the old one."""
        modes = re.findall(_MODE, f"{self._transaction.modes} {text}")
        self._transaction.modes = ", ".join({mode.split()[0]: mode for mode in modes}.values())

    def _transaction_statement(self, text: str, name: str) -> None:
        """Run BEGIN, COMMIT, ROLLBACK, SAVEPOINT or RELEASE.

        `text` has the statement's words, with `_` for other tokens. `name` is its last token, which
        names the savepoint if there is one.
        """
        transaction = self._transaction
        may_defer = self._engine == "postgresql" and self._executor.begins_at_write
        if text == "BEGIN DEFERRED" and may_defer:
            # Plain queries before the first effect stay outside, and so hold up no move.
            transaction.is_explicit = True
        elif re.fullmatch(_BEGIN, text):
            self.begin(text)
        elif re.fullmatch(f"(?:COMMIT|END){_NOISE}", text):
            transaction.commit()
        elif re.fullmatch(f"(?:ROLLBACK|ABORT){_NOISE}", text):
            transaction.rollback()
        elif re.fullmatch(r"SAVEPOINT \S+", text):
            transaction.check_not_failed()
            if not transaction.has_savepoints:
                is_implicit = self._executor.begins_at_write
                self._is_begun_by_savepoint = not (transaction.is_open or is_implicit)
            transaction.begin()
            transaction.savepoint(name)
        elif re.fullmatch(r"RELEASE(?: SAVEPOINT)? \S+", text):
            transaction.check_not_failed()
            transaction.release(name)
            if self._is_begun_by_savepoint and not transaction.has_savepoints:
                transaction.commit()
        elif re.fullmatch(rf"ROLLBACK{_NOISE} TO(?: SAVEPOINT)? \S+", text):
            transaction.roll_back_to(name)
            transaction.is_failed = False
        else:
            raise NotSupportedError(
                f"this {text.split()[0]} statement cannot be used on a sharded database",
                hint=_INSTEAD.get(text.split()[0], _PLAIN_FORMS),
            )

    def _pragma(self, sql: str) -> Result | None:
        """Handle a pragma that sets a property of the connection. None leaves it to the planner."""
        name, argument = pragma_of(sql) or ("", None)
        if name in PRAGMAS_WRITTEN and argument is not None:
            raise NotSupportedError(
                f"PRAGMA {name} cannot be set on a sharded database",
                hint="Keep the value in a table.",
            )
        if name not in PER_CLIENT or argument is None:
            return None
        if name == "foreign_keys" and self._transaction.is_open:
            return Result(iter(()))  # SQLite ignores it inside a transaction.
        # Only `defer_foreign_keys` ends with the transaction.
        if name != DEFER:
            return self._set_everywhere(name, sql, None)
        self._set_local(sql, None)
        return Result(iter(()))

    def _set(self, text: str, sql: str, parameters: Parameters) -> None:
        """Run SET or RESET. SET TRANSACTION only records the modes with which shards will begin."""
        if re.fullmatch(f"SET TRANSACTION{_MODES}", text):
            if self._transaction.participants:
                if self._engine == "postgresql" and text == "SET TRANSACTION READ ONLY":
                    self._set_local(text, None)
                    return
                raise TransactionStateError(
                    "the transaction has already run a statement", hint="Run SET TRANSACTION first."
                )
            self._open_implicitly()
            self._add_modes(text)
        elif self._engine == "postgresql":
            self._set_in_postgresql(text, sql, parameters)
        else:
            self._set_in_mysql(text, sql, parameters)

    def _set_in_postgresql(self, text: str, sql: str, parameters: Parameters) -> None:
        """Record a setting for the transaction or the session. SET LOCAL outside one is ignored."""
        if parameters:
            raise ProgrammingError("SET cannot have parameters", hint="Use set_config().")
        *_, last = (each for each in without_comments(sql, self._engine) if each.text != ";")
        sql = sql[: last.end]
        command = command_of(sql)
        if command.is_local:
            self._open_implicitly()
        if text.startswith("SET CONSTRAINTS "):
            self._set_local(sql, None)
        elif command.names[0] in _TRANSACTION_SETTINGS:
            self._open_implicitly()
            steps = self._transaction.steps
            if self._transaction.is_open:  # It must precede all queries, such as set_config().
                steps.insert(len(steps) if self._transaction.participants else 0, Step(sql))
        elif self._transaction.is_open or not command.is_local:
            self._state.set(sql, command)

    def _set_in_mysql(self, text: str, sql: str, parameters: Parameters) -> None:
        """Run a SET for the session: evaluated once if it is computed, and otherwise as it is."""
        # Keep only the setting's name: `SET SESSION SQL_MODE = ''` gives `SQL_MODE`.
        name = re.sub(r"^(?:RE)?SET (?:SESSION |LOCAL )?| (?:=|TO) .*", "", text, flags=re.DOTALL)
        special_form = _MYSQL_FORMS.match(text)
        name = special_form[1] if special_form and "=" not in text else name.replace(" . ", ".")
        without_strings = re.sub("'[^']*'", "", text)
        self._state.check_setting(
            name, f"{text} {parameters}".upper() if "SQL_MODE" in text else without_strings
        )
        # It assigns several variables, so it is remembered by its whole text and not by one name.
        is_list = without_strings.count(" = ") > 1
        # A parenthesis or a variable may have another value on each shard.
        is_computed = re.search(r"[(@]", without_strings.replace("SET @ @", "")) and name != "ROLE"
        is_list_of_values = is_list and not special_form and "DEFAULT" not in without_strings
        if DIALECTS[self._engine].is_mysql and (is_computed or is_list_of_values):
            self._set_computed(sql, parameters)
        else:
            self._set_everywhere(text if is_list else name, sql, parameters)

    def _set_computed(self, sql: str, parameters: Parameters) -> None:
        """Evaluate MySQL's SET once, and send the resulting values to the other shards."""
        executor = self._executor
        parts = list(without_comments(sql, self._engine))
        last = next(each for each in reversed(parts) if each.text != ";")
        items = split_list(sql[parts[0].end : last.end], self._engine)
        names = list(assigned_variables(parts))
        for item in items:
            text = " ".join(each.text.upper() for each in tokens(item, self._engine))
            if assignment := _ASSIGNMENT.match(text):
                names.append(f"@@{assignment[1].lower()}")
            elif not text.startswith("@"):
                raise NotSupportedError(
                    f"SET {text.split()[0]} cannot be combined with variables or expressions",
                    hint="Use a separate statement for it.",
                )
        for name in names:
            self._state.check_room(name.removeprefix("@@").upper())
        query = f"SELECT {', '.join(each.partition('=')[2] for each in items)}"
        shard = self._state.any_shard()
        if "(" in query:
            self._check_value(executor.run(lambda: executor.plan(query, parameters)))
            shard = self._sessions.map.first_shard
        self._sessions[shard].query(sql, parameters)
        self._state.copy_variables(shard, list(dict.fromkeys(names)))

    def _check_value(self, query: Statement) -> None:
        """Refuse a value in SET that reads tables or has effects that need one shard."""
        context = query.context
        effects = effects_of(context, query.template.text) or Effects()
        tables = reach(context.catalog, query.template.text).reads
        if tables or effects.needs_one_shard:
            raise NotSupportedError(
                "SET cannot use tables or locks on a sharded database",
                hint="Use SELECT @name := ..., or pass the value as a parameter.",
            )

    def _open_implicitly(self) -> None:
        """Open a transaction, unless the connection is in autocommit mode."""
        self._transaction.check_not_aborted()
        self._transaction.is_open |= self._executor.begins_at_write

    def _set_local(self, sql: str, parameters: Parameters) -> None:
        """Record a setting that ends with the transaction. In autocommit mode, it is dropped."""
        self._open_implicitly()
        if self._transaction.is_open:
            self._transaction.add_step(Step(sql, parameters))

    def _set_everywhere(self, name: str, sql: str, parameters: Parameters) -> Result:
        """Try a setting on one shard. The other sessions receive it before their next statement."""
        self._transaction.check_not_aborted()
        if self._transaction.participants and not DIALECTS[self._engine].is_mysql:
            raise TransactionStateError(
                "this setting cannot change in the middle of a transaction on a sharded database",
                hint="Commit first.",
            )
        self._state.check_room(name)
        shard = self._state.any_shard()
        result = self._sessions[shard].execute(sql, parameters, write=False)
        self._state.remember(name, sql, parameters, source=shard)
        return result


def script_statements(script: str, engine: str) -> Iterator[tuple[int, str]]:
    """The statements of a script, each with the number of its first line."""
    if engine == "sqlite":
        yield from numbered_statements(script)
        return
    line = 1
    counted_until = 0
    for start, sql in statements(script, engine):
        line += script.count("\n", counted_until, start)
        counted_until = start
        yield line, sql
