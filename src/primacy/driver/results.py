"""A cursor's current result: the rows received, and the server cursor that has the rest."""

from collections import deque

from primacy.driver.core import RunRequest
from primacy.driver.exceptions import Error, ProgrammingError
from primacy.driver.received_rows import ReceivedRows
from primacy.driver.rows import Described
from primacy.driver.unread import Snapshot
from primacy.sqlwire.protocol import Done, Row


class Results:
    """One is created for every query, so its defaults are class attributes, which cost nothing."""

    columns: list[str] | None = None
    types: list[str | None] | None = None
    rowcount = -1
    lastrowid: int | None = None
    is_closed = False
    cursor = 0
    """The server's number for the remaining rows, or 0 if all have arrived."""
    generation = 0
    """The number of the network connection on which `cursor` is valid."""
    deferred_error: Error | None = None
    """Why the remaining rows will not arrive. Every further fetch raises it."""
    resumable: tuple[RunRequest, ReceivedRows] | None = None
    """The query and its rows so far, if it may run again when the server's cursor is lost."""
    snapshot: Snapshot | None = None
    """Set by `UnreadResults`."""

    def __init__(self) -> None:
        self.rows: deque[Row] = deque()

    @property
    def description(self) -> Described | None:
        if self.columns is None:
            return None
        return tuple((each, None, None, None, None, None, None) for each in self.columns)

    def reset(self) -> None:
        self.columns = self.snapshot = None
        self.rowcount = -1
        self.cursor = 0
        self.deferred_error = None
        self.rows.clear()

    def take(self, done: Done, *, generation: int) -> None:
        """Take a statement's response, which has its columns and its first page of rows."""
        self.columns = done.columns
        self.cursor = done.cursor
        self.generation = generation
        self.types = done.types
        self.resumable = None
        self.rows.extend(done.rows)

    def check_open(self) -> None:
        if self.is_closed:
            raise ProgrammingError("the cursor is closed", hint="Create a new cursor.")
