"""A client's transaction blocks and settings, with PostgreSQL's rules.

After any error, a block accepts only ROLLBACK, also where the driver would let it continue.

The driver's `Control` carries these statements to the shards, but follows the conventions of
Python's DB-API. This module adds what a PostgreSQL client expects: implicit blocks, the failed
state, command tags and warnings. The patterns are matched against a statement's `outline`, which
has a space after every token.

A block is *implicit* if the gateway has opened it, and not the client's BEGIN. A transaction's
`participants` are the shards that it has used so far. The *anchor* is the shard to ask when any
would do. The *scope* is the role and search path under which statements are planned.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from primacy.driver.exceptions import Error
from primacy.gateway.postgresql.errors import SqlError, warning
from primacy.gateway.postgresql.executor import GatewayExecutor
from primacy.gateway.postgresql.text import ENGINE, Statement, outline
from primacy.sharding.client.control import Control
from primacy.sharding.client.settings import command_of
from primacy.sharding.query.sql.lexer import identifier, top_level

BLOCK_WORDS = frozenset(
    {"BEGIN", "START", "COMMIT", "END", "ROLLBACK", "ABORT", "SAVEPOINT", "RELEASE"}
)
ENDING_WORDS = frozenset({"COMMIT", "END", "ROLLBACK", "ABORT"})

_BEGIN = re.compile("(?:BEGIN (?:WORK |TRANSACTION )?|START TRANSACTION )(.*)")
_END = re.compile(r"\w+ (?:WORK |TRANSACTION )?(?:AND NO CHAIN |(AND CHAIN ))?")
_MODES = re.compile(
    "(?:, |READ ONLY |READ WRITE "
    "|ISOLATION LEVEL (?:SERIALIZABLE|REPEATABLE READ|READ (?:UN)?COMMITTED) )*"
)
_NO_EFFECT = "(?:NOT )?DEFERRABLE "
"""A mode that is dropped. SERIALIZABLE READ ONLY may then fail instead of waiting."""


class Blocks:
    def __init__(
        self, executor: GatewayExecutor, send: Callable[[bytes], None], on_end: Callable[..., None]
    ) -> None:
        """`on_end` is called just before a transaction ends."""
        self._executor = executor
        self._transaction = executor.transaction
        self._control = Control(executor)
        self._send = send
        self._on_end = on_end
        self.is_open = False
        self.is_implicit = False
        """It ends with the current Query message, or at the next Sync."""
        self.is_failed = False

    @property
    def status(self) -> bytes:
        """The transaction status for ReadyForQuery: failed, in a block, or idle."""
        return b"E" if self.is_failed else b"T" if self.is_open else b"I"

    def check_not_failed(self) -> None:
        if self.is_failed:
            raise SqlError(
                "25P02",
                "current transaction is aborted, commands ignored until end of transaction block",
            )

    def begin(self, modes: str = "", *, is_implicit: bool = False) -> None:
        self._control.begin(modes)
        self.is_open = self._executor.is_in_transaction_block = True
        self.is_implicit = is_implicit

    def before_statement(self) -> None:
        """Give a read-only REPEATABLE READ block its snapshot of all shards, if it has none.

        Call it before anything in a block that may read or write rows.
        """
        transaction = self._transaction
        is_unused = not transaction.participants and "READ ONLY" in transaction.modes
        if is_unused and self._executor.level == "REPEATABLE READ":
            self._executor.begin_read_only_snapshot()

    def end(self, *, commits: bool) -> None:
        """Leave the block, and commit if `commits`. What has not been committed is rolled back."""
        executor = self._executor
        self.is_open = self.is_implicit = self.is_failed = executor.is_in_transaction_block = False
        try:
            self._on_end(is_rollback=not commits)
            if commits:
                self._transaction.commit()
        finally:
            self._roll_back()

    def _roll_back(self) -> None:
        self._executor.end_snapshot(check=False)
        self._executor.release()

    def fail(self) -> None:
        """Call it after every error. Without a savepoint, the locks are released at once."""
        if self.is_implicit or not self.is_open:
            self.end(commits=False)
            return
        self.is_failed = True
        if not self._transaction.has_savepoints:
            modes = self._transaction.modes
            self._on_end(is_rollback=True)
            self._roll_back()
            self._transaction.modes = modes  # For AND CHAIN.

    def execute(self, statement: Statement) -> bytes:
        """Run a statement that starts with one of `BLOCK_WORDS`, and return its tag."""
        verb = statement.verb
        is_bare = len(statement.sql) == len(verb)
        text = f"{verb} " if is_bare else outline(top_level(statement.sql, ENGINE))
        if verb in ENDING_WORDS and (ending := _END.fullmatch(text)):
            return self._finish(commits=verb in ("COMMIT", "END"), chains=bool(ending[1]))
        if verb != "ROLLBACK":
            self.check_not_failed()
        if beginning := _BEGIN.fullmatch(text):
            self._begin_explicitly(re.sub(_NO_EFFECT, "", beginning[1]))
            return b"BEGIN" if verb == "BEGIN" else b"START TRANSACTION"
        if (self.is_implicit or not self.is_open) and "PREPARED" not in text.split()[1:2]:
            raise SqlError("25P01", f"{verb} can only be used in transaction blocks")
        self._control.execute(statement.sql, None)
        if verb == "ROLLBACK":
            self.is_failed = False
            self._executor.planner.note_rollback_to_savepoint()
        return verb.encode()

    def _begin_explicitly(self, modes: str) -> None:
        if not self.is_open:
            self.begin(is_implicit=True)
        elif not self.is_implicit:
            self._send(warning("25001", "there is already a transaction in progress"))
        if modes:
            self._set_modes(modes)
        self.is_implicit = False

    def _set_modes(self, modes: str) -> None:
        if not _MODES.fullmatch(modes):
            raise SqlError("42601", "syntax error in the transaction modes")
        self._control.execute(f"SET TRANSACTION {modes}", None)

    def _finish(self, *, commits: bool, chains: bool) -> bytes:
        if self.is_implicit or not self.is_open:
            if chains:
                raise SqlError("25P01", "AND CHAIN can only be used in transaction blocks")
            self._send(warning("25P01", "there is no transaction in progress"))
        commits &= not self.is_failed
        modes = self._transaction.modes
        self.end(commits=commits)
        if chains:
            self.begin(modes)
        return b"COMMIT" if commits else b"ROLLBACK"

    # Settings.

    def set(self, statement: Statement) -> bytes:
        """Run SET or RESET, and return its tag."""
        tokens = top_level(statement.sql, ENGINE)
        text = outline(tokens)
        is_local = text.startswith(("SET LOCAL ", "SET CONSTRAINTS ", "SET TRANSACTION "))
        tag = b"SET CONSTRAINTS" if text.startswith("SET CONSTRAINTS ") else statement.verb.encode()
        if is_local and not self.is_open:
            what = " ".join(text.split()[:2])
            self._send(warning("25P01", f"{what} can only be used in transaction blocks"))
            return tag
        if text.startswith("SET TRANSACTION ") and "SNAPSHOT" not in text:
            self._set_modes(re.sub(_NO_EFFECT, "", text.removeprefix("SET TRANSACTION ")))
            return tag
        name = command_of(statement.sql).names[0]
        if name == "client_encoding":  # The shards go on using UTF8.
            if statement.verb == "SET" and tokens[-1].keyword != "NAMES":
                self._executor.state.check_value(name, identifier(tokens[-1], ENGINE).lower())
            return tag
        is_default_level = name == "default_transaction_isolation" and not is_local
        if is_default_level and self.is_open and not self._transaction.participants:
            self._set_modes(f"ISOLATION LEVEL {self._executor.level} ")  # This block keeps it.
        if tag == b"SET CONSTRAINTS":
            self._set_constraints(statement.sql)
        else:
            self._control.execute(statement.sql, None)
        return tag

    def _set_constraints(self, sql: str) -> None:
        """Run SET CONSTRAINTS so that a mistake or a violation is reported at once."""
        executor = self._executor
        if not self._transaction.participants:
            with (session := executor.sessions[executor.anchor()]).transaction():
                session.query(sql)
        self._control.execute(sql, None)
        # A shard gets pending settings only before its next statement, so send an empty one.
        for shard in list(self._transaction.participants):
            executor.run(partial(executor.ask, shard, "SELECT"))

    def apply_settings(self) -> None:
        """Outside a block, let a shard report the new settings. It is tried again if that fails."""
        executor = self._executor
        if not executor.planner.is_scope_known:
            executor.read_scope()
        elif executor.is_reconfigured:
            executor.is_reconfigured = False
            with suppress(Error):
                executor.ask(executor.anchor(), "SELECT")
