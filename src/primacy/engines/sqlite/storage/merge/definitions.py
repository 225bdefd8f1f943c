"""Finds the parts of SQL statements that SQLite has already accepted.

Working on the original text keeps every expression exactly as it was written.

Merging schemas needs the columns of a CREATE TABLE, the terms of an index and the like, for which
SQLite has no interface. No grammar is needed, because parentheses count as one token, a *group*.
`CREATE TABLE t (a INT, b)` has four tokens, and `items_of` splits the last into `a INT` and `b`.
"""

import re
from collections.abc import Iterator
from contextlib import closing
from functools import lru_cache
from typing import NamedTuple

import apsw
lazy from apsw.ext import query_info

from primacy.engines.sqlite.storage.images import Cell
from primacy.sqlwire.keywords import SQLITE
from primacy.sqlwire.lexer import WORD_CHARACTER
from primacy.sqlwire.quoting import quoted

_TOKEN = re.compile(
    rf"(?P<blank>{SQLITE.comment}|\ufeff)|{SQLITE.not_code}|[:@]?{WORD_CHARACTER}+|\S", re.S
)
_CONSTRAINTS = frozenset({"constraint", "primary", "unique", "check", "foreign"})
_CREATES = [["create", kind] for kind in ("index", "view", "trigger")]


def fold(name: str) -> str:
    """Lower-case a name as SQLite does, which ignores the case of ASCII letters only."""
    return name.encode().lower().decode()


class Token(NamedTuple):
    """A word, literal or symbol, or a whole parenthesized group, whose `word` is "("."""

    word: str
    start: int
    end: int

    @property
    def name(self) -> str:
        """The folded identifier, without its quotes."""
        quote = self.word[0]
        if quote == "[":
            return self.word[1:-1]
        return self.word[1:-1].replace(2 * quote, quote) if quote in "'\"`" else self.word


def tokens_of(sql: str, group: Token | None = None) -> list[Token]:
    """The outermost tokens of a statement, or those directly inside one of its groups."""
    span = (0, len(sql)) if group is None else (group.start + 1, group.end - 1)
    tokens = []
    depth = 0
    opened = 0
    for match in _TOKEN.finditer(sql, *span):
        if match[0] == "(":
            opened = opened if depth else match.start()
            depth += 1
        elif match[0] == ")":
            depth -= 1
            if not depth:
                tokens.append(Token("(", opened, match.end()))
        elif not depth and not match["blank"]:
            tokens.append(Token(fold(match[0]), *match.span()))
    return tokens


def items_of(sql: str, group: Token) -> list[list[Token]]:
    """The comma-separated items of a group."""
    items: list[list[Token]] = [[]]
    for token in tokens_of(sql, group):
        if token.word == ",":
            items.append([])
        else:
            items[-1].append(token)
    return items


def normalized(sql: str) -> list[str]:
    """Return the tokens of a text without spacing, comments, case and identifier quotes."""
    texts = (found[0] for found in _TOKEN.finditer(sql) if not found["blank"])
    return [each if each[0] == "'" else Token(fold(each), 0, 0).name for each in texts]


class TableDefinition(NamedTuple):
    columns: dict[str, str]
    """The text of each column's definition, by folded name."""
    rest: list[str]
    """The normalized table constraints and options."""


def parse_table(sql: str) -> TableDefinition:
    body = next(each for each in tokens_of(sql) if each.word == "(")
    definition = TableDefinition({}, normalized(sql[body.end :]))
    for item in items_of(sql, body):
        text = sql[item[0].start : item[-1].end]
        if item[0].word in _CONSTRAINTS:
            definition.rest.extend(normalized(text))
        else:
            definition.columns[item[0].name] = text
    return definition


def is_same_column(first: str, second: str) -> bool:
    """Whether two column definitions are equal apart from the column's name."""
    return normalized(first)[1:] == normalized(second)[1:]


def are_compatible(first: TableDefinition, second: TableDefinition) -> bool:
    """Whether adding columns can make two tables equal.

    They must have the same constraints and define their common columns alike, and every other
    column must be addable.
    """
    ours, theirs = first.columns, second.columns
    return first.rest == second.rest and all(
        is_same_column(ours[name], text) if name in ours and name in theirs else is_addable(text)
        for name, text in (ours | theirs).items()
    )


