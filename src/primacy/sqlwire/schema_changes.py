"""Finds the objects that a schema change of MariaDB or MySQL names. No I/O.

Each replica runs such a statement itself, so the objects are then compared between the nodes. A
name too many does no harm, since an object that no server has is equal on all of them.

`ALTER TABLE t ADD INDEX (a)` changes only the definition of `t`. `ALTER TABLE t MODIFY a int`
computes new values, so `may_change_rows` asks for its rows to be compared too. `code` is always a
statement's tokens without comments.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from primacy.sqlwire.lexer import Token
from primacy.sqlwire.volatile_defaults import leading_name, split_at_commas

NAME_CHARS_MAX = 64
SHOWN_CHARS_MAX = 110

_VERBS = frozenset({"CREATE", "ALTER", "DROP", "RENAME"})
_KINDS = {
    **dict.fromkeys(("TABLE", "TABLES", "VIEW", "SEQUENCE", "INDEX"), "table"),
    **dict.fromkeys(("PROCEDURE", "FUNCTION", "PACKAGE"), "routine"),
    **dict.fromkeys(("DATABASE", "SCHEMA"), "schema"),
    "TRIGGER": "trigger",
    "EVENT": "event",
    **dict.fromkeys(("TEMPORARY", "USER", "ROLE", "SERVER", "TABLESPACE"), ""),
}
_KEEP_ROWS = re.compile("DROP|ALTER|RENAME|COMMENT|ALGORITHM|LOCK|AUTO_INCREMENT|ENABLE|DISABLE")
"""The first words of the clauses of `ALTER TABLE` that compute no value."""
_INDEXES = frozenset({"INDEX", "KEY", "UNIQUE", "FULLTEXT", "SPATIAL", "FOREIGN", "CHECK"})
_COMPUTING = frozenset({"AUTO_INCREMENT", "SERIAL", "AS", "PRIMARY", "VERSIONING"})
_CONSTANTS = frozenset({"NULL", "TRUE", "FALSE"})


class Named(NamedTuple):
    """An object whose definition a statement may have changed."""

    kind: str
    """A schema, routine, trigger, event or table. Views and sequences count as tables."""
    schema: str
    name: str
    """Empty for a schema."""
    may_change_rows: bool = False


def named_objects(code: Sequence[Token], schema: str) -> list[Named]:
    """Take a statement without its comments, and the session's default database."""
    code = without_settings(code)
    if not (head := _head(code)):
        return []
    objects = _named(head, code[len(head) :], schema)
    return [each for each in dict.fromkeys(objects) if _is_valid(each)]


def is_schema_change(code: Sequence[Token]) -> bool:
    return bool(_head(without_settings(code)))


def shown_statement(code: Sequence[Token]) -> str:
    """Return the beginning of a statement without its strings, which may be secret."""
    text, end = "", 0
    for token in without_settings(code)[:SHOWN_CHARS_MAX]:
        is_string = token.kind in ("string", "unclosed")
        text += (" " if text and token.start > end else "") + ("'...'" if is_string else token.text)
        end = token.end
    return text if len(text) <= SHOWN_CHARS_MAX else f"{text[:SHOWN_CHARS_MAX]}..."


def without_settings(code: Sequence[Token]) -> Sequence[Token]:
    """MariaDB logs `SET STATEMENT ... FOR` together with its statement."""
    words = [each.keyword for each in code]
    if words[:2] != ["SET", "STATEMENT"]:
        return code
    starts = (i for i in range(3, len(code)) if words[i - 1] == "FOR" and words[i] in _VERBS)
    return code[next(starts, len(code)) :]


def _head(code: Sequence[Token]) -> list[str]:
    """Return the words from the verb to the kind of object, or none for another statement."""
    if not code or code[0].keyword not in _VERBS:
        return []
    for at in range(1, len(code)):
        # The name or host of a definer may be spelled like a kind.
        if code[at].keyword in _KINDS and code[at - 1].text not in ("=", "@", "."):
            return [each.keyword for each in code[: at + 1] if _KINDS[code[at].keyword]]
    return []


