"""Decides whether a replica is current enough for a read.

The lag bound needs no synchronised clocks: a replica that has reached a position which the primary
had at some moment is at most as stale as that moment is old.

A write only marks the token as pending, and the next read replaces it with the primary's position.
This adds nothing to a commit, and also covers a commit whose outcome is unknown.

The *token* is the log position that covers a client's own writes. A replica may serve a read once
it has reached both the token and a recent *sample* of the primary's position.
"""

import math
import secrets
from collections.abc import Callable
from typing import NamedTuple

from primacy.clock import Clock, SystemClock
from primacy.driver.scope import current_scope
from primacy.errors import Rejected
from primacy.integrations.replicas.positions import Positions

PENDING = "pending-"
TOKEN_CHARS_MAX = 16_384
SAMPLES_PER_BOUND = 4
"""How often the primary's position is read within one period of `max_lag_s`."""

Query = Callable[[str], str | None]
"""Runs a query that has a single value. Returns None if the server cannot be reached."""


class TokenSlot:
    """Holds a token in the current web request if there is one, and otherwise by itself."""

    def __init__(self, name: str, token: str = "") -> None:
        self._key = f"replicas:{name}"
        self._tokens_outside_request: dict[str, str] = {}
        if token:
            self.value = token

    @property
    def value(self) -> str:
        return self._tokens().get(self._key, "")

    @value.setter
    def value(self, token: str) -> None:
        if len(token) > TOKEN_CHARS_MAX:
            raise Rejected("the token is too long", hint="Pass a session's token unchanged.")
        self._tokens()[self._key] = token

    def mark_written(self) -> None:
        self.value = PENDING + secrets.token_hex(4)  # A new value renews the visitor's cookie.

    def _tokens(self) -> dict[str, str]:
        scope = current_scope.get()
        return self._tokens_outside_request if scope is None else scope.tokens()


class _Sample(NamedTuple):
    at_s: float
    position: str


class ReadPolicy:
    """The lag bound of one cluster. Threads and tasks may share it."""

    def __init__(self, *, max_lag_s: float, wait_s: float, clock: Clock | None = None) -> None:
        if not (max_lag_s >= 0 and 0 <= wait_s < math.inf):
            raise Rejected(
                f"max_lag_s = {max_lag_s} or wait_s = {wait_s} is out of range",
                hint="Use zero or more seconds, and a finite wait_s.",
            )
        self._max_lag_s = max_lag_s
        self._wait_s = wait_s
        self._clock = clock or SystemClock()
        self._samples: tuple[_Sample, ...] = ()

    def allows(
        self, positions: Positions, token: TokenSlot, primary: Query, replica: Query
    ) -> bool:
        """Whether the replica has the token's writes and is within the bound."""
        if (pending := token.value).startswith(PENDING):
            if (position := unscoped(primary, positions.written)) is None:
                return False
            if token.value != pending:  # Another task of this request has written meanwhile.
                return False
            token.value = position
        if (bound := self._bound(positions, primary)) is None:
            return False
        required_positions = [each for each in (token.value, bound) if each]
        deadline_s = self._clock.now_s() + self._wait_s
        while (visible := unscoped(replica, positions.visible)) is not None:
            try:
                if all(positions.covers(visible, each) for each in required_positions):
                    return True
            except ValueError, Rejected:
                token.mark_written()  # The next read replaces a malformed token with a safe one.
                break
            if self._clock.now_s() >= deadline_s:
                break
            unscoped(replica, positions.pause)
        return False

    def _bound(self, positions: Positions, primary: Query) -> str | None:
        """Return the oldest known position of the primary that is within the bound.

        It is "" if there is no bound, and None if no such position is known.
        """
        if self._max_lag_s == math.inf:
            return ""
        now_s = self._clock.now_s()
        samples = [each for each in self._samples if now_s - each.at_s < self._max_lag_s]
        if not samples or now_s - samples[-1].at_s >= self._max_lag_s / SAMPLES_PER_BOUND:
            position = unscoped(primary, positions.written)
            later_s = self._clock.now_s()  # The query may have waited for a failover.
            samples = [each for each in samples if later_s - each.at_s < self._max_lag_s]
            if position is not None:
                samples.append(_Sample(now_s, position))
            self._samples = tuple(samples)
        return samples[0].position if samples else None


def unscoped(query: Query, statement: str) -> str | None:
    """Run a query outside the web request's scope, where the driver would wait for its token."""
    previous = current_scope.set(None)
    try:
        return query(statement)
    finally:
        current_scope.reset(previous)
