"""Lets a PyMySQL connection read text that is not UTF-8.

A server labels all text with the connection's character set, but copies binary literals and some
latin1 text unchanged into process lists, errors and definitions. PyMySQL would raise
`UnicodeDecodeError` in the middle of such a result, and has no option for it.

This module therefore registers a codec that never fails, and makes it the connection's encoding.
"""

import codecs
import re
from typing import Any

_ENCODING = "primacy_server_text"
_QUOTED = re.compile(rb"`[^`]*+`|'((?:[^'\\]++|\\.|'')*+)'", re.DOTALL)
"""A quoted name, which is skipped, or a string literal, whose content is the group."""
_ESCAPE = re.compile(rb"\\(.)|'(')", re.DOTALL)
_ESCAPED = {b"0": b"\0", b"n": b"\n", b"r": b"\r", b"Z": b"\x1a"}
"""The escapes that a server writes, beside those of a quote and a backslash."""


def accept_any_text(connection: object, *, is_on: bool = True) -> None:
    """Decode the connection's results with `readable` from now on, or strictly again."""
    vars(connection)["encoding"] = _ENCODING if is_on else "utf8"


def readable(text: bytes) -> str:
    """Decode a server's text. A definition stays valid SQL, and keeps its meaning.

    A string literal that is not UTF-8 becomes hexadecimal. Other invalid bytes become escapes.
    """
    try:
        return text.decode()
    except UnicodeDecodeError:
        return _QUOTED.sub(_as_hexadecimal, text).decode(errors="backslashreplace")


def _as_hexadecimal(quoted: re.Match[bytes]) -> bytes:
    """Replace a string literal that is not UTF-8 with `x'...'`. Keep any other match as it is."""
    content = quoted[1] or b""
    if content.decode(errors="ignore").encode() == content:
        return quoted[0]
    value = _ESCAPE.sub(lambda it: it[2] or _ESCAPED.get(it[1], it[1]), content)
    return b" x'%b'" % value.hex().encode()


def _decode(data: Any, _errors: str = "strict") -> tuple[str, int]:
    return readable(bytes(data)), len(data)


_CODEC = codecs.CodecInfo(codecs.utf_8_encode, _decode, name=_ENCODING)
codecs.register(lambda name: _CODEC if name == _ENCODING else None)
codecs.lookup(_ENCODING)  # The first lookup searches the disk for a module of that name.
