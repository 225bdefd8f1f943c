"""Counts the transactions, rows and tables in a log's tail and decides if it can be undone.

The *tail* is the part of a node's log that the new primary lacks. `tail_export.py` counts it for
the operator, and `rewinder.py` asks for an *obstacle*: a reason why the node needs a clone instead
of a rewind.
"""

from dataclasses import dataclass, field

from primacy.engines.sqlite.storage.failures import NotInvertible
from primacy.engines.sqlite.storage.images import DATA, Rows, Step, decode
from primacy.engines.sqlite.storage.inverse import inverse_of
from primacy.errors import Corrupt
from primacy.replication.log.record import PART_PREFIX, Header, Kind, run_of
from primacy.sqlwire.quoting import quoted

TRANSACTIONS_MAX = 10_000
ROWS_MAX = 100_000
"""Above these limits, a clone is as fast as a rewind and safer."""

TABLES_MAX = 50
"""Each affected table is read in full on both nodes to verify the rewind."""

OWN_TABLES = "_primacy_"


@dataclass(slots=True)
class TailSummary:
    """Totals for the records passed to `add`, in log order."""

    count: int = 0
    own_count: int = 0
    """How many were internal, such as epoch records, heartbeats and idempotency results."""
    row_count: int = 0
    touched: set[str] = field(default_factory=set)
    """The tables whose rows were changed, including internal ones."""
    _obstacle: str = ""
    """The first reason that a single record has given against undoing it."""
    _part_tables: set[str] = field(default_factory=set)
    """The tables changed so far by the large transaction whose parts are being read."""

    def add(self, header: Header, payload: bytes) -> bool:
        """Count a record, and return whether it is internal."""
        if header.kind is Kind.PART:
            self._add_part(header, payload)
            return False
        steps: list[Step] = []
        if header.kind in DATA:
            try:
                steps = decode(payload)
            except Corrupt as error:
                self._note_obstacle(header, error.what)
        tables = {
            map_.name for step in steps if isinstance(step, Rows) for map_ in step.maps.values()
        }
        self._check_reversible(header, steps)
        self.count += 1
        self.row_count += sum(len(step.rows) for step in steps if isinstance(step, Rows))
        self.touched |= tables
        only_rows = all(isinstance(step, Rows) for step in steps)
        changes_only_internal_rows = only_rows and bool(steps) and all(map(_is_internal, tables))
        is_internal = header.kind not in DATA or changes_only_internal_rows
        self.own_count += is_internal
        return is_internal

    def _add_part(self, header: Header, payload: bytes) -> None:
        """Count one part of a large transaction.

        All but the last part count as internal records, because they have no effect without it.
        """
        part_indexes = run_of(header, payload)
        if header.index == part_indexes[0]:
            self._part_tables.clear()
        for step in decode(payload[PART_PREFIX.size :]):
            if isinstance(step, Rows):
                self._part_tables |= {table.name for table in step.maps.values()}
        self.count += 1
        if header.index == part_indexes[-1]:
            self.touched |= self._part_tables
            self._note_obstacle(header, "the transaction is too large to be undone")
        else:
            self.own_count += 1

    @property
    def obstacle(self) -> str:
        """Why the records cannot be undone, or "" if they can."""
        if self._obstacle:
            return self._obstacle
        if self.count > TRANSACTIONS_MAX:
            return f"{self.count} transactions, at most {TRANSACTIONS_MAX} can be undone"
        if self.row_count > ROWS_MAX:
            return f"{self.row_count} rows, at most {ROWS_MAX} can be undone"
        if len(self.touched) > TABLES_MAX:
            return f"{len(self.touched)} tables, at most {TABLES_MAX} are compared afterwards"
        return ""

    @property
    def application_tables(self) -> tuple[str, ...]:
        """The quoted names of the affected application tables."""
        return tuple(sorted(quoted(each) for each in self.touched if not _is_internal(each)))

    def _check_reversible(self, header: Header, steps: list[Step]) -> None:
        if self._obstacle or self.row_count > ROWS_MAX:
            return
        try:
            inverse_of(steps)
        except NotInvertible as error:
            self._note_obstacle(header, error.what)

    def _note_obstacle(self, header: Header, what: str) -> None:
        self._obstacle = self._obstacle or f"record {header.point.position}: {what}"


def _is_internal(table: str) -> bool:
    return table.lower().startswith(OWN_TABLES)
