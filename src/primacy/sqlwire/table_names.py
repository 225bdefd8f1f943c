"""Reads the names of tables, and lists of them, from the tokens of MariaDB's and MySQL's SQL."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from primacy.sqlwire.lexer import Token
from primacy.sqlwire.quoting import backquoted

_MODIFIERS = frozenset(("IF", "NOT", "EXISTS", "COLUMN"))


class TableName(NamedTuple):
    schema: str
    """Empty if the statement does not qualify the name."""
    name: str

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}" if self.schema else self.name

    @property
    def quoted(self) -> str:
        return backquoted(*filter(None, self))

    def within(self, schema: str) -> TableName:
        return TableName(self.schema or schema, self.name)


def leading_name(code: Sequence[Token]) -> TableName:
    """Read the name with which `code` begins, after any IF [NOT] EXISTS."""
    start = next((i for i, each in enumerate(code) if each.keyword not in _MODIFIERS), 0)
    parts = [_unquoted(each) for each in code[start : start + 3]]
    if len(parts) == 3 and parts[1] == ".":
        return TableName(parts[0], parts[2])
    return TableName("", parts[0] if parts else "")


def _unquoted(token: Token) -> str:
    # In the place of a name, double quotes show ANSI_QUOTES, which the request may have just set.
    quote = token.text[0]
    is_quoted = token.kind == "quoted" or (token.kind == "string" and quote == '"')
    return token.text[1:-1].replace(quote * 2, quote) if is_quoted else token.text


def split_at_commas(code: Sequence[Token]) -> Iterator[Sequence[Token]]:
    """Split at the commas outside parentheses."""
    depth = start = 0
    for index, token in enumerate(code):
        depth += (token.text == "(") - (token.text == ")")
        if token.text == "," and not depth:
            yield code[start:index]
            start = index + 1
    yield code[start:]
