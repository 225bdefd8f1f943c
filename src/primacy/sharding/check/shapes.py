"""Takes the values out of statements and messages, for reports that may be passed on. No I/O."""

import re

from primacy.sqlwire.lexer import enclosed_tokens

_VALUE = re.compile(r"(?<![\w$])\$?\.?[0-9][\w.]*(?:(?<=[eE])[+-][0-9]+)?|%(?:\(\w+\))?s|\?[0-9]*")
"""A number or a placeholder: `42`, `1.5e-3`, `$1`, `%s`, `%(name)s` or `?`."""
_LIST = re.compile(r"(\?(?:::\w+)?)(?: ?, ?\1(?!:))+")
"""Equal items in a row, such as `?, ?, ?` or `?::int, ?::int`."""
_ROWS = re.compile(r"(\((?:[^()]|\([^()]*\))*\))(?: ?, ?\1)+")
"""Equal groups in a row, such as `(?, now()), (?, now())`."""
_QUOTED = re.compile(r"""(?<![\w'"`])(['"`])""")
"""An opening quote, as opposed to an apostrophe within a word."""


def shape_of(sql: str, engine: str) -> tuple[str, list[str]]:
    """The statement with `?` for each value and without comments, and those values."""
    parts: list[str] = []
    values: list[str] = []

    def replace_value(match: re.Match[str]) -> str:
        values.append(match[0])
        return "?"

    end = 0
    for token in enclosed_tokens(sql, engine):
        parts.append(_VALUE.sub(replace_value, sql[end : token.start]))
        # A quoted name stays, a comment becomes a space, and a string is a value.
        if token.kind == "quoted" or token.is_blank:
            parts.append(" " if token.is_blank else token.text)
        else:
            parts.append("?")
            values.append(token.text)
        end = token.end
    parts.append(_VALUE.sub(replace_value, sql[end:]))
    return " ".join("".join(parts).split()), values


def shortened(shape: str) -> str:
    """Shorten `?, ?, ?` to `?, ...`, and rows likewise, so that a list's length does not count."""
    return _ROWS.sub(r"\1, ...", _LIST.sub(r"\1, ...", shape))


def without_values(message: str, shape: str) -> str:
    """Cut a message off at the first quotation that is not made of the statement's own names."""
    names = set(re.findall(r"\w+", shape.lower()))
    position = 0
    while opening := _QUOTED.search(message, position):
        quoted, closing, _ = message[opening.end() :].partition(opening[1])
        if not closing or not set(quoted.lower().split(".")) <= names:
            return f"{message[: opening.start()]}..."
        position = opening.end() + len(quoted) + 1
    return message
