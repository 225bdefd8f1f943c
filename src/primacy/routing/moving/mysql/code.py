"""Separates the code of a MySQL statement from its strings, numbers and comments. No I/O.

The patterns are built from the lexer's fragments, and work on the bytes that a client sends.

A `Reader` is used in four steps:

1. `normalised` exposes the contents of executable comments, such as `/*!50000 ... */`.
2. `code` replaces literals and comments with spaces.
3. `pieces` splits the result into statements.
4. `terms` lists the words of one. For `SET @a = f('x')`, those are `SET`, `a` with the prefix `@`
   and the follower `=`, and `f` with the follower `(`.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from primacy.sqlwire import lexer

CARRIED_BYTES_MAX = 256
"""A longer word is a hexadecimal literal, since a name has at most 64 characters."""
REPLACEMENT = b"\x80\x80"
"""Stands for a character whose second byte could be misread."""

_WORD = lexer.WORD_CHARACTER
_TWO_BYTES = re.compile(rb"[\x81-\xfe][\x40-\xfe]")
_SHIFT_JIS = re.compile(rb"[\x81-\x9f\xe0-\xfc][\x40-\xfc]")
_MULTIBYTE = {b"big5": _TWO_BYTES, b"gbk": _TWO_BYTES, b"gb18030": _TWO_BYTES}
_MULTIBYTE |= {b"sjis": _SHIFT_JIS, b"cp932": _SHIFT_JIS}
"""The character sets in which a character's second byte can look like a backslash or backtick."""
_NOT_ASCII = re.compile(rb"[\x80-\xff]++")
_LAST_WORD = re.compile(rf"(?:{_WORD}|[@./:-])*+".encode())


class Term(NamedTuple):
    """A name, a keyword or a user variable."""

    name: bytes
    """Without quotes, in the case in which it was written."""
    keyword: bytes
    """In lower case. It is empty if the term is quoted, qualified or a variable."""
    prefix: bytes
    """`.` after a qualifier, `@`, `@@`, or nothing."""
    follower: bytes
    """`(`, `=`, `:=`, or nothing."""


@dataclass(frozen=True, slots=True, eq=False)
class Reader:
    """Reads text as one session's server does. Get it from `reader_for`."""

    syntax: lexer.Syntax
    charset: bytes
    _code: re.Pattern[bytes]
    _terms: re.Pattern[bytes]
    _pieces: re.Pattern[bytes]
    _closed: re.Pattern[bytes]

    def normalised(self, text: bytes) -> bytes:
        """Blank the marks of executable comments, and ambiguous bytes. The length is kept."""
        if self.charset in _MULTIBYTE:
            text = _MULTIBYTE[self.charset].sub(REPLACEMENT, text)
        if b"*!" not in text and b"*M!" not in text:
            return text
        changed = bytearray(text)
        for token in lexer.enclosed_tokens(text.decode("latin-1"), self.syntax):
            if token.is_blank:
                changed[token.start : token.end] = b" " * len(token.text)
        return bytes(changed)

    def code(self, normalised: bytes) -> bytes:
        """Replace each comment, and each literal or run of literals, with a space."""
        return b" ".join(self._code.findall(normalised))

    def terms(self, code: bytes, *, is_distinct: bool = False) -> list[Term]:
        """List the terms of the code in order. `is_distinct` leaves repetitions out."""
        found = self._terms.findall(code)
        return [_term(*each) for each in (dict.fromkeys(found) if is_distinct else found)]

    def pieces(self, normalised: bytes) -> list[bytes]:
        """Split text or code at its semicolons."""
        return self._pieces.findall(normalised) if b";" in normalised else [normalised]

    def cut(self, part: bytes) -> tuple[bytes, bytes]:
        """Split a part of a long statement before its last token, which may be incomplete.

        Return the complete tokens, and the text to put before the next part. A long unfinished
        string or comment is shortened to what is needed to find its end.
        """
        if self.charset in _MULTIBYTE:
            part = _MULTIBYTE[self.charset].sub(REPLACEMENT, part)
        closed = self._closed.match(part)
        end = closed.end() if closed else 0
        # The part ends inside a comment, a string or a quoted name. Carry its opening over, and a
        # last byte that may affect the next one: the `*` of `*/`, a backslash, or half a character.
        if rest := part[end:]:
            if rest.startswith((b"/*", b"--", b"#")):
                return part[:end], rest[:2] + b" " + rest[2:][-1:]
            is_escaping = (len(rest) - len(rest.rstrip(b"\\"))) % 2
            last = b"\\" if is_escaping else rest[-1:] if rest[-1] > 0x80 else b""
            return part[:end], rest if len(rest) <= CARRIED_BYTES_MAX else rest[:1] + last
        # Match backwards from the end, to find a word that the next part may continue.
        word = _LAST_WORD.match(part[: -CARRIED_BYTES_MAX - 1 : -1])
        size = word.end() if word and not part.endswith(b"*/") else 0
        if size == CARRIED_BYTES_MAX:
            # This stands for the beginning of a long hexadecimal literal.
            return part, b"0x0"
        return part[: len(part) - size], part[len(part) - size :]


