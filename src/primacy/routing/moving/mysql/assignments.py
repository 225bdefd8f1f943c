"""Reads the assignments of one SET statement. No I/O.

The router uses them to know which variables a session has set, and whether repeating an assignment
on another server would give the same value. Text is decoded as latin-1, which keeps every byte.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from primacy.routing.mysql_hazards.statements import code_of
from primacy.sqlwire import lexer
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import split_at_commas

NAMES = b"names"
"""Stands for the variables that `SET NAMES` and `SET CHARACTER SET` assign."""

_TRANSACTION_MODES = (
    "TX_ISOLATION",
    "TX_READ_ONLY",
    "TRANSACTION_ISOLATION",
    "TRANSACTION_READ_ONLY",
)
_LISTS = ("SQL_MODE", "SESSION_TRACK_SYSTEM_VARIABLES")
"""Drivers add to these with `CONCAT(@@sql_mode, ...)`."""
# After SET, these words begin statements that assign no variable of the session.
_OTHER_STATEMENTS = ("PASSWORD", "ROLE", "DEFAULT", "RESOURCE", "STATEMENT")


class Scope(Enum):
    """What an assignment applies to. USER is a user variable, `@name`."""

    SESSION = auto()
    USER = auto()
    NEXT_TRANSACTION = auto()
    GLOBAL = auto()


_SCOPES = {"SESSION": Scope.SESSION, "LOCAL": Scope.SESSION}
_SCOPES |= dict.fromkeys(("GLOBAL", "PERSIST", "PERSIST_ONLY"), Scope.GLOBAL)


@dataclass(frozen=True, slots=True)
class Assignment:
    """One `name = value` of a SET statement."""

    scope: Scope
    name: bytes
    value: bytes
    """The expression, without comments. For `NAMES`, it is the whole clause."""
    is_constant: bool
    """Whether the value depends on nothing but, with `reads_itself`, the variable's former one."""
    reads_itself: bool = False
    """The value contains `@@name`, in lower case and without a scope."""

    @property
    def word(self) -> bytes:
        """The value as a bare word in lower case."""
        return self.value.strip(b"'\"`").lower()


def assignments_of(statement: bytes, syntax: lexer.Syntax) -> tuple[Assignment, ...] | None:
    """Return the assignments, or None for a statement such as `SET ROLE` that has none.

    `SET TRANSACTION` counts as an assignment, without a value, to the variable of each mode that it
    names.
    """
    tokens = code_of(statement.decode("latin-1"), syntax)
    # The padding makes it safe to look at the first two words.
    words = [each.keyword for each in tokens[1:]] + ["", ""]
    if words[0] in _OTHER_STATEMENTS:
        return None
    if words[1 if words[0] in _SCOPES else 0] == "TRANSACTION":
        prefix = b"tx_" if syntax.engine == "mariadb" else b"transaction_"
        modes = {b"isolation": ("ISOLATION",), b"read_only": ("ONLY", "WRITE")}
        scope = _SCOPES.get(words[0], Scope.NEXT_TRANSACTION)
        named_modes = (
            mode for mode, signs in modes.items() if any(each in words for each in signs)
        )
        return tuple(
            Assignment(scope, prefix + mode, b"", is_constant=True) for mode in named_modes
        )
    assignments, scope = [], Scope.SESSION
    for clause in filter(None, split_at_commas(tokens[1:])):
        has_scope = clause[0].keyword in _SCOPES and len(clause) > 1
        scope = _SCOPES[clause[0].keyword] if has_scope else scope
        assignments.append(_assignment(clause[1:] if has_scope else clause, scope))
    return tuple(assignments)


def _assignment(clause: Sequence[Token], scope: Scope) -> Assignment:
    """Read `NAMES ...`, `@name = ...`, `@@[scope.]name = ...` or `name = ...`.

    Only the last form takes `scope`, which comes from the latest keyword such as GLOBAL.
    """
    if clause[0].keyword in ("NAMES", "CHARSET", "CHARACTER", "CHAR"):
        return Assignment(Scope.SESSION, NAMES, _joined(clause), is_constant=True)
    equals_at = next((i for i, token in enumerate(clause) if token.text == "="), len(clause))
    target = [token.text for token in clause[:equals_at] if token.text != ":"] or [""]
    value = clause[equals_at + 1 :]
    if target[0] == "@" and target[1:2] != ["@"]:
        name = "".join(target[1:]).encode("latin-1").strip(b"`'\"").lower()
        return Assignment(Scope.USER, name, _joined(value), _is_literal(value))
    name = target[-1].encode("latin-1").strip(b'`"').lower()
    if target[0] == "@":
        # `@@tx_isolation` without a scope applies to the next transaction only. The tokens of a
        # target with a scope are `@`, `@`, the scope, `.` and the name.
        is_mode = name.decode("latin-1").upper() in _TRANSACTION_MODES
        scope = Scope.NEXT_TRANSACTION if is_mode else Scope.SESSION
        scope = _SCOPES.get(target[2].upper(), scope) if len(target) > 3 else scope
    if len(value) == 1 and value[0].kind in ("word", "quoted"):
        return Assignment(scope, name, _joined(value), is_constant=True)
    return _computed(scope, name, value)


def _computed(scope: Scope, name: bytes, value: Sequence[Token]) -> Assignment:
    """Return the assignment of an expression.

    It is constant if it uses only literals, CONCAT, REPLACE and the variable's own former value.
    """
    parts: list[bytes] = []
    is_constant, reads_itself, index = True, False, 0
    while index < len(value):
        next_words = [token.text.upper() for token in value[index : index + 5]]
        # `@@session.name` has five tokens, and `@@name` three.
        size = 5 if next_words[2:4] == ["SESSION", "."] else 3
        variable = (
            next_words[size - 1] if next_words[:2] == ["@", "@"] and len(next_words) >= size else ""
        )
        if variable in _LISTS and variable.lower().encode() == name:
            parts.append(b"@@" + name)
            reads_itself, index = True, index + size
            continue
        is_known = next_words[0] in ("CONCAT", "REPLACE", "(", ")", ",", "-", "+")
        is_constant &= is_known or _is_literal(value[index : index + 1])
        parts.append(_joined(value[index : index + 1]))
        index += 1
    return Assignment(scope, name, b" ".join(parts), is_constant, reads_itself)


def _is_literal(value: Sequence[Token]) -> bool:
    """Whether it is one literal. A backslash depends on `sql_mode`, so none may occur."""
    if len(value) == 2 and value[0].text in ("-", "+"):
        return value[1].kind == "number"
    if len(value) != 1:
        return False
    is_string = value[0].kind == "string" and "\\" not in value[0].text
    return is_string or value[0].kind == "number" or value[0].keyword in ("NULL", "TRUE", "FALSE")


def _joined(tokens: Sequence[Token]) -> bytes:
    return " ".join(token.text for token in tokens).encode("latin-1")
