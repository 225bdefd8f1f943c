"""Small JSON files whose last field is a checksum of the text before it.

In `{"version":1,"checksum":"..."}`, it is the CRC-32 of `{"version":1` in hexadecimal. Without it,
a flipped bit in a number or a name would go unnoticed. Old files lack the field, so a file without
it is accepted.
"""

import re
import zlib

import msgspec

_CHECKED = re.compile(rb'(?P<text>.*),"checksum":"(?P<checksum>.*)"}', re.DOTALL)


def encode(record: msgspec.Struct) -> bytes:
    text = msgspec.json.encode(record).removesuffix(b"}")
    return b'%b,"checksum":"%b"}' % (text, _checksum(text))


def decode[T](content: bytes, kind: type[T]) -> T:
    """Raises `msgspec.DecodeError` if the content is damaged."""
    match = _CHECKED.fullmatch(content)
    if match is not None and match["checksum"] != _checksum(match["text"]):
        raise msgspec.DecodeError("its checksum is wrong")
    try:
        return msgspec.json.decode(content, type=kind)
    except UnicodeError as error:
        raise msgspec.DecodeError(str(error)) from error


def _checksum(text: bytes) -> bytes:
    return b"%08x" % zlib.crc32(text)