def is_addable(column_sql: str) -> bool:
    """Whether a column can be added to a table that has rows."""
    words = [each.word for each in tokens_of(column_sql)[1:]]
    if {"primary", "unique", "as"}.intersection(words):
        return False
    try:
        return default_of(column_sql) is not None or "not null" not in " ".join(words)
    except apsw.Error:
        return False


@lru_cache(maxsize=256)
def default_of(column_sql: str, *, is_strict: bool = False) -> Cell:
    """The value that existing rows get from ADD COLUMN. SQLite refuses one that is not constant."""
    tokens = tokens_of(column_sql)[1:]
    clauses = _CONSTRAINTS | {";", "not", "collate", "references", "default"}
    starts = [each.start for each in tokens if each.word in clauses] + [len(column_sql)]
    start = next((each.start for each in tokens if each.word == "default"), None)
    if start is None:
        return None
    declared = column_sql[tokens[0].start : starts[0]]
    default = column_sql[start : starts[starts.index(start) + 1]]
    with closing(apsw.Connection(":memory:")) as scratch:
        options = "STRICT" if is_strict else ""  # It changes the meaning of the type ANY.
        scratch.execute(f"CREATE TABLE t(a INT) {options}; INSERT INTO t VALUES(1)")
        # Let SQLite compute the value, from only the column's type and its DEFAULT clause.
        scratch.execute(f"ALTER TABLE t ADD COLUMN b {declared} {default} NULL")
        return scratch.execute("SELECT b FROM t").get


def index_terms(sql: str) -> tuple[list[str], str]:
    """The expressions of a CREATE INDEX, with their collations, and its condition."""
    tokens = tokens_of(sql)
    at = next(at for at, each in enumerate(tokens) if each.word == "(")
    terms = []
    for item in items_of(sql, tokens[at]):
        # Leave out a final ASC or DESC.
        *words, last = item
        words += [] if words and last.word in ("asc", "desc") else [last]
        text = sql[words[0].start : words[-1].end]
        if words[0].word[0] == "'" and [each.word for each in words[1:2]] in ([], ["collate"]):
            text = quoted(words[0].name) + sql[words[0].end : words[-1].end]  # It names a column.
        terms.append(text)
    # The condition follows the terms and the word WHERE. "1" stands for none.
    rest = [each for each in tokens[at + 2 :] if each.word != ";"]
    return terms, sql[rest[0].start : rest[-1].end] if rest else "1"


def referenced_names(sql: str, group: Token | None = None) -> Iterator[tuple[Token, list[Token]]]:
    """The parent table and columns of each foreign key in a table's or column's definition."""
    tokens = [*tokens_of(sql, group), Token(";", 0, 0)]
    for at, token in enumerate(tokens):
        if token.word == "(":
            yield from referenced_names(sql, token)
        elif token.word == "references":
            table, listed = tokens[at + 1 : at + 3]
            yield table, [it[0] for it in items_of(sql, listed)] if listed.word == "(" else []


@lru_cache(maxsize=64)
def key_columns(sql: str) -> list[str]:
    """The names of the primary key's columns in a CREATE TABLE."""
    for item in items_of(sql, next(each for each in tokens_of(sql) if each.word == "(")):
        words = [each.word for each in item]
        if "primary" in words and words[0] in _CONSTRAINTS:
            # The list of columns follows the two words PRIMARY KEY.
            return [each[0].name for each in items_of(sql, item[words.index("primary") + 2])]
        if "primary" in words:
            return [item[0].name]
    return []


def check_definition(connection: apsw.Connection, sql: str) -> None:
    """Raise `apsw.SQLError` unless this is one valid CREATE INDEX, VIEW or TRIGGER."""
    is_create = [each for each in normalized(sql)[:3] if each != "unique"][:2] in _CREATES
    if not is_create or query_info(connection, sql).query_remaining:
        raise apsw.SQLError(f"{sql[:80]!r} does not define one index, view or trigger")