@lru_cache(maxsize=200)
def reader_for(
    engine: str,
    version: int | None = None,
    charset: bytes = b"utf8",
    *,
    has_escapes: bool = True,
    has_ansi_quotes: bool = False,
) -> Reader:
    """Build the reader for one combination of server and settings.

    `version` is written as in executable comments, such as 80402. The four patterns are those of
    `code`, `terms`, `pieces` and `cut`, in this order.
    """
    options = {"backslash_escapes": has_escapes, "ansi_quotes": has_ansi_quotes}
    # Only a routine in another language can have MySQL's dollar quotes, which would add a group.
    rules = lexer.syntax("mariadb", **options)
    name, string, comment = rules.quoted_name, rules.string, rules.comment
    number = rf"(?:0[xb][0-9a-fA-F]++|(?>{lexer.NUMBER}))(?!{_WORD})"
    # `plain` is a character that cannot begin a literal, a quoted name or a comment. `ordinary`
    # only looks like a literal, as do the digits in `t1`. `data` is a real literal or comment, and
    # `more_values` the rest of a list of literals, which is skipped in one step. `block` is a
    # complete comment, or the mark of an executable one.
    plain = r"""[^-/#'"`0-9]"""
    ordinary = rf"{name}|(?<=@){string}|(?<={_WORD}|\.)[0-9]++"
    more_values = rf"(?:[ \n,()]++(?:-?[0-9.]++(?=[,)])|{string}|NULL(?=[,)]))){{0,200}}"
    data = rf"{string}|{comment}|{number}|(?:/\*|{rules.opening}).*+"
    block = rf"{rules.block_comment}|{rules.line_comment}(?=\n)|/\*M?!"
    patterns = (
        rf"({plain}*+(?:(?:{ordinary}|(?!{data}).){plain}*+)*)(?:(?:{data}){more_values}|\Z)",
        rf"(?:(@(?!@))((?:{_WORD}|\.)++|{name}|{string})|(@@|\.|)\s*+({_WORD}++|{name}))"
        r"\s*+(\(|:?=|)",
        rf"""(?:[^;'"`/#-]++|{rules.not_code}|[^;])+""",
        rf"""(?:[^'"`/#-]++|{string}|{name}|{block}|/(?!\*)|(?!{rules.line_comment})-)*""",
    )
    return Reader(
        lexer.syntax(engine, server_version=version, **options),
        charset,
        *(re.compile(each.encode(), re.DOTALL) for each in patterns),
    )


def _term(at: bytes, variable: bytes, prefix: bytes, word: bytes, follower: bytes) -> Term:
    """Build a term from the groups of its pattern. Either `variable` or `word` is empty."""
    text = variable or word
    if (quote := text[:1]) in b"`'\"":
        return Term(text[1:-1].replace(quote * 2, quote), b"", at or prefix, follower)
    return Term(text, b"" if at or prefix else text.lower(), at or prefix, follower)


def folded(name: bytes) -> bytes:
    """Return a form of a name that depends neither on its case nor on its character set."""
    return name.lower() if name.isascii() else _NOT_ASCII.sub(b"?", name.lower())


def quoted(name: bytes) -> bytes:
    return b"`%b`" % name.replace(b"`", b"``")
