"""Turns the value of a shard key into bytes that are the same for all equal values.

The encoding preserves the order of numbers and times. It decides where rows are stored, so it
must never change for a value that it already accepts.

A column's *folding* says which differences between texts its collation ignores, such as case or
trailing spaces.
"""

import re
from collections.abc import Iterable
from contextvars import ContextVar
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Literal, assert_never
from uuid import UUID

import msgspec

from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.collations import Folding, fold, folding_of

Kind = Literal["number", "text", "bytes", "uuid", "date", "time", "instant", "dynamic"]

KEY_BYTES_MAX = 4096
SESSION_IS_IN_UTC = ContextVar("session_is_in_utc", default=True)
"""If false, only a server can tell which instant a time without an offset stands for."""
_EXPONENT_MAX = 4999
# The first byte of an encoded key. Their order puts numbers before text, and text before bytes.
_NEGATIVE = b"1"
_ZERO = b"2"
_POSITIVE = b"3"
_TEXT = b"t"
_BYTES = b"x"
_COMPLEMENT = bytes.maketrans(b"0123456789", b"9876543210")
_NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,9})?\s*", re.ASCII)
_TIME = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d:\d\d(:\d\d(\.\d{1,6})?)? ?(Z|[+-][\d:]+)?)?")

_SERVER_TYPES: dict[str, Kind] = {
    r"(tiny|small|medium|big)?int(eger)?( unsigned)?|(numeric|decimal)( unsigned)?": "number",
    r"(var|bp)?char|character( varying)?|(tiny|medium|long|ci)?text": "text",
    r"bytea|(var)?binary": "bytes",
    r"uuid": "uuid",
    r"date": "date",
    r"datetime|timestamp without time zone": "time",
    r"timestamp with time zone": "instant",
}


class InvalidKey(Rejected):
    """The shard of a value cannot be determined."""


class KeyType(msgspec.Struct, frozen=True, omit_defaults=True):
    """How the database converts and compares the values of a key column."""

    kind: Kind
    """SQLite columns without text affinity are "dynamic". An "instant" has a time zone."""
    folding: Folding = "exact"
    scale: int | None = None
    """The fractional digits that the column keeps, or the length of a padded binary column."""

    def encode(self, value: object) -> bytes:
        """Raises `InvalidKey` for NULL and for a value that the database would round or refuse."""
        try:
            if type(value) is int and self.kind in ("number", "dynamic"):
                # A shortcut for the most common keys, with the same result as `_encode`.
                digits = b"%d" % abs(value)
                return _ordered(digits, len(digits) - 1, is_negative=value < 0)
            return self._encode(value)
        except (ValueError, ArithmeticError) as error:
            shown = "NULL" if value is None else f"this {type(value).__name__} value"
            raise InvalidKey(
                f"{shown} cannot be used as a shard key: {error}",
                hint="Give the key exactly as its column stores it.",
            ) from None

    def _encode(self, value: object) -> bytes:
        if value is None:
            raise ValueError("every row needs a key")
        if isinstance(value, str | bytes) and len(value) > KEY_BYTES_MAX:
            raise ValueError(f"its length exceeds {KEY_BYTES_MAX}")
        match self.kind:
            case "number":
                return _number(value, self.scale)
            case "text":
                return _text(value, self.folding)
            case "bytes":
                if not isinstance(value, bytes | bytearray | memoryview):
                    raise ValueError("the column holds bytes")
                return _BYTES + bytes(value).ljust(self.scale or 0, b"\0")
            case "uuid":
                return _TEXT + str(UUID(str(value))).encode()
            case "date" | "time" | "instant":
                return _TEXT + self._time(value).isoformat(" ", "microseconds").encode()
            case "dynamic":
                return _dynamic(value, self.folding)
            case _:
                assert_never(self.kind)

    def _time(self, value: object) -> datetime:
        if not _TIME.fullmatch(text := str(value).strip()):
            raise ValueError("write times as YYYY-MM-DD HH:MM:SS")
        moment = datetime.fromisoformat(text)
        if self.kind == "instant":
            if not (moment.tzinfo or SESSION_IS_IN_UTC.get()):
                raise ValueError("it needs an offset, because the time zone is not UTC")
            moment = moment.astimezone(UTC).replace(tzinfo=None) if moment.tzinfo else moment
        elif moment.tzinfo:
            raise ValueError("the column has no time zone")
        if self.kind == "date" and moment.time() != datetime.min.time():
            raise ValueError("the column has no time of day")
        if self.scale is not None and moment.microsecond % 10 ** (6 - self.scale):
            raise ValueError(f"the column keeps {self.scale} fractional digits")
        return moment


