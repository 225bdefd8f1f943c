"""The largest tables, read on demand from the copy of the node that serves the dashboard."""

import asyncio
import heapq
from collections.abc import Callable
from contextlib import closing

from rich import filesize

from primacy.clock import Clock
from primacy.cluster.control.answers import ClusterAnswer
from primacy.errors import PrimacyError
from primacy.verification.model import Reader
from primacy.web.dashboard.cache import Cached
from primacy.web.dashboard.panels import Cell, Table

TABLES_SHOWN = 10
KEEP_S = 60.0


class LargestTables:
    def __init__(self, node: str, open_reader: Callable[[], Reader], clock: Clock) -> None:
        self._node = node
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
                tables = reader.tables()
        except PrimacyError as error:
            return _table([], f"The sizes could not be read: {error.what}.")
        # An entry without a table name stands for something else, such as a whole database.
        of_users = (
            each
            for each in tables
            if not each.is_system and each.name.name
            if not any(map(_is_internal, (each.name.schema, each.name.name)))
        )
        largest = heapq.nlargest(TABLES_SHOWN, of_users, key=lambda each: each.size_bytes)
        rows: list[list[Cell]] = [[str(t.name), filesize.decimal(t.size_bytes)] for t in largest]
        note = f"Estimated at most a minute ago from the copy on {self._node}."
        return _table(rows, "The database has no tables.", note)


def _is_internal(name: str) -> bool:
    return name in ("primacy", "mysql") or name.startswith(("_primacy", "sqlite_"))


def _table(rows: list[list[Cell]], empty: str, note: str = "") -> Table:
    columns = ("Table", "Size")
    return Table(title="Largest tables", columns=columns, rows=rows, empty=empty, note=note)
