"""A client that writes numbered rows during a drill and remembers which were acknowledged."""

import itertools
import secrets
import threading
from contextlib import closing, suppress
from typing import Any

from primacy.clock import SystemClock
from primacy.errors import Rejected, Unavailable
from primacy.health.drill.connections import TIMEOUT_S, open_connection

PAUSE_S = 0.02


class Probe:
    """Writes to a table of its own from `start` until `stop`. The methods block."""

    def __init__(self, url: str) -> None:
        self.table = f"drill_{secrets.token_hex(4)}"
        self.acknowledged: list[tuple[int, float]] = []
        """Each row with the monotonic time of its acknowledgement."""
        self._url = url
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)

    def start(self) -> None:
        try:
            self._execute(f"CREATE TABLE {self.table} (id INTEGER PRIMARY KEY)")
        except Unavailable as error:
            hint = "Give --url a user who may create tables, or use --no-writes."
            raise Rejected(error.what, hint=hint) from error
        self._thread.start()

    def stop(self) -> None:
        self._is_stopped.set()
        self._thread.join(TIMEOUT_S)

    def longest_pause_s(self) -> float:
        pairs = itertools.pairwise(at_s for _, at_s in self.acknowledged)
        return max(later - earlier for earlier, later in pairs)

    def lost_at_s(self) -> list[float]:
        """Return the time of each acknowledged row that the database does not have."""
        acknowledged = self.acknowledged.copy()
        present = {row for (row,) in self._execute(f"SELECT id FROM {self.table}")}
        return [at_s for row, at_s in acknowledged if row not in present]

    def drop_table(self) -> None:
        self._execute(f"DROP TABLE IF EXISTS {self.table}")

    def _execute(self, sql: str) -> list[Any]:
        try:
            with closing(open_connection(self._url)) as connection:
                cursor = connection.cursor()
                cursor.execute(sql)
                return list(cursor.fetchall()) if cursor.description else []
        except Exception as error:  # The three drivers share no base class.
            what = f"{sql} failed: {error}".rstrip(".")
            raise Unavailable(what, hint="See `primacy status`.") from error

    def _write(self) -> None:
        clock = SystemClock()
        rows = itertools.count(1)
        while not self._is_stopped.wait(PAUSE_S):
            # Any error means that the row was not acknowledged. Its number is never sent again.
            with suppress(Exception), closing(open_connection(self._url)) as connection:
                while not self._is_stopped.wait(PAUSE_S):
                    row = next(rows)
                    connection.cursor().execute(f"INSERT INTO {self.table} VALUES ({row})")
                    self.acknowledged.append((row, clock.now_s()))
