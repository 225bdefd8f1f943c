"""Finds the calls of functions in SQLite's SQL text."""

from collections.abc import Iterator
from typing import NamedTuple

from primacy.sqlwire import lexer
from primacy.sqlwire.keywords import code_tokens, folded, name_of
from primacy.sqlwire.protocol import OPERATORS

_BEFORE_OTHER_NAMES = frozenset(
    {"INTO", "TABLE", "EXISTS", "REFERENCES", "VIEW", "WITH", "RECURSIVE", "INDEX", "AS", "USING"}
)
"""After these words, a name with parentheses is a table, a type or a module, and no function."""


class FunctionCall(NamedTuple):
    name: str
    """In lower case, without quotes."""
    token: lexer.Token
    argument_count: int
    end: int
    """The position after its closing parenthesis."""


def calls_in(sql: str) -> Iterator[FunctionCall]:
    """Each name that is followed by arguments. This includes keywords such as IN."""
    tokens = code_tokens(sql)
    # For each unclosed parenthesis, its index among the tokens and the commas directly inside it.
    open_parentheses: list[int] = []
    comma_counts: list[int] = []
    for index, token in enumerate(tokens):
        if token.text == "(":
            open_parentheses.append(index)
            comma_counts.append(0)
        elif token.text == "," and open_parentheses:
            comma_counts[-1] += 1
        elif token.text == ")" and open_parentheses:
            start, comma_count = open_parentheses.pop(), comma_counts.pop()
            if start > 1 and _is_function_name(tokens, start - 1, end=index):
                # SQLite counts `f(*)` as a call without arguments.
                count = 0 if tokens[start + 1].text in (")", "*") else comma_count + 1
                name = tokens[start - 1]
                yield FunctionCall(name_of(name), name, count, token.end)


def uses_function(sql: str, name: str) -> bool:
    """Whether the text calls the function with this lower-case name, or has its operator."""
    if name not in folded(sql):
        return False
    if name in OPERATORS and any(each.keyword == name.upper() for each in code_tokens(sql)):
        return True
    return any(call.name == name for call in calls_in(sql))


def _is_function_name(tokens: list[lexer.Token], index: int, *, end: int) -> bool:
    """Whether the token at `index` names a function, whose parentheses close at `end`.

    It does not in `CREATE INDEX i ON t (a)`, or in the CTE `name (a) AS (...)`.
    """
    before = tokens[index - 1]
    if tokens[index].kind not in ("word", "quoted") or before.text == ".":
        return False
    is_indexed_table = before.keyword == "ON" and "INDEX" in [each.keyword for each in tokens[:3]]
    is_table_expression = [each.text.upper() for each in tokens[end + 1 : end + 3]] == ["AS", "("]
    return not (before.keyword in _BEFORE_OTHER_NAMES or is_indexed_table or is_table_expression)