def key_type(engine: str, declared: str, collation: str) -> KeyType:
    """Describe a column as a key. Raises `Rejected` if it cannot be one."""
    declared = declared.lower()
    if DIALECTS[engine].has_dynamic_types:
        # SQLite's rule for text affinity.
        is_text = "int" not in declared and re.search("char|clob|text", declared)
        return KeyType("text" if is_text else "dynamic", folding_of(engine, declared, collation))
    name = re.sub(r"\(.*\)", "", declared)
    sizes = [int(each) for each in re.findall(r"-?\d+", declared)]
    kind = next((k for pattern, k in _SERVER_TYPES.items() if re.fullmatch(pattern, name)), None)
    if kind is None:
        raise Rejected(
            f"a column of type {declared} cannot be a shard key",
            hint="Use an integer, decimal, text, binary, UUID, date or "
            + ("timestamp column." if engine == "postgresql" else "DATETIME column."),
        )
    if kind == "text":
        return KeyType(kind, folding_of(engine, name, collation))
    # An integer or numeric(10) keeps no fractional digits, and numeric(10, 2) keeps two.
    if kind == "number" and declared != "numeric":
        return KeyType(kind, scale=sizes[1] if len(sizes) == 2 else 0)
    if sizes and name != "varbinary":
        return KeyType(kind, scale=sizes[0])
    return KeyType(kind, scale=0 if name == "datetime" else None)


def encode_digits(numbers: Iterable[bytes]) -> list[bytes]:
    """What `encode` gives for positive integers of up to 19 digits without leading zeros."""
    # For each number of digits, the sign and exponent with which the encoding starts.
    heads = [_ordered(b"1", count - 1, is_negative=False)[:-1] for count in range(20)]
    return [heads[len(each)] + each.rstrip(b"0") for each in numbers]


def _ordered(digits: bytes, exponent: int, *, is_negative: bool) -> bytes:
    """Encode a number as its sign, its exponent and its digits, so that the bytes sort as it does.

    For a negative number, each digit is replaced by its complement, which reverses the order. The
    colon sorts after all digits, and so puts -1 after -1.5.
    """
    if not (digits := digits.rstrip(b"0")):
        return _ZERO
    if abs(exponent) > _EXPONENT_MAX:
        raise ValueError("the number is out of range")
    body = b"%04d%b" % (exponent + _EXPONENT_MAX, digits)
    return _NEGATIVE + body.translate(_COMPLEMENT) + b":" if is_negative else _POSITIVE + body


def _number(value: object, scale: int | None) -> bytes:
    text = str(int(value) if isinstance(value, int) else value)
    if not _NUMBER.fullmatch(text):
        raise ValueError("it is not a finite number")
    if isinstance(value, float) and abs(value) >= 1e15:
        raise ValueError("a float of this size is not exact")
    number = Decimal(text)
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0").encode()
    if scale is not None and digits and len(digits) - 1 - number.adjusted() > scale:
        raise ValueError(f"the column keeps {scale} fractional digits")
    return _ordered(digits, number.adjusted(), is_negative=number < 0)


def _text(value: object, folding: Folding) -> bytes:
    if isinstance(value, bool) or not isinstance(value, str | int | UUID | date):
        raise ValueError("the column holds text")
    return _TEXT + fold(value if isinstance(value, str) else str(value), folding).encode()


def _dynamic(value: object, folding: Folding) -> bytes:
    """Follow SQLite's numeric affinity, under which numbers sort before text and blobs."""
    if isinstance(value, bytes | bytearray | memoryview):
        return _BYTES + bytes(value)
    if isinstance(value, str | Decimal) and _NUMBER.fullmatch(text := str(value)):
        is_integer = text.strip().lstrip("+-").isdigit() and -(2**63) <= int(text) < 2**63
        value = int(text) if is_integer else float(text)
    if isinstance(value, float):
        return _number(int(value) if value.is_integer() else repr(value), None)
    return _number(value, None) if isinstance(value, int) else _text(value, folding)
