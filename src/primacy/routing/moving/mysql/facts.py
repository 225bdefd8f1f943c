"""What a MySQL session's own requests have shown about its state. No I/O."""

from collections import Counter
from dataclasses import dataclass, field

from primacy.routing.moving.mysql import sql_text
from primacy.routing.moving.mysql.packets import number
from primacy.routing.moving.reasons import Ended, Unmovable

VARIABLES_MAX = 1000
STATEMENT_BYTES_MAX = 16 * 1024 * 1024
"""For all prepared statements of a session."""


@dataclass(slots=True, repr=False)
class Statement:
    """A prepared statement."""

    text: bytes | None
    """None if it is too long to keep."""
    context: int
    server_id: int = 0
    parameter_count: int | None = None
    """None until the server has answered."""
    types: bytes = b""
    """A client sends the types of the parameters only when they change."""
    lacks_types: bool = False
    """Whether the current server has not been told them."""
    early_execute: bytes = b""
    """An execution that was sent before the parameter count was known."""
    has_cursor: bool = False
    has_long_data: bool = False

    def with_types(self, execute: bytes) -> bytes:
        """Remember the types in an EXECUTE command, or add them if the server needs them."""
        if self.parameter_count is None:
            self.early_execute = execute
        if not self.parameter_count:
            return execute
        flag_at = sql_text.EXECUTE_HEAD_BYTES + (self.parameter_count + 7) // 8
        lacked, self.lacks_types = self.lacks_types, False
        if number(execute, flag_at, 1):
            self.types = execute[flag_at + 1 : flag_at + 1 + 2 * self.parameter_count]
        elif lacked and self.types:
            return execute[:flag_at] + b"\1" + self.types + execute[flag_at + 1 :]
        return execute


@dataclass(slots=True, repr=False)
class Facts:
    """A reset of the connection replaces it with a new one."""

    statements: dict[int, Statement] = field(default_factory=dict)
    """By the ID that the client knows."""
    named: dict[bytes, Statement] = field(default_factory=dict)
    """Those of the SQL command PREPARE, whose text is the whole command."""
    kept_bytes: int = 0
    context: int = 0
    """Counts changes of the default database and of the variables that affect preparing."""
    variables: set[bytes] = field(default_factory=set)
    explained: Counter[bytes] = field(default_factory=Counter)
    """How much of each of the current server's statement counters is accounted for."""
    has_locked_tables: bool = False
    has_next_transaction: bool = False
    """SET TRANSACTION has been sent, and no transaction has used it yet."""
    has_called: bool = False
    obstacle: Unmovable | None = None

    def prepare(self, text: bytes | None) -> Statement:
        if text is not None and self.kept_bytes + len(text) > STATEMENT_BYTES_MAX:
            text = None
        self.kept_bytes += len(text or b"")
        return Statement(text, self.context)

    def forget(self, statement: Statement | None) -> None:
        self.kept_bytes -= len((statement and statement.text) or b"")

    def on_text(self, text: bytes, *, is_whole: bool, commands: list[bytes] | None = None) -> bytes:
        """Take a statement, or a part of one. Return it if its success has to be reported."""
        commands = commands or sql_text.commands(text)
        self.has_called |= b"call" in commands
        if b"@" in text:
            in_strings = not is_whole or b"prepare" in commands or b"execute" in commands
            is_ambiguous = b"\\'" in text or b'\\"' in text  # With NO_BACKSLASH_ESCAPES.
            names = sql_text.variables(text, in_strings=in_strings or is_ambiguous)
            if any(not name.isascii() or b"`" in name for name in names):
                self.block(Ended.SETTING, "the name of a user variable is not plain ASCII")
            self.variables |= names
            if len(self.variables) > VARIABLES_MAX:
                self.variables.clear()
                self.block(Ended.SETTING, "it may have too many user variables")
        if self.has_next_transaction and sql_text.USES_TABLE.search(text):
            self.has_next_transaction = False
        if b"set" in commands:
            self._on_set(text, commands)
        if b"use" in commands:
            self.context += 1
        if commands[0] in (b"flush", b"backup"):
            self.block(Ended.OTHER_STATE, f"it has used {commands[0].decode().upper()}")
        if commands[0] in (b"unlock", b"begin", b"start") and b"lock" not in commands:
            self.has_locked_tables = False
        is_tracked = commands[0] in (b"prepare", b"deallocate", b"drop", b"create", b"lock")
        return text if is_tracked and is_whole else b""

    def _on_set(self, text: bytes, commands: list[bytes]) -> None:
        self.explained[b"com_set_option"] += commands.count(b"set")
        self.context += sql_text.binds_at_prepare(text)
        if commands[-1] == b"set" and sql_text.SET_TRANSACTION.search(text):
            self.has_next_transaction = True
        if found := sql_text.SET_ONE_SHOT.search(text):
            self.block(Ended.OTHER_STATE, f"it has set {found[1].decode()}")

    def on_success(self, text: bytes) -> None:
        if found := sql_text.PREPARE.fullmatch(text) or sql_text.DEALLOCATE.fullmatch(text):
            name = found[1].strip(b"`").lower()
            self.forget(self.named.pop(name, None))
            if found.re is sql_text.PREPARE:
                self.named[name] = self.prepare(text)
                self.explained[b"com_prepare_sql"] += 1
        elif sql_text.CREATE_TABLE.match(text):
            self.explained[b"com_create_table"] += 1
        elif sql_text.commands(text) == [b"lock"]:
            self.explained[b"com_lock_tables"] += 1
            self.has_locked_tables = True

    def block(self, reason: Ended, detail: str) -> None:
        self.obstacle = self.obstacle or Unmovable(reason, detail)

    def check_movable(self) -> None:
        if self.obstacle is not None:
            raise self.obstacle
        for each in (*self.statements.values(), *self.named.values()):
            if each.has_cursor:
                raise Unmovable(Ended.CURSOR, "it has an open cursor")
            if each.text is None:
                raise Unmovable(Ended.STATEMENT, "its prepared statements are too long")
            if each.context != self.context:
                detail = "it changed its database or a variable after it prepared a statement"
                raise Unmovable(Ended.STATEMENT, detail)
