"""Parse the `?lag=` parameter of health checks, in bytes, transactions or seconds.

Patroni measures lag in bytes. Where positions count transactions, a byte limit is converted at
`BYTES_PER_TRANSACTION` and rounded up.
"""

import re
from dataclasses import dataclass

from primacy.errors import Rejected

BYTES_PER_TRANSACTION = 1024
"""The rough size of a small transaction in a row-based binary log."""

LAG_MAX = 10**15
"""The largest accepted limit in bytes."""

_AMOUNT = re.compile(r"([0-9]{1,15})\s?([a-zA-Z]{0,3})", re.ASCII)
"""A number and an optional unit, as in `10MB` or `5 s`."""
_BYTES = {"": 1, "b": 1, "kb": 1 << 10, "mb": 1 << 20, "gb": 1 << 30, "tb": 1 << 40}
_SECONDS = {"ms": 0.001, "s": 1.0, "min": 60.0}
_TRANSACTIONS = "tx"


@dataclass(frozen=True, slots=True)
class LagMax:
    """A limit in seconds or in transactions. `size_bytes` is also set if it was given in bytes."""

    transactions: int | None = None
    seconds: float | None = None
    size_bytes: int | None = None


def lag_max(text: str) -> LagMax:
    """Parse a lag limit, or raise `Rejected`.

    The forms are `1048576` or `10MB` (bytes), `100tx` (transactions), and `5s` or `500ms`
    (heartbeat age).
    """
    match = _AMOUNT.fullmatch(text)
    if match is None:
        raise _invalid(text)
    number = int(match.group(1))
    unit = match.group(2).lower()
    if unit == _TRANSACTIONS:
        return LagMax(transactions=number)
    if unit in _SECONDS:
        return LagMax(seconds=number * _SECONDS[unit])
    if unit in _BYTES and number * _BYTES[unit] <= LAG_MAX:
        size = number * _BYTES[unit]
        return LagMax(transactions=-(-size // BYTES_PER_TRANSACTION), size_bytes=size)
    raise _invalid(text)


def _invalid(text: str) -> Rejected:
    return Rejected(
        f"lag={text[:40]!r} is not a valid amount",
        hint="Use 1048576 or 10MB (bytes), 100tx (transactions), 5s or 500ms (heartbeat age).",
    )
