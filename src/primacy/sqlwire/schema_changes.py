"""Finds the objects that a schema change of MariaDB or MySQL names. No I/O.

Each replica runs such a statement itself, so its result is then checked. A name too many does no
harm, since an object that no server has is equal on all of them.

Only the forms that are listed here count as safe. `ALTER TABLE t ADD INDEX (a)` is one of them.
`ALTER TABLE t MODIFY a int` may compute values, so it has `may_change_rows`. A definition with an
expression may depend on the session, so it `is_doubtful`. An omission from the lists only costs
time. `code` is always a statement's tokens without comments.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import TableName, leading_name, split_at_commas

NAME_CHARS_MAX = 64
SHOWN_CHARS_MAX = 110

_VERBS = frozenset({"CREATE", "ALTER", "DROP", "RENAME", "OPTIMIZE"})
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
    r"|DEFAULT|CHARSET|CHARACTER|COLLATE|STATS_\w+|ENGINE|FORCE|ROW_FORMAT|KEY_BLOCK_SIZE"
)
"""The first words of the clauses of `ALTER TABLE` that compute no value."""
_PARTITION_COMMAND = re.compile(r"(?!REPAIR )\w+ PARTITION(ING)?|PARTITION BY|CONVERT TABLE")
"""The first two words of those that only move or remove rows. They end the statement."""
_LOSES_PARTITION = frozenset((verb, "PARTITION") for verb in ("TRUNCATE", "DROP", "CONVERT"))
_INDEXES = frozenset({"INDEX", "KEY", "UNIQUE", "FULLTEXT", "SPATIAL", "FOREIGN", "CHECK"})
# With one of these words, ADD computes values for the existing rows, or may change them.
_COMPUTING = frozenset({"AUTO_INCREMENT", "SERIAL", "AS", "PRIMARY", "VERSIONING"})
_CONSTANT = re.compile(
    r"NULL|TRUE|FALSE|[-+]|[BNX]|0[BX]\w+|_\w+|CHARSET|CHARACTER|COLLATE"
    r"|CURRENT_TIMESTAMP|NOW|LOCALTIME(STAMP)?"
)
"""What can follow DEFAULT, besides a string or a number, and give every node the same value."""
_DOUBTFUL = re.compile(
    r"(?ix) SELECT|VALUES|LIKE|AS|CHECK|PARTITION|FULLTEXT|VECTOR|DIRECTORY|RENAME|REAL|[/|]"
    r"""|".*|'.*[?\\].*""",
    re.DOTALL,
)
"""The tokens of a table or a view whose meaning may depend on more than the log carries."""
_UTF8 = re.compile(r"(?i)['`]?utf8(_\w+)?['`]?")
"""On MariaDB, the session's `old_mode` decides which character set this is."""


class Named(NamedTuple):
    """An object whose definition a statement may have changed."""

    kind: str
    """A schema, routine, trigger, event or table. Views and sequences count as tables. The kind
    "account" has no names, and stands for all accounts."""
    schema: str
    name: str
    """Empty for a schema."""
    may_change_rows: bool = False
    is_doubtful: bool = False
    """The form of the statement is not known to give every node the same definition."""
    rows_from: TableName | None = None
    """The table whose rows it has taken over."""
    is_renamed: bool = False
    """That table no longer has its name."""
    is_dropped: bool = False
    """It is a table or a schema that no node has afterwards."""
    is_whole_table: bool = False
    """It is a table that is created or dropped, which changes no other definition."""


def named_objects(code: Sequence[Token], schema: str) -> list[Named]:
    """Take a statement without its comments, and the session's default database."""
    code = without_settings(code)
    if not (head := _head(code)):
        return _named_accounts(code)
    is_doubtful = _is_doubtful(head, code)
    is_whole_table = head[0] in ("CREATE", "DROP") and head[-1] in ("TABLE", "TABLES")
    objects = dict.fromkeys(_named(head, code[len(head) :], schema))
    return [
        each._replace(is_doubtful=is_doubtful, is_whole_table=is_whole_table)
        for each in objects
        if _is_valid(each)
    ]


def removed_tables(code: Sequence[Token], schema: str) -> dict[TableName, bool]:
    """Return the tables from which a statement removes or moves rows. True marks a TRUNCATE.

    An empty name stands for all tables of its database.
    """
    code = without_settings(code)
    words = [each.keyword for each in code]
    if words[:1] == ["TRUNCATE"]:
        return {leading_name(code[1 + (words[1:2] == ["TABLE"]) :]).within(schema): True}
    is_replacing = words[1:3] == ["OR", "REPLACE"]
    loses_partition = not _LOSES_PARTITION.isdisjoint(pairwise(words))
    found = []
    for each in named_objects(code, schema):
        is_replaced = is_replacing and (each.is_whole_table or each.kind == "schema")
        if each.is_dropped or is_replaced or loses_partition:
            found.append(TableName(each.schema, each.name))
        if each.rows_from:
            found.append(each.rows_from)
    return dict.fromkeys(found, False)


