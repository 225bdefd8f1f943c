"""A writer with a short timeout, which cancels a late insert and retries it as applications do.

It opens its connections in advance, as a pool does, so that it can retry on a primary that has
been cut off. The retry counts as a success even if it has written nothing.
"""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress

import psycopg
import pymysql
from tests.integration.crash.dialects import query
from tests.integration.crash.ledger import COMMITS, checksum
from tests.integration.crash.testbed import Testbed
from tests.integration.partial.clients import ERRORS

import primacy

METHODS = ("duplicate key", "ignored insert", "read")
WRITE_EVERY_S = 0.3
TIMEOUT_S = 0.5
DUPLICATE = (primacy.IntegrityError, psycopg.IntegrityError, pymysql.IntegrityError)


class Writer:
    def __init__(self, bed: Testbed, connections: list, threads: ThreadPoolExecutor) -> None:
        self._bed = bed
        self._first, self._second, self._canceller = connections
        self._threads = threads

    def write(self, key: int, method: str) -> Future | None:
        """Add a row to the ledger. If that has taken a retry, return the first attempt."""
        commits, body = self._bed.ledger.commits, f"row {key}"
        row = f"({key}, 1, '{body}')"
        commits.unknown[key] = (1, checksum(body))
        attempt = self._threads.submit(_insert, self._first, row, f"/* attempt {key} */")
        is_late = not wait([attempt], TIMEOUT_S).done
        if is_late:
            cancel = self._threads.submit(self._cancel, key)
            wait([attempt, cancel], TIMEOUT_S)
            self._bed.report.count("Work done", "timed-out insert")
            self._retry(key, row, method)
            cancel.result()
            self._bed.report.count("Work done", f"retry by {method}")
        else:
            attempt.result()
        commits.rows[key] = commits.unknown.pop(key)
        return attempt if is_late else None

    def _cancel(self, key: int) -> None:
        """Some PostgreSQL clients cancel with a statement, which no router can hold back."""
        with suppress(*ERRORS):
            if key % 2 == 0 and isinstance(self._first, psycopg.Connection):
                # The process ID that the client knows is outdated once its session has moved.
                own = f"query ~ '^INSERT .* attempt {key} '"
                cancel = f"SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE {own}"
                query(self._canceller, cancel)
            else:
                self._bed.dialect.cancel(self._canceller, self._first, also_waiting=False)

    def _retry(self, key: int, row: str, method: str) -> None:
        if method == "ignored insert":
            ignoring = self._bed.dialect.insert_unless_present
            query(self._second, ignoring.format(table=COMMITS, row=row))
        elif method != "read" or not query(
            self._second, f"SELECT 1 FROM {COMMITS} WHERE id = {key}"
        ):
            _insert(self._second, row)


def _insert(connection, row: str, comment: str = "") -> None:
    with suppress(*DUPLICATE):  # Either attempt can be the later one.
        query(connection, f"INSERT INTO {COMMITS} VALUES {row} {comment}")


@contextmanager
def writer(bed: Testbed, router: str) -> Iterator[Writer]:
    with ExitStack() as stack:
        connections = [stack.enter_context(bed.routed(router)) for _ in range(3)]
        yield Writer(bed, connections, stack.enter_context(ThreadPoolExecutor(2)))
