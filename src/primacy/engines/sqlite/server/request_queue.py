"""The requests of one client that wait for their turn, and their cancellations."""

from collections import deque

from primacy.engines.sqlite.server.failures import cancelled
from primacy.sqlwire.protocol import Request

WAITING_MAX = 64
"""The limit on one client's queued requests."""


class RequestQueue:
    """A session handles one request at a time, in the order of their arrival."""

    def __init__(self) -> None:
        self.current: Request | None = None
        """The request that is running."""
        self.pending: deque[Request] = deque()
        self.newest_number = 0
        """The highest request number so far. A client numbers its requests in rising order."""
        self.is_suspended = False
        """The client is not reading its responses."""
        self.is_closed = False
        self._cancelled: set[int] = set()
        """The numbers of cancelled requests. A cancellation may arrive before its request."""

    def admit_at_once(self, request: Request) -> bool:
        """Accept a request that can start now. Returns False if it has to be queued with `put`."""
        if self.current or self.pending or self.is_suspended or self._cancelled or self.is_closed:
            return False
        self.newest_number = request.number
        return True

    def put(self, request: Request) -> bool:
        """Queue a request. Returns False if the queue is full."""
        if len(self.pending) >= WAITING_MAX:
            return False
        self.newest_number = max(self.newest_number, request.number)
        self.pending.append(request)
        return True

    def take(self) -> Request | None:
        """The next request, if it can start now."""
        if self.current is not None or not self.pending or self.is_closed or self.is_suspended:
            return None
        return self.pending.popleft()

    def close(self) -> None:
        self.is_closed = True
        self.pending.clear()

    def cancel(self, number: int) -> bool:
        """Note a cancellation. Returns True if the request is running, and must be interrupted."""
        is_current = self.current is not None and self.current.number == number
        is_to_come = number > self.newest_number and len(self._cancelled) < WAITING_MAX
        if is_current or is_to_come or any(each.number == number for each in self.pending):
            self._cancelled.add(number)
        return is_current

    def check_wanted(self, number: int) -> None:
        """Raise `Unavailable` if the request has been cancelled.

        Cancellations up to this number are then forgotten. Call this just before a query too, since
        SQLite ignores earlier interrupts.
        """
        if self._cancelled:
            is_cancelled = number in self._cancelled
            self._cancelled = {each for each in self._cancelled if each > number}
            if is_cancelled:
                raise cancelled()
