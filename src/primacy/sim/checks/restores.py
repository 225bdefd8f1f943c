"""Checks that a restore in place archives the history that it discards, and then keeps it out.

Each modelled disk names the history of its data, and clones inherit the name. The nodes cannot
read it.

A history is named by its first epoch, and a write by its `uid`. An upgrade also begins a new
history, but its data *inherits* the writes of the old one, so they need not be archived.
"""

from collections.abc import Callable, Iterable

from primacy.model import Epoch
from primacy.sim.engines.engine_log import Files, Record


class Restores:
    """Tracks where the current history begins, and what became of the earlier ones' writes."""

    def __init__(self, fail: Callable[[str, str], None]) -> None:
        self.first_epoch = Epoch(0)
        self._fail = fail
        self._archived: set[int] = set()
        self._is_continued = False
        self._inherited: set[int] = set()
        """The acknowledged writes that upgrades must have carried into the current history."""

    def archive(self, records: Iterable[Record]) -> None:
        self._archived.update(record.uid for record in records)

    def switched(
        self, first_epoch: Epoch, acknowledged: Iterable[Record], *, is_continued: bool = False
    ) -> None:
        """Note the start of a new history, and check that the old one's writes are accounted for.

        `is_continued` means that the new history claims to have them, as after an upgrade.
        """
        self.first_epoch = first_epoch
        self._is_continued = is_continued
        for record in acknowledged:
            self._check_archived(record)

    def is_discarded_commit(self, record: Record) -> bool:
        """Return whether a commit belongs to an earlier history, and if so check it.

        A deposed primary may still report one, but only of a write that is archived or inherited.
        """
        if record.epoch >= self.first_epoch:
            return False
        self._check_archived(record)
        return True

    def check_current(self, files: Files, epoch: Epoch, what: str) -> None:
        """Check the data of a node that is elected in `epoch` or acknowledges in it."""
        # The epoch belongs to the current history, but the node's data to an earlier one.
        if epoch >= self.first_epoch > files.history and not files.is_absent:
            self._fail(
                "discarded-history-stays-out",
                f"{what} in epoch {epoch} with data from before epoch {self.first_epoch}",
            )
        if files.history == self.first_epoch and (missing := self._inherited - files.inherited):
            self._fail("no-acknowledged-write-lost", f"{what} without write {min(missing)}")

    def _check_archived(self, record: Record) -> None:
        """Require the write to be in the archive, or after an upgrade expect it in the new data."""
        if self._is_continued:
            self._inherited.add(record.uid)
        elif record.uid not in self._archived:
            self._fail("discarded-history-is-archived", f"{record} is not in the archive")
