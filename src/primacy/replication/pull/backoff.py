"""How long a receiver waits before it reconnects. No I/O.

A newly elected source is retried at once, because the failover waits for it. An unreachable source
is retried less and less often, and a permanent refusal rarely.
"""

from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.messages import TEMPORARY_REFUSALS, Refusal
from primacy.replication.pull.receiver import Ending, WasRefused

ABOUT_TO_SERVE = frozenset({Refusal.OLD_EPOCH, Refusal.NOT_SERVING})
"""Refusals from an upstream that has been elected but has not begun its epoch yet."""

PROMPT_TRIES = 100
"""Two seconds of retries at the shortest pause. Each costs only a few messages."""


class Backoff:
    """The retry state of one receiver for one upstream."""

    def __init__(self, limits: PullLimits) -> None:
        self._limits = limits
        self.streamed()

    def streamed(self) -> None:
        """Reset the backoff after a session that reached streaming."""
        self._next_pause_s = self._limits.backoff_min_s
        self._prompt_tries_left = PROMPT_TRIES

    def after(self, ending: Ending) -> float:
        """Return the pause in seconds, without jitter, after a session that ended as `ending`."""
        refusal = ending.refusal if isinstance(ending, WasRefused) else None
        if refusal is not None and refusal not in TEMPORARY_REFUSALS:
            return self._limits.refused_s
        if refusal in ABOUT_TO_SERVE and self._prompt_tries_left:
            self._prompt_tries_left -= 1
            return self._limits.backoff_min_s
        pause_s = self._next_pause_s
        self._next_pause_s = min(2 * pause_s, self._limits.backoff_max_s)
        return pause_s
