"""Finds what a server's stored code can do to a session. No I/O.

A false match only makes the router end a session that it could have moved.
"""

from collections.abc import Iterable, Set

import msgspec
import regex

from primacy.routing.moving.mysql.sql_text import GAP

SOURCES = """
SELECT routine_type AS kind, CONCAT(routine_schema, '.', routine_name) AS name,
  routine_definition AS body FROM information_schema.routines WHERE routine_schema <> 'sys'
""", """
SELECT 'TRIGGER' AS kind, CONCAT(trigger_schema, '.', trigger_name) AS name,
  action_statement AS body FROM information_schema.triggers WHERE trigger_schema <> 'sys'
""", """
SELECT 'VIEW' AS kind, CONCAT(table_schema, '.', table_name) AS name, view_definition AS body
FROM information_schema.views WHERE table_schema <> 'sys'
  AND LOWER(view_definition) LIKE '%get_lock%'
"""  # fmt: skip

_FLAGS = regex.DOTALL | regex.IGNORECASE
_ASSIGNS = regex.compile(
    rb"""@(?:[\w.$\x80-\xff]++|[`'"][^\n]{1,64}?[`'"])%b:?=|\binto\b[^;(]*?@|\bcall\b""" % GAP,
    _FLAGS,
)
_KEEPS = regex.compile(
    rb"get_lock|temporary|\bset\b%b(?:names|charset|character|role|session|local|transaction)\b"
    % GAP,
    _FLAGS,
)
_TARGET = regex.compile(rb"(?:\b(?:set|session|local)\b|,)%b`?(\w++)`?%b:?=" % (GAP, GAP), _FLAGS)
_SETS_TRANSACTION = regex.compile(
    rb"(?:\bset\b%btransaction\b|@@(?:tx|transaction)_(?:read_only|isolation)%b:?=)"
    rb"(?!.*\b(?:commit|start\s++transaction)\b)" % (GAP, GAP),
    _FLAGS,
)
_STARTS_WITH_ROUTINE = regex.compile(
    rb"%b(?:[ai]s\b)?%b(?:function|procedure|end)\b" % (GAP, GAP), _FLAGS
)
"""A package's body declares its variables and cursors before its routines."""


class StoredCode(msgspec.Struct, frozen=True, tag=True):
    """Each field names one such object, or is empty."""

    stateful: str = ""
    """It runs as part of other statements, and may leave a variable, lock or table behind."""
    assigning: str = ""
    """It runs as part of other statements, and may set a user variable."""
    transactional: str = ""
    """A procedure that may leave a SET TRANSACTION to its caller."""
    package: str = ""
    """A package with variables, which cannot be read from outside it."""


def analyse(sources: Iterable[tuple[str, str, bytes]], system_variables: Set[bytes]) -> StoredCode:
    """Take the rows of `SOURCES`."""
    stateful = assigning = transactional = package = ""
    for kind, name, body in sources:
        label = f"the {kind.lower()} {name}"
        if kind == "PACKAGE BODY" and not _STARTS_WITH_ROUTINE.match(body):
            package = label
        if kind == "PROCEDURE":
            transactional = label if _SETS_TRANSACTION.search(body) else transactional
        elif _ASSIGNS.search(body):
            stateful = assigning = label
        elif (
            kind.startswith("PACKAGE")
            or _KEEPS.search(body)
            or not system_variables.isdisjoint(_TARGET.findall(body.lower()))
        ):
            stateful = label
    return StoredCode(stateful, assigning, transactional, package)
