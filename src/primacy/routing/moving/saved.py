"""Tracks whether the state that the router last read from a session is still current. No I/O.

A *reading* asks the server for the session's state, such as its settings, so that the router can
restore it on another server.
"""

from primacy.routing.moving.reasons import Ended, Unmovable


class SavedState:
    """Any request may change the state, so a reading is valid only until the next one.

    `position` rises with the client's requests. Each event is stored as the position at which it
    happened, so it counts only until the client sends something more.
    """

    def __init__(self) -> None:
        self.position = 0
        """Counts the chunks that were sent for the client."""
        self.obstacle: Unmovable | None = None
        """What the last reading has found that cannot move."""
        self._saved_at = self._tried_at = self._idle_at = -1
        """The positions at the last reading, attempt and `note_idle`. -1 means never."""
        self._idle_since_s = 0.0

    @property
    def is_current(self) -> bool:
        return self._saved_at == self.position

    @property
    def was_tried(self) -> bool:
        return self._tried_at == self.position

    @property
    def is_still_idle(self) -> bool:
        """Whether nothing has been sent since `note_idle`."""
        return self._idle_at == self.position

    def note_idle(self, now_s: float) -> None:
        if not self.is_still_idle:
            self._idle_at, self._idle_since_s = self.position, now_s

    def begin_reading(self, now_s: float) -> float:
        """Note an attempt to read the state, and return since when the session has been idle."""
        self._tried_at = self.position
        return self.idle_since_s(now_s)

    def idle_since_s(self, now_s: float) -> float:
        return self._idle_since_s if self.is_still_idle else now_s

    def note_read(self, obstacle: Unmovable | None = None) -> None:
        self._saved_at, self.obstacle = self.position, obstacle

    def forget(self) -> None:
        self._saved_at = self._tried_at = -1

    def check(self) -> None:
        """Raise `Unmovable` unless the session can continue on another server."""
        if not self.is_current:
            raise Unmovable(Ended.UNKNOWN_STATE, "its state could not be read from its server")
        if self.obstacle is not None:
            raise self.obstacle
