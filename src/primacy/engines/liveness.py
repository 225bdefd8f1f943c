"""Tracks when a server last answered and when its heartbeat last advanced."""

from collections.abc import Awaitable, Callable

from primacy.clock import Clock
from primacy.errors import OutcomeUnknown, Unavailable

HEALTH_FAILURES_MAX = 2
"""The number of failed health checks after which a seal kills the server and reads its files."""


class LivenessTracker:
    """The recent health history of one server."""

    def __init__(self, clock: Clock, *, health_s: float) -> None:
        self.clock = clock
        self._health_s = health_s
        self._silent_since_s: float | None = None
        """When the current run of failed checks began. None if the last check succeeded."""
        self.is_overloaded = False
        """Whether the server was found overloaded during the current run of failed checks."""
        self._heartbeat = 0
        self._heartbeat_at_s = clock.now_s()

    def note_answer(self) -> None:
        """Record that the server answered a health check or has just started."""
        self._silent_since_s = None
        self.is_overloaded = False

    def missed(self) -> None:
        """Record that a health check timed out."""
        if self._silent_since_s is None:
            self._silent_since_s = self.clock.now_s()

    def heartbeat_age_s(self, heartbeat: int) -> float:
        """Record the current heartbeat and return the time since it last changed."""
        if heartbeat != self._heartbeat:
            self._heartbeat = heartbeat
            self._heartbeat_at_s = self.clock.now_s()
        return self.clock.now_s() - self._heartbeat_at_s

    async def answers(self, probe: Callable[[], Awaitable[object]]) -> bool:
        """Check that the server responds, before an operation that depends on it.

        A server that has been failing checks for long enough is not asked again. A period without
        any checks, as when the agent was paused, is not by itself a failure.
        """
        since_s = self._silent_since_s
        now_s = self.clock.now_s()
        # `since_s` is the time of the first failed check, and each further one takes `health_s`.
        if since_s is not None and now_s - since_s >= (HEALTH_FAILURES_MAX - 1) * self._health_s:
            return False
        for _ in range(HEALTH_FAILURES_MAX):
            try:
                await probe()
            except Unavailable, OutcomeUnknown:
                self.missed()
                continue
            self.note_answer()
            return True
        return False
