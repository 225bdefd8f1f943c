"""A cursor's current result: the rows received, and the server cursor that has the rest."""

from collections import deque

from primacy.driver.exceptions import Error, ProgrammingError
from primacy.driver.rows import Described
from primacy.sqlwire.protocol import Done, Row


class Results:
    def __init__(self) -> None:
        self.columns: list[str] | None = None
        self.types: list[str | None] | None = None
        self.rowcount = -1
        self.lastrowid: int | None = None
        self.is_closed = False
        self.rows: deque[Row] = deque()
        self.cursor = 0
        """The server's number for the rest of the rows; 0: all are here."""
        self.generation = 0
        self.trouble: Error | None = None
        """Why the rest of the rows will not come. Whoever reads on hears it, each time: else what
        has arrived would look like all."""

    @property
    def description(self) -> Described | None:
        if self.columns is None:
            return None
        return tuple((each, None, None, None, None, None, None) for each in self.columns)

    def reset(self) -> None:
        self.columns, self.rowcount, self.cursor, self.trouble = None, -1, 0, None
        self.rows.clear()

    def take(self, done: Done, *, generation: int) -> None:
        self.columns, self.cursor, self.generation = done.columns, done.cursor, generation
        self.types = done.types
        self.rows.extend(done.rows)

    def check_open(self) -> None:
        if self.is_closed:
            raise ProgrammingError("the cursor is closed", hint="Create a new cursor.")
