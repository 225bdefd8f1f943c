"""The epochs of the local log, as the agent knows them whatever their table contains.

Each new primary writes an *epoch row* with its epoch, its name and the row's own sequence. These
rows tell to which epoch any sequence belongs.

The rows are in the table `primacy.epochs`, which an administrator can lock, drop or overwrite with
a dump. They are therefore also kept in a file. A further row from the table is accepted only if its
epoch is not above the node's sealed epoch. The whole table is trusted only for a new copy of the
data, or while no rows are known.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from primacy.engines.mariadb.observe import EpochRow, Status
from primacy.engines.node_state import NodeState, NodeStateFile, replace_durably


class EpochHistory:
    """The epoch rows of one node. Use it from one event loop.

    `notes` is the node's durable state, whose `row` is the newest epoch row that was seen.
    """

    def __init__(self, folder: Path, notes: NodeStateFile, is_new_copy: Callable[[], bool]) -> None:
        self._path = folder / "epochs.json"
        self._notes = notes
        self._is_new_copy = is_new_copy
        self._incarnation: str | None = None
        self._saved: tuple[EpochRow, ...] = ()
        """The rows as last written to the file."""
        self.rows: tuple[EpochRow, ...] = ()
        """The known rows, oldest first."""

    def update(self, status: Status, *, may_shrink: bool) -> tuple[EpochRow, ...]:
        """Learn from one reading, and return the rows that are in its log.

        `may_shrink` says that the log's end is reliable, so that rows beyond it were truncated.
        """
        notes, log_end = self._notes.notes, status.log_end
        if notes.incarnation != self._incarnation:
            self._incarnation, self.rows = notes.incarnation, self._load(notes, status)
        accepted_rows = [row for row in self.rows if row.sequence <= log_end or not may_shrink]
        trusts_all_rows = not accepted_rows or self._is_new_copy()
        for row in status.epochs:
            is_expected = trusts_all_rows or row.epoch <= notes.sealed_epoch
            is_in_order = not accepted_rows or _precedes(accepted_rows[-1], row)
            if is_expected and row.sequence <= log_end and is_in_order:
                accepted_rows.append(row)
        self.rows = tuple(accepted_rows)
        if self.rows != self._saved:
            with suppress(OSError):  # If the disk is full, the next reading tries again.
                replace_durably(self._path, msgspec.json.encode(self.rows))
                self._saved = self.rows
        return tuple(row for row in accepted_rows if row.sequence <= log_end)

    def _load(self, notes: NodeState, status: Status) -> tuple[EpochRow, ...]:
        """Return the saved rows, or else rebuild them from the table and the node's state.

        The file describes this data only if it has the row that the node's state names.
        """
        if notes.row is None:
            return ()
        noted_row = EpochRow(notes.row.epoch, notes.row.node, notes.row.first_sequence)
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            saved_rows = msgspec.json.decode(self._path.read_bytes(), type=tuple[EpochRow, ...])
            if noted_row in saved_rows:
                return saved_rows
        return (*(row for row in status.epochs if _precedes(row, noted_row)), noted_row)


def _precedes(row: EpochRow, later: EpochRow) -> bool:
    return row.epoch < later.epoch and row.sequence < later.sequence
