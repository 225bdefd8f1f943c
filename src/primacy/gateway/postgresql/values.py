"""Converts between PostgreSQL's encodings of values and what the planner works with. No I/O.

A value that a shard has sent can always be turned back into exactly the same text.

There are two directions, and types are given by their OIDs in both:

- The shards' rows arrive as text. `loader` turns a value into one that the planner can sort and
  add, and `text_of` turns it back. `_Float`, `_Bytes` and `_List` carry their original text for
  that.
- A client's parameters go to the shards as they were encoded. `value_of` decodes one, from text or
  binary, only where the planner needs it, as for a shard key.
"""

import re
import struct
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Any, Self
from uuid import UUID

from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Encoded

BOOL, BYTEA, INT8, INT2, INT4, TEXT, OID, FLOAT4, FLOAT8 = 16, 17, 20, 21, 23, 25, 26, 700, 701
NAME, BPCHAR, VARCHAR, DATE, TIMESTAMP, TIMESTAMPTZ = 19, 1042, 1043, 1082, 1114, 1184
NUMERIC, UUID_TYPE, JSON, JSONB = 1700, 2950, 114, 3802
UNKNOWN = object()
"""The value of a parameter that only a server can read."""

_ELEMENTS = {
    1001: BYTEA,
    1003: NAME,
    1005: INT2,
    1007: INT4,
    1009: TEXT,
    1014: BPCHAR,
    1015: VARCHAR,
    1016: INT8,
    1028: OID,
    1115: TIMESTAMP,
    1182: DATE,
    1185: TIMESTAMPTZ,
    1231: NUMERIC,
    2951: UUID_TYPE,
}
"""By the OID of an array type, that of its elements."""
_ELEMENT = re.compile(rb'"((?:[^"\\]++|\\.)*)"|([^\s",{}\\]++)', re.DOTALL)
_FLAT_ARRAY = re.compile(rb"\{(?:(?:%b)(?:,(?:%b))*)?\}" % ((_ELEMENT.pattern,) * 2), re.DOTALL)
_MOMENT = re.compile(
    r"(\d+)-(\d\d)-(\d\d)(?: (\d\d):(\d\d):(\d\d)(?:\.(\d+))?(?:([+-])([\d:]+))?)?( BC)?"
)
"""A date, with an optional time, fraction, offset and era: `2024-05-01 12:00:00.5+02 BC`."""
_EPOCH = datetime(2000, 1, 1)  # noqa: DTZ001 - it is also that of timestamps without a zone.
_CYCLE_DAYS = 146_097
"""The calendar repeats after 400 years."""


# Values from the shards.


class _Float(float):
    text: bytes


class _Bytes(bytes):
    text: bytes


class _List(list[Any]):
    text: bytes


class Moment(str):
    """A date or timestamp that sorts by time, also where Python has no such date."""

    @cached_property
    def _microseconds(self) -> float:
        if self.endswith("infinity"):
            return float(self)
        if (found := _MOMENT.fullmatch(self)) is None:
            raise refused("dates are sorted across shards only in ISO style", "Reset DateStyle.")
        year, month, day, hour, minute, second = (int(each or 0) for each in found.groups()[:6])
        # Python knows only the years 1 to 9999, so whole cycles are counted apart. 1 BC is year 0.
        cycles, year = divmod(1 - year if found[10] else year, 400)
        days = cycles * _CYCLE_DAYS + date(year + 400, month, day).toordinal()
        parts = zip((found[9] or "0").split(":"), (3600, 60, 1), strict=False)
        offset = sum(int(each) * unit for each, unit in parts) * (-1 if found[8] == "-" else 1)
        seconds = days * 86_400 + hour * 3600 + minute * 60 + second - offset
        return seconds * 10**6 + int((found[7] or "").ljust(6, "0"))

    def __lt__(self, other: Any) -> bool:
        return bool(self._microseconds < other._microseconds)

    def __gt__(self, other: Any) -> bool:
        return bool(self._microseconds > other._microseconds)

    def astimezone(self, _zone: object) -> Self:
        """The planner calls this before it compares two instants."""
        return self


