"""Reads the deadline page for the agent. A missing page or a dead guard counts as closed."""

from pathlib import Path

from primacy.cluster.view import PageView
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch
from primacy.runtime.page import Page, PageReader, PageState, close_page
from primacy.runtime.processes import boot_id, process_start_time


class PageMonitor:
    """A callable that returns the current state of the deadline page.

    It first closes a page that a dead guard left open, for example after a power failure.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reader: PageReader | None = None

    def __call__(self) -> PageView:
        page = self._read()
        # A page from before the last reboot is void. The default `PageView` is closed.
        if page is None or page.boot != boot_id():
            return PageView()
        if page.state is not PageState.CLOSED and not _is_alive(page):
            try:
                page = close_page(self._path)
            except Conflict:
                page = self._read() or page  # A new guard has just taken over the page.
        return PageView(
            epoch=Epoch(page.epoch),
            state=page.state.name.lower(),
            closed_epoch=Epoch(page.highest_closed),
        )

    def _read(self) -> Page | None:
        if self._reader is None:
            try:
                self._reader = PageReader(self._path)
            except Unavailable:
                return None
        return self._reader.read()


def _is_alive(page: Page) -> bool:
    """Whether the guard that wrote the page still runs. The start time exposes a reused pid."""
    return process_start_time(page.guard.pid) == page.guard.started
