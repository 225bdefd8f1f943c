"""Increasing retry delays for each kind of failed action, with the last error. No I/O."""

from dataclasses import dataclass

from primacy.cluster.action_titles import verb_of

RETRY_AFTER_S = 0.05
RETRY_AFTER_MAX_S = 5.0
"""The cap on the retry delay, which doubles after each failure."""
COSTLY_RETRY_AFTER_MAX_S = 3600.0
"""The cap on the delay after failures that have wasted heavy work."""
DOUBLINGS_MAX = 64
"""Enough to reach any cap. A float overflows after 1023 doublings."""
WHY_CHARACTERS_MAX = 200
"""How much of the error message to show while an action waits to be retried."""


@dataclass(frozen=True, slots=True)
class ActionBackoff:
    """The consecutive failures of one kind of action."""

    count: int = 0
    not_before_s: float = 0.0
    """The earliest time of the next attempt."""
    why: str = ""
    """The last error message."""

    def again(self, why: str, now_s: float, *, wasted_s: float = 0.0) -> ActionBackoff:
        """Return the state after another failure, whose error message is `why`.

        `wasted_s` is the duration of heavy work that the failure has wasted, such as a copy. From
        the third failure on, the delay is then at least that long, and grows by as much each time.
        """
        wait_s = min(RETRY_AFTER_MAX_S, RETRY_AFTER_S * 2.0 ** min(self.count, DOUBLINGS_MAX))
        wait_s = max(wait_s, min(wasted_s * (self.count - 1), COSTLY_RETRY_AFTER_MAX_S))
        return ActionBackoff(self.count + 1, now_s + wait_s, why)

    def explain(self, action: str, reason: str) -> str:
        """Explain the delay to an operator. `reason` is why the action is needed."""
        why = self.why[:WHY_CHARACTERS_MAX].rstrip(".")
        return (
            f"it failed to {verb_of(action)} {self.count} time(s); last error: {why}. It is needed"
            f" because: {reason}"
        )


NOT_FAILING = ActionBackoff()
