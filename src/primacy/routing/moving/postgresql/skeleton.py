"""Separates SQL text from its comments, strings and quoted names, so that patterns can read it.

The skeleton of `SET "My".x = 'a;b'` is `set "0".x = '1'`. No pattern can then match inside a
string, and `name` and `string` give the original for a number.
"""

import re
from collections.abc import Iterator

from primacy.routing.moving.postgresql import known
from primacy.routing.moving.postgresql.traits import ANY
from primacy.sqlwire import lexer

WORD = rb"[a-z_\x80-\xff][\w$\x80-\xff]*+"
NAME = rb'(?:%b|"\d++")' % WORD
"""A name in a skeleton."""
ARGUMENTS_BYTES_MAX = 20_000

_LITERAL = re.compile(rb"\s*(?:(?:text|varchar)\s*)?'(\d+)'(?:\s*::\s*[\w.]+(?: varying)?)*\s*")
"""One string of a skeleton, as in `'0'`, `text '0'` or `'0'::varchar`."""
_PUNCTUATION = re.compile(rb"[][(),]")
_ESCAPE = re.compile(
    rb"''|\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))|'[^']*'",
    re.DOTALL,
)
"""In `E'...'`: a doubled quote, a backslash escape, or the gap between two parts of the string."""
# In `U&'...'`: `\0041`, `\+000041` or a doubled backslash.
_UNICODE_ESCAPE = re.compile(rb"\\(?:([0-9a-fA-F]{4})|\+([0-9a-fA-F]{6})|\\)")
_CONTROL = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}
_CONTINUED = re.compile(rb"'(\d+)'(?:\s+'\d+')+")
"""Adjacent strings, which SQL joins into one."""


def syntax(*, has_escapes: bool) -> lexer.Syntax:
    return lexer.syntax("postgresql", backslash_escapes=has_escapes)


class Skeleton:
    """`code` is in lower case, with `'0'` for a string and `"1"` for a quoted name."""

    def __init__(self, text: bytes, *, has_escapes: bool = False) -> None:
        self._has_escapes = has_escapes
        # The original strings and quoted names, with their quotes, by their number.
        self._enclosed: list[bytes] = []
        self.has_read_empty_string = False
        """Whether `string` has returned an empty value. A caller that has blanked the strings
        beforehand learns from this that their contents matter."""
        # Whether the text ends inside a string, a name or a comment.
        self.is_unclosed = False
        parts: list[bytes] = []
        end = 0
        for token in lexer.enclosed_tokens(text.decode("latin-1"), syntax(has_escapes=has_escapes)):
            before, raw = text[end : token.start].lower(), text[token.start : token.end]
            end = token.end
            if token.kind not in ("string", "quoted"):
                parts += (before, b" ")
                self.is_unclosed = token.kind == "unclosed"
                continue
            if before.endswith(b"u&"):
                before, raw = before[:-2], _UNICODE_ESCAPE.sub(_unicode, raw)
            # Quotes around a built-in function's name are dropped, so that patterns find it.
            if token.kind == "quoted" and raw[1:-1] in known.FUNCTIONS:
                parts += (before, b" ", raw[1:-1], b" ")
                continue
            parts += (
                before,
                (b"'%d'" if token.kind == "string" else b'"%d"') % len(self._enclosed),
            )
            self._enclosed.append(raw)
        self.code = b"".join(parts) + text[end:].lower()

    def name(self, word: bytes) -> bytes:
        """Return a name of the code as the server stores it."""
        if not word.startswith(b'"'):
            return word
        return self._enclosed[int(word[1:-1])][1:-1].replace(b'""', b'"')

    def string(self, number: bytes) -> bytes:
        """Return the value of the string with this number, without its quotes and escapes."""
        raw = self._enclosed[int(number)]
        if raw.startswith(b"$"):
            tag_length = raw.index(b"$", 1) + 1
            value = raw[tag_length:-tag_length]
        elif raw.startswith(b"'") and not self._has_escapes:
            value = raw[1:-1].replace(b"''", b"'")
        else:
            value = _ESCAPE.sub(_unescaped, raw[raw.index(b"'") + 1 : -1])
        self.has_read_empty_string |= not value
        return value

    def literal(self, expression: bytes) -> bytes | None:
        """Return the value of an expression that is only a string, perhaps with a cast."""
        if continued := _CONTINUED.fullmatch(expression.strip()):
            return b"".join(map(self.string, re.findall(rb"\d+", continued[0])))
        match = _LITERAL.fullmatch(expression)
        return self.string(match[1]) if match else None


def arguments(code: bytes, start: int) -> Iterator[bytes]:
    """Yield the arguments that begin at `start`. If they are too long, end with `ANY` (unknown)."""
    depth = 0
    for mark in _PUNCTUATION.finditer(code, start, start + ARGUMENTS_BYTES_MAX):
        if mark[0] in b"([":
            depth += 1
        elif depth:
            # Within brackets, a comma changes nothing and a closing bracket ends one level.
            depth -= mark[0] != b","
        else:
            yield code[start : mark.start()].strip()
            start = mark.end()
            if mark[0] != b",":
                return
    yield ANY


def _character(digits: bytes) -> bytes:
    return chr(min(int(digits, 16), 0x10FFFF)).encode(errors="replace")


def _unicode(escape: re.Match[bytes]) -> bytes:
    """Replace a Unicode escape. The token's own quote is doubled, as it would be if written out."""
    digits = escape[1] or escape[2]
    character = _character(digits) if digits else b"\\"
    return character * 2 if character == escape.string[:1] else character


def _unescaped(escape: re.Match[bytes]) -> bytes:
    """Return the bytes for one match of `_ESCAPE`."""
    octal, hexadecimal, short, long, other = escape.groups()
    if octal or hexadecimal:
        return bytes([int(octal, 8) & 0xFF if octal else int(hexadecimal, 16)])
    if short or long:
        return _character(short or long)
    if other:
        return _CONTROL.get(other, other)
    return b"'" if escape[0] == b"''" else b""  # The latter joins two parts across a line end.
