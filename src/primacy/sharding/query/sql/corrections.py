"""Corrects sqlglot's tokens where it reads a word or an operator differently from the engine."""

from itertools import pairwise

from sqlglot import TokenType
from sqlglot.tokenizer_core import Token

from primacy.sharding.engines import DIALECTS

# Words that sqlglot reserves, but that are ordinary names in every engine.
_UNRESERVED_WORDS = "ANTI ASOF PARTITIONED_BY QUALIFY ROLLBACK SEMI UNCACHE"
_NAMES_IN_LISTS = ("OFFSET", "WINDOW")
_LIST_MARKS = (TokenType.GROUP_BY, TokenType.COMMA)
_WRITE_MODIFIERS = ("IGNORE", "LOW_PRIORITY")
# Operators of PostgreSQL's network types and of pg_trgm, which sqlglot reads as two.
_SPLIT_OPERATORS = ("<<=", ">>=", "<%", "%>")


def corrected(text: str, found: list[Token], engine: str) -> list[Token]:
    """Return sqlglot's tokens for `text`, with these corrections.

    - A word that is no keyword in this engine or in this place becomes a name.
    - MySQL's IGNORE or LOW_PRIORITY after UPDATE or DELETE is dropped.
    - An operator that sqlglot has split becomes one token, with the type of `||`.
    - `interval` before a sign is a column's name, and does not start a literal.
    """
    dialect = DIALECTS[engine]
    kept = found[:1]
    names = f"{_UNRESERVED_WORDS} {dialect.unreserved_words}".split()
    for before, token in pairwise(found):
        word = text[token.start : token.end + 1].upper()
        if word in names or (word in _NAMES_IN_LISTS and before.token_type in _LIST_MARKS):
            token.token_type = TokenType.VAR
        elif dialect.is_mysql:
            if word in _WRITE_MODIFIERS and len(kept) == 1 and _is_write(kept[0]):
                continue
        elif text[before.start : token.end + 1] in _SPLIT_OPERATORS:
            before.token_type = TokenType.DPIPE  # It has the same precedence.
            continue
        elif before.token_type == TokenType.INTERVAL and word in ("+", "-"):
            before.token_type = TokenType.VAR
        kept.append(token)
    return kept


def _is_write(token: Token) -> bool:
    return token.token_type in (TokenType.UPDATE, TokenType.DELETE)
