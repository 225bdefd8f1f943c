"""Text, hash, mathematical and statistical SQL functions."""

import hashlib
import math
import operator
import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

lazy import regex  # Unlike `re`, it has a timeout and lets the server's other threads run.

TEXT_CHARS_MAX = 8 << 20
PATTERN_CHARS_MAX = 10_000
MATCH_WITHIN_S = 1.0


@lru_cache(maxsize=64)
def _compile(pattern: str) -> Any:
    """Compile a pattern, unless that would take too much time or memory."""
    parse = re._parser.parse  # type: ignore[attr-defined]  # noqa: SLF001 - no public equivalent.
    if len(pattern) > PATTERN_CHARS_MAX or _unrolled_size(parse(pattern)) > 10 * PATTERN_CHARS_MAX:
        raise ValueError("the pattern is too long or has too many repetitions")
    return regex.compile(pattern)


def _unrolled_size(node: Any) -> int:
    """Return the size of a parsed pattern once it is compiled.

    `regex` compiles `x{1000}` into a thousand copies of `x`.
    """
    match getattr(node, "data", node):
        # `re` parses a repetition into (operation, (minimum, maximum, repeated pattern)).
        case (operation, (int(minimum), _, repeated)) if "REPEAT" in str(operation):
            return max(1, minimum) * _unrolled_size(repeated)
        case [*children]:
            return sum(map(_unrolled_size, children))
        case _:
            return 1


def _regexp(pattern: str, value: object) -> bool:
    return bool(_compile(pattern).search(str(value), timeout=MATCH_WITHIN_S, concurrent=True))


def _repeat(text: str, count: int) -> str:
    if len(text) * count > TEXT_CHARS_MAX:
        raise ValueError(f"the result would have more than {TEXT_CHARS_MAX} characters")
    return text * count


def _padding(text: str, length: int, fill: str) -> str:
    """Return as much of `fill`, repeated, as `text` lacks of `length`."""
    missing = max(0, length - len(text))
    return _repeat(fill, missing // max(1, len(fill)) + 1)[:missing]


def _hash(algorithm: str, value: object) -> str:
    data = value if isinstance(value, bytes) else str(value).encode()
    return hashlib.new(algorithm, data, usedforsecurity=False).hexdigest()


class _Variance:
    """Welford's algorithm, which needs constant memory. NULLs are skipped.

    `AGGREGATES` derives four classes from it. `correction` is 1 for a sample and 0 for a
    population, and `exponent` is 0.5 for the standard deviation.
    """

    correction = 0
    exponent = 1.0
    _count = 0
    _mean = 0.0
    _squares = 0.0

    def step(self, value: float | None) -> None:
        if value is not None:
            self._count += 1
            distance = value - self._mean
            self._mean += distance / self._count
            self._squares += distance * (value - self._mean)

    def finalize(self) -> float | None:
        divisor = self._count - self.correction
        return math.pow(self._squares / divisor, self.exponent) if divisor > 0 else None


_HASHES = ("md5", "sha1", "sha224", "sha256", "sha384", "sha512")

FUNCTIONS: dict[str, tuple[int, Callable[..., Any]]] = {
    "regexp": (2, _regexp),
    "repeat": (2, _repeat),
    "reverse": (1, lambda text: text[::-1]),
    "lpad": (3, lambda text, length, fill: _padding(text, length, fill) + text[:length]),
    "rpad": (3, lambda text, length, fill: text[:length] + _padding(text, length, fill)),
    "bitxor": (2, operator.xor),
    "cot": (1, lambda angle: 1 / math.tan(angle)),
    **{name: (1, partial(_hash, name)) for name in _HASHES},
}
"""Name -> (argument count, function). None of them is called with NULL."""

AGGREGATES = {
    f"{measure}_{kind}": type(measure, (_Variance,), {"correction": ddof, "exponent": exponent})
    for measure, exponent in (("var", 1.0), ("stddev", 0.5))
    for kind, ddof in (("pop", 0), ("samp", 1))
}
"""The classes of `var_pop`, `var_samp`, `stddev_pop` and `stddev_samp`."""
