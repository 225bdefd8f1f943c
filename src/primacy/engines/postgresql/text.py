"""Converts between a server's bytes and text without loss, whether or not they are UTF-8.

The names of databases, roles and other shared objects have no recorded encoding, and neither has
anything in a SQL_ASCII database. A byte that is not UTF-8 becomes the replacement character and two
hexadecimal digits. Unlike a surrogate, that can be printed and stored in any record.

This module imports no driver.
"""

import re

_MARK = "\N{REPLACEMENT CHARACTER}"
# Matches a byte that is not UTF-8, which decoding has turned into a surrogate, and a real
# replacement character that would be mistaken for an escape.
_TO_ESCAPE = re.compile(f"[\udc80-\udcff]|{_MARK}(?=[89A-F][0-9A-F])")
_ESCAPED = re.compile(f"{_MARK}([89A-F][0-9A-F])".encode())


def decoded(data: bytes) -> str:
    """Convert bytes to text. For example, `b"caf\\xe9"` becomes `caf`, the mark and `E9`."""
    return _TO_ESCAPE.sub(_escaped, data.decode(errors="surrogateescape"))


def _escaped(match: re.Match[str]) -> str:
    return "".join(f"{_MARK}{byte:X}" for byte in match[0].encode(errors="surrogateescape"))


def encoded(text: str) -> bytes:
    """Return the bytes from which `decoded` has made `text`."""
    data = text.encode(errors="surrogateescape")
    return _ESCAPED.sub(lambda match: bytes.fromhex(match[1].decode()), data)
