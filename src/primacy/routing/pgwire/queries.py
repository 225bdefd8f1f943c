"""Encodes and decodes the messages that carry statements and their results. No I/O.

Invalid input raises `Corrupt`.

A function whose name begins with `decode` takes a message's body, without its type and length,
unless it says otherwise. A *format* is 0 for text and 1 for binary. In `Values`, None is NULL.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from primacy.routing.pgwire.messages import HEADER, SYNC, decode_values, message, violation

Values = Sequence[bytes | None]

PARSE_COMPLETE = message(b"1")
BIND_COMPLETE = message(b"2")
CLOSE_COMPLETE = message(b"3")
NO_DATA = message(b"n")
SUSPENDED = message(b"s")
EMPTY_QUERY = message(b"I")
COPY_DONE = message(b"c")
DESCRIBE_PORTAL = message(b"D", b"P\0")
EXECUTE_AND_SYNC = message(b"E", bytes(5)) + SYNC
"""This and `DESCRIBE_PORTAL` are for the unnamed portal."""

# The members of `Field` after its name.
_FIELD = struct.Struct("!IhIhih")
_LENGTH = struct.Struct("!i")
_NULL = _LENGTH.pack(-1)


class Field(NamedTuple):
    """One column of a RowDescription. The defaults describe a computed column of type `text`."""

    name: bytes
    table: int = 0
    position: int = 0
    type: int = 25
    size: int = -1
    modifier: int = -1
    format: int = 0


class Parse(NamedTuple):
    name: bytes
    text: bytes
    types: tuple[int, ...]


class Bind(NamedTuple):
    portal: bytes
    statement: bytes
    formats: tuple[int, ...]
    values: Values
    result_formats: tuple[int, ...]
    encoded: bytes = b""
    """The three previous fields as they arrived. Clear it when changing one of them."""

    def __bytes__(self) -> bytes:
        names = b"%b\0%b\0" % (self.portal, self.statement)
        values = encode_values(self.values)
        return message(b"B", names, _shorts(self.formats), values, _shorts(self.result_formats))


def _shorts(numbers: Sequence[int]) -> bytes:
    return struct.pack(f"!H{len(numbers)}H", len(numbers), *numbers) if numbers else b"\0\0"


def _counted(body: bytes, offset: int, code: str) -> tuple[tuple[int, ...], int]:
    """Decode a counted list of integers with the `struct` format `code`, and return its end too."""
    try:
        if not (count := body[offset] << 8 | body[offset + 1]):
            return (), offset + 2
        layout = f"!{count}{code}"
        return struct.unpack_from(layout, body, offset + 2), offset + 2 + struct.calcsize(layout)
    except IndexError, struct.error:
        raise violation("insufficient data left in message") from None


def _strings(body: bytes, count: int) -> list[bytes]:
    """The first `count` strings, and then the rest."""
    parts = body.split(b"\0", count)
    if len(parts) <= count:
        raise violation("invalid string in message")
    return parts


def _check_end(rest: object) -> None:
    """Raise if anything is left of a message. `rest` is the remaining bytes, or their number."""
    if rest:
        raise violation("invalid message format")


def decode_query(body: bytes) -> bytes:
    text, rest = _strings(body, 1)
    _check_end(rest)
    return text


def decode_parse(body: bytes) -> Parse:
    name, text, rest = _strings(body, 2)
    types, end = _counted(rest, 0, "I")
    _check_end(len(rest) - end)
    return Parse(name, text, types)


def decode_bind(body: bytes) -> Bind:
    portal, statement, rest = _strings(body, 2)
    formats, offset = _counted(rest, 0, "H")
    values = decode_values(rest, offset)
    # Skip the values: their count, a length for each, and their bytes.
    offset += 2 + 4 * len(values) + sum(map(len, filter(None, values)))
    result_formats, end = _counted(rest, offset, "H")
    _check_end(len(rest) - end)
    if max(formats + result_formats, default=0) > 1:
        raise violation("unsupported format code")
    return Bind(portal, statement, formats, values, result_formats, rest)


def decode_target(body: bytes) -> tuple[bool, bytes]:
    """For Describe and Close: whether it names a portal, and the name."""
    if body[:1] not in (b"S", b"P"):
        raise violation("invalid subtype of a Describe or Close message")
    return body[:1] == b"P", decode_query(body[1:])


def decode_execute(body: bytes) -> tuple[bytes, int]:
    """The portal, and the limit on its rows, which is 0 for none."""
    portal, rest = _strings(body, 1)
    _check_end(len(rest) - 4)
    return portal, max(int.from_bytes(rest, signed=True), 0)


def each_format(formats: Sequence[int], count: int) -> Sequence[int]:
    """Return a format for each of `count` values.

    A Bind has no format if all are text, one that applies to all, or one for each.
    """
    if len(formats) == count:
        return formats
    if len(formats) > 1:
        raise violation(f"a Bind message has {len(formats)} formats for {count} values")
    return (formats[0] if formats else 0,) * count


def encode_values(values: Values) -> bytes:
    pack = _LENGTH.pack
    parts = [_NULL if each is None else pack(len(each)) + each for each in values]
    return len(parts).to_bytes(2) + b"".join(parts)


def data_rows(rows: Iterable[Values]) -> bytes:
    pack = HEADER.pack
    # 68 is the message type D.
    return b"".join([pack(68, len(body) + 4) + body for body in map(encode_values, rows)])


def decode_rows(chunk: bytes) -> list[list[bytes | None]]:
    """Decode complete DataRow messages that a server has sent."""
    rows = []
    unpack = _LENGTH.unpack_from
    offset = 0
    while offset < len(chunk):
        row: list[bytes | None] = []
        # The number of columns follows the five bytes of the header.
        count = chunk[offset + 5] << 8 | chunk[offset + 6]
        offset += 7
        for _ in range(count):
            (length,) = unpack(chunk, offset)
            offset += 4
            if length < 0:
                row.append(None)
            else:
                row.append(chunk[offset : (offset := offset + length)])
        rows.append(row)
    return rows


def first_messages(chunk: bytes, start: int, count_max: int) -> tuple[int, int]:
    """Count up to `count_max` complete messages from `start`. Also returns where they end."""
    count = 0
    unpack = _LENGTH.unpack_from
    while start < len(chunk) and count < count_max:
        start += unpack(chunk, start + 1)[0] + 1
        count += 1
    return count, start


def row_description(fields: Sequence[Field]) -> bytes:
    parts = (each.name + b"\0" + _FIELD.pack(*each[1:]) for each in fields)
    return message(b"T", len(fields).to_bytes(2), *parts)


def decode_fields(body: bytes) -> tuple[Field, ...]:
    fields = []
    offset = 2
    try:
        for _ in range(int.from_bytes(body[:2])):
            end = body.index(b"\0", offset)
            fields.append(Field(body[offset:end], *_FIELD.unpack_from(body, end + 1)))
            offset = end + 1 + _FIELD.size
    except ValueError, struct.error:
        raise violation("invalid row description") from None
    return tuple(fields)


def parameter_description(types: Sequence[int]) -> bytes:
    return message(b"t", struct.pack(f"!H{len(types)}I", len(types), *types))


def decode_parameter_types(body: bytes) -> tuple[int, ...]:
    return _counted(body, 0, "I")[0]


def command_complete(tag: bytes) -> bytes:
    # 67 is the message type C.
    return HEADER.pack(67, len(tag) + 5) + tag + b"\0"


def copy_response(kind: bytes, width: int) -> bytes:
    """CopyInResponse (G) or CopyOutResponse (H) for a textual format."""
    return message(kind, b"\0", _shorts((0,) * width))


def decode_notice(body: bytes) -> dict[bytes, bytes]:
    """The fields of an ErrorResponse or a NoticeResponse, by their letters."""
    return {each[:1]: each[1:] for each in body.split(b"\0") if each}


def notice(kind: bytes, fields: dict[bytes, bytes]) -> bytes:
    """Return an ErrorResponse (E) or a NoticeResponse (N) with these fields."""
    parts = (code + value.replace(b"\0", b"") + b"\0" for code, value in fields.items())
    return message(kind, *parts, b"\0")
