"""The largest tables, read on demand from the copy of the node that serves the dashboard."""

import asyncio
import heapq
from collections.abc import Callable, Iterator
from contextlib import closing

from rich import filesize

from primacy.clock import Clock
from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.control.display import when
from primacy.errors import PrimacyError
from primacy.verification.model import Reader
from primacy.web.dashboard.cache import Cached
from primacy.web.dashboard.panels import Cell, Table
lazy from primacy.verification.sqlite import SqliteReader

TABLES_SHOWN = 10
KEEP_S = 60.0
SQLITE_PAGES_MAX = 125_000
"""Half a gigabyte, with pages of the default size."""


class LargestTables:
    def __init__(self, node: str, open_reader: Callable[[], Reader], clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._open_reader = open_reader
        self._cached = Cached(lambda: asyncio.to_thread(self._measure), clock, KEEP_S)

    async def read(self, status: ClusterAnswer) -> Table:
        own = next((each for each in status.nodes if each.node == self._node), None)
        if own is None or own.role == "witness" or own.state != "running":
            empty = f"{self._node} runs no database now. Open the dashboard of another node."
            return _table([], empty)
        return await self._cached.get()

    def _measure(self) -> Table:
        try:
            with closing(self._open_reader()) as reader:
                largest = heapq.nlargest(TABLES_SHOWN, _sizes(reader), key=lambda each: each[1])
        except PrimacyError as error:
            return _table([], f"The sizes could not be read: {error.what}.")
        rows: list[list[Cell]] = [
            [name, ("at least " if is_cut else "") + filesize.decimal(size_bytes)]
            for name, size_bytes, is_cut in largest
        ]
        note = f"As the copy on {self._node} reported them at {when(self._clock.wall_s())} UTC."
        return _table(rows, "The database has no tables.", note)


def _sizes(reader: Reader) -> Iterator[tuple[str, int, bool]]:
    """Yield the name and the bytes of each of the users' tables, and whether it may have more."""
    if isinstance(reader, SqliteReader):  # Its list of tables has only guesses.
        measured = reader.measure(SQLITE_PAGES_MAX)
        yield from (each for each in measured if not each[0].startswith(("_primacy", "sqlite_")))
        return
    for each in reader.tables():
        # An entry without a table name stands for something else, such as a whole database.
        name = each.name
        is_own = name.schema == "primacy" or name.name.startswith("_primacy")
        is_of_server = each.is_system or (name.schema == "mysql" and not name.database)
        if name.name and not (is_own or is_of_server):
            yield str(name), each.size_bytes, False


def _table(rows: list[list[Cell]], empty: str, note: str = "") -> Table:
    columns = ("Table", "Size")
    return Table(title="Largest tables", columns=columns, rows=rows, empty=empty, note=note)
