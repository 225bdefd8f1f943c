"""Finds the objects that a schema change of MariaDB or MySQL names. No I/O.

Each replica runs such a statement itself, so the objects are then compared between the nodes. A
name too many does no harm, since an object that no server has is equal on all of them.

`ALTER TABLE t ADD INDEX (a)` changes only the definition of `t`. `ALTER TABLE t MODIFY a int` may
compute new values, so `may_change_rows` asks for its rows to be compared too. A rename computes
none, but passes on a comparison that is still due. `code` is always a statement's tokens without
comments.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple

from primacy.sqlwire.lexer import Token
from primacy.sqlwire.volatile_defaults import TableName, leading_name, split_at_commas

NAME_CHARS_MAX = 64
SHOWN_CHARS_MAX = 110

_VERBS = frozenset({"CREATE", "ALTER", "DROP", "RENAME"})
# The kind of object by its keyword. An empty kind marks statements whose objects are not compared.
_KINDS = {
    **dict.fromkeys(("TABLE", "TABLES", "VIEW", "SEQUENCE", "INDEX"), "table"),
    **dict.fromkeys(("PROCEDURE", "FUNCTION", "PACKAGE"), "routine"),
    **dict.fromkeys(("DATABASE", "SCHEMA"), "schema"),
    "TRIGGER": "trigger",
    "EVENT": "event",
    **dict.fromkeys(("TEMPORARY", "USER", "ROLE", "SERVER", "TABLESPACE"), ""),
}
_KEEP_ROWS = re.compile(
    r"DROP|ALTER|RENAME|COMMENT|ALGORITHM|LOCK|AUTO_INCREMENT|ENABLE|DISABLE"
    r"|DEFAULT|CHARSET|CHARACTER|COLLATE|STATS_\w+"
)
"""The first words of the clauses of `ALTER TABLE` that compute no value."""
_PARTITION_COMMAND = re.compile(r"(?!REPAIR )\w+ PARTITION(ING)?|PARTITION BY|CONVERT TABLE")
"""The first two words of those that only move or remove rows. They end the statement."""
_INDEXES = frozenset({"INDEX", "KEY", "UNIQUE", "FULLTEXT", "SPATIAL", "FOREIGN", "CHECK"})
# With one of these words, ADD computes values for the existing rows, or may change them.
_COMPUTING = frozenset({"AUTO_INCREMENT", "SERIAL", "AS", "PRIMARY", "VERSIONING"})
_CONSTANT = re.compile(
    r"NULL|TRUE|FALSE|[-+]|[BNX]|0[BX]\w+|_\w+|CHARSET|CHARACTER|COLLATE"
    r"|CURRENT_TIMESTAMP|NOW|LOCALTIME(STAMP)?"
)
"""What can follow DEFAULT, besides a string or a number, and give every node the same value."""


class Named(NamedTuple):
    """An object whose definition a statement may have changed."""

    kind: str
    """A schema, routine, trigger, event or table. Views and sequences count as tables."""
    schema: str
    name: str
    """Empty for a schema."""
    may_change_rows: bool = False
    needs_rewrite: bool = False
    """Its rows have changed only if the server has written the whole table anew."""
    rows_from: TableName | None = None
    """The table whose rows it has taken over."""
    is_dropped: bool = False
    """It is a table that no node has afterwards."""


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
            # For an empty kind, the condition drops every word.
            return [each.keyword for each in code[: at + 1] if _KINDS[code[at].keyword]]
    return []


def _named(head: list[str], rest: Sequence[Token], schema: str) -> Iterator[Named]:
    """Yield the objects of a statement. `head` is from `_head`, and `rest` the tokens after it."""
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
            former = leading_name(pair).within(schema)
            yield from (named(code)._replace(rows_from=former) for code in _following(pair, "TO"))
    elif verb == "DROP" and kind == "table":
        is_table = noun in ("TABLE", "TABLES")
        yield from (named(code)._replace(is_dropped=is_table) for code in split_at_commas(rest))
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
    """Yield the rest of the code after each occurrence of the keyword `word`."""
    return (code[at + 1 :] for at, each in enumerate(code) if each.keyword == word)


def _altered(rest: Sequence[Token], schema: str, *, is_ignoring: bool) -> Iterator[Named]:
    """Yield the table of an ALTER TABLE, and any other with which it trades rows or names."""
    table = leading_name(rest)
    # Skip IF EXISTS and the table's name, which takes three tokens with its schema.
    start = 2 if rest and rest[0].keyword == "IF" else 0
    actions = rest[start + (3 if table.schema else 1) :]
    clauses = [each for each in split_at_commas(actions) if each]
    others = [leading_name(code) for code in _following(actions, "TABLE")]
    for clause in clauses:
        second = "".join(each.keyword for each in clause[1:2])
        if clause[0].keyword == "RENAME" and second not in ("COLUMN", "INDEX", "KEY"):
            others.append(leading_name(clause[1 + (second in ("TO", "AS")) :]))
    # It *fills* rows if it adds a column whose default may differ between nodes. That default can
    # be in a later clause. It *converts* them if any other clause computes values.
    defaults = (code[:1] for code in _following(actions, "DEFAULT"))
    fills = any(each[0].keyword == "ADD" for each in clauses) and not all(
        map(_is_constant, defaults)
    )
    converts = is_ignoring or not all(map(_keeps_rows, takewhile(_is_about_columns, clauses)))
    table = table.within(schema)
    yield Named("table", *table, fills or converts, needs_rewrite=converts and not fills)
    for other in (each.within(schema) for each in others):
        yield Named("table", *other, rows_from=table)
        yield Named("table", *table, rows_from=other)


def _is_about_columns(clause: Sequence[Token]) -> bool:
    return not _PARTITION_COMMAND.fullmatch(" ".join(each.keyword for each in clause[:2]))


def _keeps_rows(clause: Sequence[Token]) -> bool:
    """Whether a clause of ALTER TABLE computes no values, other than a column's default."""
    words = [each.keyword for each in clause]
    if words[0] != "ADD":
        return bool(_KEEP_ROWS.fullmatch(words[0]))
    if not _INDEXES.isdisjoint(words[1:2]) or words[1:2] == ["CONSTRAINT"]:
        return "PRIMARY" not in words
    return _COMPUTING.isdisjoint(words)


def _is_constant(code: Sequence[Token]) -> bool:
    return all(
        each.kind in ("string", "number") or _CONSTANT.fullmatch(each.text.upper()) for each in code
    )


def _is_valid(named: Named) -> bool:
    """Leave out what is no name, for which a server would raise an error."""
    names = (named.schema,) if named.kind == "schema" else (named.schema, named.name)
    return all(
        0 < len(name) <= NAME_CHARS_MAX
        and not name[-1].isspace()
        # Names have no NUL, no undecodable bytes and no characters beyond U+FFFF.
        and all("\0" < each < "\ufffd" for each in name)
        for name in names
    )