def _named(head: list[str], rest: Sequence[Token], schema: str) -> Iterator[Named]:
    verb, noun = head[0], head[-1]
    kind = _KINDS[noun]
    words = [each.keyword for each in rest]

    def named(code: Sequence[Token], kind: str = kind, *, rows: bool = False) -> Named:
        return Named(kind, *leading_name(code).within(schema), rows)

    if kind == "schema":
        yield Named(kind, leading_name(rest).name, "")
        if verb == "ALTER":  # It may leave the name out.
            yield Named(kind, schema, "")
    elif noun == "INDEX":
        yield from (named(code) for code in list(_following(rest, "ON"))[:1])
    elif verb == "RENAME":
        for pair in split_at_commas(rest):
            yield named(pair)
            yield from (named(code, rows=True) for code in _following(pair, "TO"))
    elif verb == "DROP" and kind == "table":
        yield from map(named, split_at_commas(rest))
    elif noun == "TABLE" and verb == "ALTER":
        yield from _altered(rest, schema, is_ignoring="IGNORE" in head)
    elif noun == "TABLE":
        yield named(rest, rows="SELECT" in words)
    else:
        yield named(rest)
        yield from (named(code, kind) for code, kind in _further_names(noun, rest))


def _further_names(noun: str, rest: Sequence[Token]) -> Iterator[tuple[Sequence[Token], str]]:
    """Yield the code that begins with another name, and the kind of that object."""
    words = [each.keyword for each in rest]
    if noun == "PACKAGE" and words[:1] == ["BODY"]:
        yield rest[1:], "routine"
    if noun == "EVENT" and "RENAME" in words:
        yield rest[words.index("RENAME") + 2 :], "event"
    if noun == "TRIGGER" and "ON" in words:
        yield rest[words.index("ON") + 1 :], "table"


def _following(code: Sequence[Token], word: str) -> Iterator[Sequence[Token]]:
    return (code[at + 1 :] for at, each in enumerate(code) if each.keyword == word)


def _altered(rest: Sequence[Token], schema: str, *, is_ignoring: bool) -> Iterator[Named]:
    """Yield the table of an ALTER TABLE, and any other that it names.

    A table that gets a new name is compared in full, since that may have been due under the old
    one.
    """
    table = leading_name(rest)
    start = 2 if rest and rest[0].keyword == "IF" else 0
    actions = rest[start + (3 if table.schema else 1) :]
    clauses = [each for each in split_at_commas(actions) if each]
    others = [leading_name(code) for code in _following(actions, "TABLE")]
    for clause in clauses:
        second = "".join(each.keyword for each in clause[1:2])
        if clause[0].keyword == "RENAME" and second not in ("COLUMN", "INDEX", "KEY"):
            others.append(leading_name(clause[1 + (second in ("TO", "AS")) :]))
    # A later clause can give an added column its default.
    defaults = (code[:1] for code in _following(actions, "DEFAULT"))
    fills = any(each[0].keyword == "ADD" for each in clauses) and not all(
        map(_is_constant, defaults)
    )
    computes = is_ignoring or fills or not all(map(_keeps_rows, clauses))
    yield Named("table", *table.within(schema), computes)
    yield from (Named("table", *each.within(schema), may_change_rows=True) for each in others)


def _keeps_rows(clause: Sequence[Token]) -> bool:
    words = [each.keyword for each in clause]
    if "PARTITION" in words:
        return False
    if words[0] != "ADD":
        return bool(_KEEP_ROWS.fullmatch(words[0]))
    if not _INDEXES.isdisjoint(words[1:2]) or words[1:2] == ["CONSTRAINT"]:
        return "PRIMARY" not in words
    return _COMPUTING.isdisjoint(words)


def _is_constant(code: Sequence[Token]) -> bool:
    return all(each.kind in ("string", "number") or each.keyword in _CONSTANTS for each in code)


def _is_valid(named: Named) -> bool:
    """Leave out what is no name, for which a server would raise an error."""
    names = (named.schema,) if named.kind == "schema" else (named.schema, named.name)
    return all(
        0 < len(name) <= NAME_CHARS_MAX
        and not name[-1].isspace()
        and all("\0" < each < "\ufffd" for each in name)
        for name in names
    )
