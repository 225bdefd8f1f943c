"""The open result of one session, and the snapshot that it or a read-only transaction holds.

A long result is sent in pages, which the client fetches by the cursor's number. A query keeps its
`Reader`, and so its snapshot, until the last page. The rows of a statement that ran on the writer
are kept in memory instead, so that the writer is free again.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from primacy.engines.sqlite.server.execution import pages_of
from primacy.engines.sqlite.server.readers import Page, Reader, Readers
from primacy.engines.sqlite.server.spec import Limits
from primacy.errors import Unavailable
from primacy.sqlwire.protocol import CURSOR_CLOSED, Fetch, Row


class Cursor:
    """A session has at most one open result. Its rows come from a reader or from memory."""

    def __init__(self, readers: Readers, limits: Limits) -> None:
        self.number = 0
        """The number with which the client fetches further pages, or 0 if no rows are left."""
        self.reader: Reader | None = None
        self._readers = readers
        self._limits = limits
        self._owner = object()
        """Identifies this session to `Readers`, which may keep a connection for it."""
        self._last_number = 0
        self._pages: deque[list[Row]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._until_s = 0.0
        """When the snapshot reaches its total time limit."""

    def take_reader(self) -> Reader:
        if self.reader is None:
            self.reader = self._readers.take(self._owner)
            self._until_s = asyncio.get_running_loop().time() + self._limits.read_total_s
        return self.reader

    def open(self) -> None:
        """Give the result a new number, unless it has one already."""
        if not self.number:
            self._last_number = self.number = self._last_number + 1

    def first_page_of(self, rows: list[Row]) -> list[Row]:
        """Return the first page of a result from the writer, and keep the rest for `fetch`."""
        first, *rest = pages_of(rows)
        if rest:
            self.open()
            self._pages.extend(rest)
        return first

    async def fetch(self, fetch: Fetch) -> Page:
        """Return the next page, from memory or the reader. A closed cursor raises `Unavailable`."""
        if fetch.cursor != self.number or not self.number:
            raise Unavailable(f"cursor {fetch.cursor} is closed", hint=CURSOR_CLOSED)
        if (reader := self.reader) is None or self._pages:
            return Page(self._pages.popleft(), is_last=not self._pages)
        return await self._readers.call(
            reader, lambda: reader.more(fetch.rows_max), within_s=self._limits.read_idle_s
        )

    def close(self, *, keep_snapshot: bool = False) -> None:
        """Discard the open result, and release the reader unless `keep_snapshot` is set."""
        if self.number:
            self.number = 0
            self._pages.clear()
        if self.reader is not None and not keep_snapshot:
            self.stop_timer()
            self._readers.release(self.reader)
            self.reader = None

    def leave(self) -> None:
        """Release everything at the end of the session, including a connection reserved for it."""
        self.close()
        self._readers.forget(self._owner)

    def start_timer(self, on_expiry: Callable[[], None], *, is_deferred: bool) -> None:
        """Call `on_expiry` when the snapshot has been idle or open for too long.

        A snapshot keeps the WAL from being checkpointed. A deferred transaction, which has only
        read so far, can renew its snapshot but not an open result, so that gets more time.
        """
        self.stop_timer()
        extra_s = self._limits.read_total_s if is_deferred and self.number else 0.0
        loop = asyncio.get_running_loop()
        at_s = min(self._until_s + extra_s, loop.time() + self._limits.read_idle_s)
        self._timer = loop.call_at(at_s, on_expiry)

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
