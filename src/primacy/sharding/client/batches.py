"""Feeds the rows of `executemany` to the shards in batches, as its iterator produces them.

The iterator may be too long to keep in memory, but the call must still take effect wholly or not at
all. Once there is more than one batch, they therefore run in an atomic block, which is a savepoint
or a transaction of its own. The iterator is the application's code, so it may raise an error or run
statements on the same connection between two rows.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, nullcontext, suppress

from primacy.driver.exceptions import StatementRefused
from primacy.sharding.sessions.results import Parameters, Result, size_bytes
from primacy.sharding.transactions.coordinator import Coordinator

BATCH_ROWS = 2000
BATCH_BYTES = 8 << 20


class RowBatches:
    """One call of `executemany`. If it fails, the batches that were sent are undone."""

    def __init__(
        self,
        transaction: Coordinator,
        send: Callable[[list[Parameters]], Result],
        *,
        begins_transaction: bool,
    ) -> None:
        """`send` runs the statement for one batch of rows.

        `begins_transaction` says that the statement implicitly begins a transaction, which stays
        open after the call.
        """
        self._transaction = transaction
        self._send = send
        self._begins_transaction = begins_transaction
        self._rows: list[Parameters] = []
        self._size_bytes = 0
        self._result = Result(iter(()), rowcount=0)
        self._atomic: ExitStack | None = None
        """The atomic block around the batches. It is None until `flush` sends the first one."""
        # The error of a failed batch, which every later row raises again.
        self._error: BaseException | None = None

    def run(self, rows: Iterable[Parameters]) -> Result:
        """Send all rows, and return their combined result."""
        transaction = self._transaction
        # If so, the transaction is the caller's and outlasts this call, so only a savepoint is
        # undone.
        was_open = transaction.is_open or transaction.is_aborted or self._begins_transaction
        try:
            for row in rows:
                self._add(row)
            if self._atomic is None:  # A single batch is atomic by itself.
                return self._send(self._rows)
            self.flush()
        except BaseException as error:
            if self._atomic is not None:
                self._atomic.__exit__(type(error), error, error.__traceback__)
                if not was_open:
                    transaction.rollback()
            raise
        # The savepoint is gone if the iterator has ended the transaction.
        with suppress(StatementRefused) if was_open else nullcontext():
            self._atomic.close()
        return self._result

    def _add(self, row: Parameters) -> None:
        if len(self._rows) >= BATCH_ROWS or self._size_bytes >= BATCH_BYTES or self._error:
            self.flush()
        if isinstance(row, dict | list):  # The iterator may reuse it for the next row.
            row = row.copy()
        values = row.values() if isinstance(row, Mapping) else row
        self._size_bytes += sum(map(size_bytes, values)) if isinstance(values, Iterable) else 0
        self._rows.append(row)

    def flush(self) -> None:
        """Send the waiting rows, so that a statement which the iterator runs can see them."""
        if self._error is not None:  # Even if the iterator has caught it.
            raise self._error
        rows = self._rows
        if not rows:
            return
        self._rows = []
        self._size_bytes = 0
        try:
            if self._atomic is None:
                self._transaction.check_not_aborted()
                self._transaction.is_open |= self._begins_transaction
                self._atomic = ExitStack()
                self._atomic.enter_context(self._transaction.atomic())
            result = self._send(rows)
        except BaseException as error:
            self._error = error
            raise
        self._result.rowcount += result.rowcount
        if result.lastrowid is not None:
            self._result.lastrowid = result.lastrowid
