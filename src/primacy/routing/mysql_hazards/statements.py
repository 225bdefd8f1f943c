"""Splits SQL text into statements, also within stored code, blocks and dynamic SQL. No I/O.

Of dynamic SQL, only the literal text of PREPARE and EXECUTE IMMEDIATE is read. *Stored code* means
procedures, functions, triggers and events.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from primacy.sqlwire import lexer
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import split_at_commas

_DATA = re.compile(r"\s*+(insert|replace|update|delete|select|show)\s", re.IGNORECASE)
_STORED_HEAD = re.compile(
    r"(CREATE|ALTER) (OR REPLACE )?(DEFINER (\S+ ){2,6})?(AGGREGATE )?"
    r"(PROCEDURE|FUNCTION|PACKAGE|TRIGGER .*? EACH ROW|EVENT( .*? DO)?) "
)
_VERB = re.compile(
    r"(?<!\S)(?<!CHARACTER )(SELECT|(SET|CREATE|ALTER|DROP|RENAME|GRANT|REVOKE|USE|PREPARE|EXECUTE"
    r"|INSERT|REPLACE|UPDATE|DELETE|LOAD|SHOW|SIGNAL|RESIGNAL)(?! \( )) "
)
"""The first word of a statement, as opposed to a function or a type of the same name."""
_DYNAMIC = re.compile(r"(PREPARE \S+ FROM|EXECUTE IMMEDIATE) (\( |_\w+ )*(?=\? (\) )*($|USING ))")
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "0": "\0"}


class Statement(NamedTuple):
    code: Sequence[Token]
    """Its tokens from the verb on, without comments. Their offsets are those in the whole text."""
    words: str
    """The same as `spelled` gives them."""
    is_stored: bool
    """It follows the head of stored code, and so may be part of its body."""


def spelled(code: Sequence[Token]) -> str:
    """Return one word for each token, each followed by a space, for patterns to match.

    `alter table t comment 'x'` becomes `ALTER TABLE T COMMENT ? `. A number becomes `0`. A quoted
    or qualified name becomes `?` like a string, so that it cannot be mistaken for a keyword.
    """
    befores = ("", *(each.text for each in code))
    return "".join(f"{_word(each, before)} " for each, before in zip(code, befores, strict=False))


def _word(token: Token, before: str) -> str:
    if token.kind == "number":
        return "0"
    is_plain = token.kind in ("word", "symbol") and token.text.isascii()
    return token.text.upper() if is_plain and token.text.isprintable() and before != "." else "?"


def tokens_from(offset: int, words: str, code: Sequence[Token]) -> Sequence[Token]:
    """Return the tokens of `code` from an offset in its spelled form."""
    return code[words.count(" ", 0, offset) :]


def code_of(text: str, syntax: lexer.Syntax) -> list[Token]:
    return [each for each in lexer.tokens(text, syntax) if not each.is_blank]


def statements_in(text: str, syntax: lexer.Syntax) -> Iterator[Statement]:
    """Yield the statements, except plain queries and writes, which may be too long to read.

    `SET STATEMENT a = 1 FOR ...` gives two, of which the first is `SET a = 1`.
    """
    is_stored = False
    for piece in re.finditer(rf"""(?s)(?:[^;'"`/#$-]++|{syntax.not_code}|[^;])+""", text):
        if _DATA.match(piece[0]):
            continue
        code = _moved(code_of(piece[0], syntax), range(piece.start(), piece.end() + 1))
        if head := _STORED_HEAD.match(spelled(code)):
            code, is_stored = tokens_from(head.end(), head.string, code), True
        if (code := _from_verb(code)) and spelled(code[:2]) == "SET STATEMENT ":
            end = next((at for at, each in enumerate(code) if each.keyword == "FOR"), len(code))
            settings, code = [code[0], *code[2:end]], code[end + 1 :]
            yield Statement(settings, spelled(settings), is_stored)
        words = spelled(code)
        if not (dynamic := _DYNAMIC.match(words)):
            yield Statement(code, words, is_stored)
        elif (literal := tokens_from(dynamic.end(), words, code)[0]).kind == "string":
            value, offsets = unquoted(literal, syntax)
            for each in statements_in(value, syntax):
                yield Statement(_moved(each.code, offsets), each.words, is_stored or each.is_stored)


def _from_verb(code: Sequence[Token]) -> Sequence[Token]:
    """Skip what precedes a statement in a block, such as `IF (SELECT ...) THEN`."""
    words, depth, counted = spelled(code), 0, 0
    for verb in _VERB.finditer(words):
        before, counted = words[counted : verb.start()], verb.start()
        if not (depth := depth + before.count("(") - before.count(")")):
            return tokens_from(counted, words, code)
    return []


def _moved(code: Sequence[Token], offsets: Sequence[int]) -> Sequence[Token]:
    return [Token(each.kind, each.text, offsets[each.start], offsets[each.end]) for each in code]


def unquoted(literal: Token, syntax: lexer.Syntax) -> tuple[str, list[int]]:
    """Return a string's value, and the offsets of its characters and of its end."""
    escape = r"\\.|" if re.fullmatch(syntax.string, r"'\''") else ""
    doubled = re.escape(literal.text[0] * 2)
    parts = list(re.finditer(rf"(?s){escape}{doubled}|.", literal.text[1:-1]))
    value = "".join(_ESCAPES.get(each[0][1:], each[0][-1]) for each in parts)
    return value, [*(literal.start + 1 + each.start() for each in parts), literal.end - 1]


def session_assignments(statement: Statement) -> Iterator[tuple[str, Sequence[Token]]]:
    """Yield each system variable that a SET assigns for the session, with the value's tokens."""
    scope = "SESSION "
    for clause in split_at_commas(statement.code[1:]) if statement.words[:4] == "SET " else ():
        words = spelled(clause)
        if not (target := re.match(r"(?:(\w+ )|@ @ (?:(\w+ )\. )?|)(\S+ )(?:: )?= (?=.)", words)):
            continue
        scope = target[1] or scope  # A keyword such as GLOBAL applies to the later clauses too.
        if ((target[2] or "SESSION ") if words[0] == "@" else scope) in ("SESSION ", "LOCAL "):
            name = tokens_from(target.start(3), words, clause)[0].text.strip('`"').lower()
            yield name, tokens_from(target.end(), words, clause)