def _keeping_text(kind: type[Any], parse: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    """Return a loader whose values remember their text. What it cannot parse stays a string."""

    def load(text: bytes) -> Any:
        try:
            value = kind(parse(text))
        except ValueError:
            return text.decode()
        value.text = text
        return value

    return load


def _bytea(text: bytes) -> bytes:
    if text.startswith(b"\\x"):
        return bytes.fromhex(text[2:].decode())
    return re.sub(
        rb"\\([0-3][0-7]{2}|\\)", lambda m: bytes([int(m[1], 8)]) if len(m[1]) > 1 else m[1], text
    )


def _text_array(text: bytes, element: Callable[[bytes], Any]) -> list[Any]:
    """Raises `ValueError` unless it has one dimension and is written as a server would write it."""
    if not _FLAT_ARRAY.fullmatch(text):
        raise ValueError
    return [
        None if bare.upper() == b"NULL" else element(bare or re.sub(rb"(?s)\\(.)", rb"\1", quoted))
        for quoted, bare in _ELEMENT.findall(text)
    ]


def _decimal(text: bytes) -> Decimal:
    return Decimal(text.decode())


_LOADERS: dict[int, Callable[[bytes], Any]] = {
    **dict.fromkeys((INT2, INT4, INT8, OID), int),
    **dict.fromkeys((FLOAT4, FLOAT8), _keeping_text(_Float, float)),
    **dict.fromkeys((DATE, TIMESTAMP, TIMESTAMPTZ), lambda text: Moment(text, "utf-8")),
    # Arrays of names and texts, and then arrays of integers. See `_ELEMENTS`.
    **dict.fromkeys((1003, 1009), _keeping_text(_List, lambda t: _text_array(t, bytes.decode))),
    **dict.fromkeys((1007, 1016, 1028), _keeping_text(_List, lambda t: _text_array(t, int))),
    BOOL: b"t".__eq__,
    BYTEA: _keeping_text(_Bytes, _bytea),
    NUMERIC: _decimal,
}


def loader(oid: int) -> Callable[[bytes], Any]:
    """Reads the text of a type. The types that the planner does not compute with stay text."""
    return _LOADERS.get(oid, bytes.decode)


def text_of(value: Any) -> bytes | None:
    """The text of a value from `loader`, or of one that the planner has computed."""
    if isinstance(value, str):
        return value.encode()
    if value is None:
        return None
    if isinstance(value, int):
        return (b"f", b"t")[value] if isinstance(value, bool) else b"%d" % value
    if isinstance(value, _Float | _Bytes | _List):
        return value.text
    if isinstance(value, float):
        return _float_text(value).encode()
    if isinstance(value, bytes):
        return b"\\x" + value.hex().encode()
    if isinstance(value, list | tuple):
        items = (each and re.sub(rb'["\\]', rb"\\\g<0>", each) for each in map(text_of, value))
        return b"{%b}" % b",".join(b"NULL" if each is None else b'"%b"' % each for each in items)
    return (format(value, "f") if isinstance(value, Decimal) else str(value)).encode()


def _float_text(value: float) -> str:
    exact = Decimal(repr(value))
    if not exact.is_finite():
        return str(exact)
    if exact.adjusted() == 15:  # Python changes to an exponent one digit later.
        return format(exact.normalize(), "e")
    return repr(value).removesuffix(".0")


def type_of(value: object) -> int:
    """The type of a parameter that the planner has made. 0 leaves it to the server."""
    if isinstance(value, bool):
        return BOOL
    if isinstance(value, int):
        sizes = ((16, INT2), (32, INT4), (64, INT8))
        return next((oid for bits, oid in sizes if value.bit_length() < bits), NUMERIC)
    kinds = ((float, FLOAT8), (Decimal, NUMERIC), (bytes, BYTEA))
    return next((oid for kind, oid in kinds if isinstance(value, kind)), 0)


def _integer_encoder(size: int) -> Callable[[bytes], bytes]:
    return lambda text: int(text).to_bytes(size, signed=True)


BINARY_ENCODERS: dict[int, Callable[[bytes], bytes]] = {
    **dict.fromkeys((TEXT, VARCHAR, BPCHAR, NAME, JSON), bytes),
    INT2: _integer_encoder(2),
    INT4: _integer_encoder(4),
    INT8: _integer_encoder(8),
    BOOL: lambda text: b"\1" if text == b"t" else b"\0",
    FLOAT8: lambda text: struct.pack("!d", float(text)),
    BYTEA: _bytea,
    UUID_TYPE: lambda text: UUID(text.decode()).bytes,
    # Binary jsonb is its text after a version byte.
    JSONB: b"\1".__add__,
}
"""From text to binary. A server converts the other types."""


# Parameters from clients.


class Parameter(Encoded):
    """A value of a Bind message."""

    __slots__ = ("base_type", "data", "format", "type")

    def __init__(self, oid: int, data: bytes | None, format_code: int, base_type: int = 0) -> None:
        """`base_type` is a built-in type that is encoded alike, if the type is the user's."""
        self.type = oid
        self.data = data
        self.format = format_code
        self.base_type = base_type or oid

    @property
    def value(self) -> object:
        return None if self.data is None else value_of(self.base_type, self.data, self.format)


def value_of(oid: int, data: bytes, format_code: int) -> object:
    """What the server will read, or `UNKNOWN` if there is any doubt."""
    readers = _BINARY_READERS if format_code else _TEXT_READERS
    try:
        if oid in readers:
            return readers[oid](data)
        read = readers[_ELEMENTS[oid]]
        return _binary_array(data, read) if format_code else _text_array(data, read)
    except ValueError, ArithmeticError, LookupError, struct.error:
        return UNKNOWN


def _binary_array(data: bytes, element: Callable[[bytes], Any]) -> list[Any]:
    dimensions = int.from_bytes(data[:4])
    values = []
    # Skip the header of 12 bytes, and the length and lower bound of each dimension.
    offset = 12 + 8 * dimensions
    while offset < len(data):
        (length,) = struct.unpack_from("!i", data, offset)
        offset += 4 + max(length, 0)
        values.append(None if length < 0 else element(data[offset - length : offset]))
    return values


def _binary_numeric(data: bytes) -> Decimal:
    """Decode a numeric, whose digits are in base 10000. The sign 0x4000 is negative."""
    count, weight, sign, scale = struct.unpack_from("!HhHH", data)
    digits = "".join(f"{each:04d}" for each in struct.unpack_from(f"!{count}H", data, 8)) or "0"
    exponent = 4 * (weight + 1 - count)
    if sign not in (0, 0x4000) or digits[max(len(digits) + exponent + scale, 0) :].strip("0"):
        raise ValueError  # It is not finite, or the server would cut off digits.
    return Decimal(f"{'-' if sign else ''}{digits}e{exponent}")


@dataclass(frozen=True, slots=True)
class _Time:
    """A time as text. Only a time key accepts it, as a text key would get the server's spelling."""

    text: str

    def __str__(self) -> str:
        return self.text


def _time_reader(pattern: str) -> Callable[[bytes], _Time]:
    """Return a reader that accepts a time only if its text matches `pattern`."""

    def read(text: bytes) -> _Time:
        if not re.fullmatch(pattern, found := text.decode(), re.ASCII):
            raise ValueError
        return _Time(found)

    return read


def _binary_time(data: bytes, offset: str = "") -> _Time:
    return _Time(f"{_EPOCH + timedelta(microseconds=_signed(data))}{offset}")


def _signed(data: bytes) -> int:
    return int.from_bytes(data, signed=True)


_STRING_READERS: dict[int, Callable[[bytes], Any]] = {
    **dict.fromkeys((TEXT, VARCHAR, NAME), bytes.decode),
    BPCHAR: lambda data: data.decode().rstrip(" "),
}
_TEXT_READERS: dict[int, Callable[[bytes], Any]] = {
    **_STRING_READERS,
    **dict.fromkeys((INT2, INT4, INT8), int),
    BOOL: lambda text: text.strip().lower().startswith((b"t", b"y", b"on", b"1")),
    UUID_TYPE: lambda text: UUID(text.decode()),
    TIMESTAMPTZ: _time_reader(".*"),
    NUMERIC: _decimal,
    BYTEA: _bytea,
    DATE: _time_reader(r"\d{4}-\d\d-\d\d"),
    TIMESTAMP: _time_reader(r"\d{4}-\d\d-\d\d([ T][\d:.]+)?"),
}
_BINARY_READERS: dict[int, Callable[[bytes], Any]] = {
    **_STRING_READERS,
    **dict.fromkeys((INT2, INT4, INT8), _signed),
    # A binary boolean is one byte, which is true unless it is 0.
    BOOL: any,
    NUMERIC: _binary_numeric,
    BYTEA: bytes,
    UUID_TYPE: lambda data: UUID(bytes=data),
    DATE: lambda data: _EPOCH.date() + timedelta(days=_signed(data)),
    TIMESTAMP: _binary_time,
    TIMESTAMPTZ: lambda data: _binary_time(data, "+00"),
}
