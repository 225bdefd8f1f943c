"""A clock that jumps ahead whenever the event loop would wait."""

import selectors

from primacy.clock import SystemClock


class VirtualTime(SystemClock, selectors.SelectSelector):
    """Jumps ahead whenever the event loop would sleep."""

    time_s = 0.0

    def now_s(self):
        return self.time_s

    def select(self, timeout):
        self.time_s += timeout
        return []
