"""Read-your-writes tokens and idempotency keys.

A token, `node@epoch:index`, names a transaction. A read that carries it waits until that
transaction is visible.

An idempotency key, `milliseconds-text`, begins with its creation time. The database records up to
which key it has discarded results, so a server can tell an expired key from a new one without
trusting any clock.
"""

import re
from typing import NamedTuple

from primacy.errors import Rejected
from primacy.sqlwire.protocol import KEY_BYTES_MAX

_TIME_DIGITS = 14
"""Milliseconds since 1970 are zero-padded so that keys sort by age, until the year 5138."""

_KEY = re.compile(rf"(\d{{{_TIME_DIGITS}}})-([!-~]{{1,{KEY_BYTES_MAX - _TIME_DIGITS - 1}}})")
_TOKEN = re.compile(r"([^@:\s]{1,100})@(\d{1,18}):(\d{1,18})")


class Token(NamedTuple):
    """Identifies a transaction. Tokens sort in log order: by epoch, then by index."""

    epoch: int
    place: int
    """The transaction's index in the log."""
    node: str

    def __str__(self) -> str:
        return f"{token_prefix(self.node, self.epoch)}{self.place}"


def token_prefix(node: str, epoch: int) -> str:
    """The part of a token before the index, which is the same throughout an epoch."""
    return f"{node}@{epoch}:"


NO_TOKEN = Token(0, 0, "")


def token_in(text: str) -> Token:
    """Parse a token, or raise `Rejected`. Empty text gives `NO_TOKEN`."""
    if not text:
        return NO_TOKEN
    found = _TOKEN.fullmatch(text)
    if found is None:
        raise Rejected(
            f"{text[:100]!r} is not a token", hint="Use the value of connection.token unchanged."
        )
    return Token(int(found.group(2)), int(found.group(3)), found.group(1))


def later(one: str, other: str) -> str:
    """Return the later of two tokens."""
    if one == other or not other:
        return one
    # Tokens of one epoch and of equal length sort as text, which saves parsing them.
    source, _, index = other.rpartition(":")
    if len(one) == len(other) and index.isdecimal() and one.startswith(f"{source}:"):
        return one if one > other else other
    return max(one, other, key=lambda each: token_in(each)[:2])


def key_at(created_ms: int, text: str) -> str:
    """Build a key from its creation time and a unique text. Raises `Rejected` if invalid."""
    key = f"{created_ms:0{_TIME_DIGITS}d}-{text}"
    created_ms_of(key)
    return key


def created_ms_of(key: str) -> int:
    """Return a key's creation time. Raises `Rejected` if the key is malformed."""
    found = _KEY.fullmatch(key)
    if found is None:
        raise Rejected(
            f"{key[:100]!r} is not an idempotency key",
            hint="Make one with primacy.driver.idempotency_key(text): the time of its creation "
            "and up to 185 visible ASCII characters.",
        )
    return int(found.group(1))


def first_key_at(created_ms: int) -> str:
    """A string that sorts before all keys created at this time and after all older ones."""
    return f"{created_ms:0{_TIME_DIGITS}d}"


def next_key(key: str) -> str:
    """The smallest string of key characters that sorts after `key`."""
    return f"{key}!"  # The lowest character that a key may have.