def _named_accounts(code: Sequence[Token]) -> list[Named]:
    """Name the accounts if a statement hashes a password, or may depend on who runs it."""
    words = [each.keyword for each in code]
    if words[:1] not in (["CREATE"], ["ALTER"], ["GRANT"], ["REVOKE"]) or "TEMPORARY" in words[:4]:
        return []
    is_doubtful = "CURRENT_USER" in words or "CURRENT_ROLE" in words
    has_password = any(one.keyword == "BY" and it.kind == "string" for one, it in pairwise(code))
    is_named = is_doubtful or has_password
    return [Named("account", "", "", is_doubtful=is_doubtful)] if is_named else []


def _is_doubtful(head: list[str], code: Sequence[Token]) -> bool:
    """Whether the definitions may differ. The log has the SQL mode and the text of stored code."""
    if head[0] == "DROP" or head[-1] == "EVENT":
        return False
    if not all(each.text.isascii() for each in code):
        return True
    if head[-1] == "SEQUENCE" or _KINDS[head[-1]] in ("routine", "trigger"):
        return False
    has_expression = any(
        token.text == "(" and before.text.upper() in ("DEFAULT", "(")
        for before, token in pairwise(code)
    )
    # The server writes out the definition of a copied table, but leaves its character set out.
    is_copy = head[0] == "CREATE" and code[len(head) :][:1] and _is_written_by_server(code)
    return bool(has_expression or is_copy) or any(_DOUBTFUL.fullmatch(it.text) for it in code)


def _is_written_by_server(code: Sequence[Token]) -> bool:
    """Whether CREATE TABLE has the server's layout, and ends without a character set."""
    opening = next((at for at, each in enumerate(code[:-1]) if each.text == "("), 0)
    first = code[opening + 1]
    has_layout = first.kind == "quoted" and first.start - code[opening].end == len("\n  ")
    return has_layout and not any(each.keyword in ("CHARSET", "CHARACTER") for each in code[-12:])


def names_utf8(code: Sequence[Token]) -> bool:
    return any(_UTF8.fullmatch(each.text) for each in code)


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
    verbs = _VERBS | {"TRUNCATE"}
    starts = (i for i in range(3, len(code)) if words[i - 1] == "FOR" and words[i] in verbs)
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

    def named(code: Sequence[Token], kind: str = kind) -> Named:
        return Named(kind, *leading_name(code).within(schema))

    if kind == "schema":
        yield Named(kind, leading_name(rest).name, "", is_dropped=verb == "DROP")
        if verb == "ALTER":  # It may leave the name out.
            yield Named(kind, schema, "")
    elif noun == "INDEX":
        yield from (named(code) for code in list(_following(rest, "ON"))[:1])
    elif verb == "RENAME":
        for pair in split_at_commas(rest):
            yield named(pair)
            former = leading_name(pair).within(schema)
            for code in _following(pair, "TO"):
                yield named(code)._replace(rows_from=former, is_renamed=True)
    elif verb in ("DROP", "OPTIMIZE") and kind == "table":
        is_table = verb == "DROP" and noun in ("TABLE", "TABLES")
        yield from (named(code)._replace(is_dropped=is_table) for code in split_at_commas(rest))
    elif noun == "TABLE" and verb == "ALTER":
        yield from _altered(rest, schema, is_ignoring="IGNORE" in head)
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
    new_names = []
    for clause in clauses:
        second = "".join(each.keyword for each in clause[1:2])
        if clause[0].keyword == "RENAME" and second not in ("COLUMN", "INDEX", "KEY"):
            new_names.append(leading_name(clause[1 + (second in ("TO", "AS")) :]))
    # It *fills* rows if it adds a column whose default may differ between nodes. That default can
    # be in a later clause. It *converts* them if any other clause computes values.
    defaults = (code[:1] for code in _following(actions, "DEFAULT"))
    fills = any(each[0].keyword == "ADD" for each in clauses) and not all(
        map(_is_constant, defaults)
    )
    converts = is_ignoring or not all(map(_keeps_rows, takewhile(_is_about_columns, clauses)))
    table = table.within(schema)
    yield Named("table", *table, fills or converts)
    for other in (leading_name(code).within(schema) for code in _following(actions, "TABLE")):
        yield Named("table", *other, rows_from=table)
        yield Named("table", *table, rows_from=other)
    for name in new_names:
        yield Named("table", *name.within(schema), rows_from=table, is_renamed=True)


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
