"""Checks `results-survive`: a promoted or cloned copy has the primary's result of each statement.

The exception is a copy that is elected while an operator accepts the loss of the former primary.
Its result then counts too. So does the former one still, on a copy that is not repaired yet.
"""

from collections.abc import Callable

from primacy.model import Epoch, NodeId, Position
from primacy.sim.engines.checking_model import CheckedFiles
from primacy.sim.engines.engine_log import Files


class Results:
    def __init__(self, fail: Callable[[str, str], None]) -> None:
        self.given_up: tuple[NodeId, ...] = ()
        """The nodes whose loss the request in the store accepts."""
        self.accepted: set[Epoch] = set()
        """The epochs that were claimed while the former primary was given up."""
        self._fail = fail
        self._rows: dict[Position, set[int]] = {}

    def allow(self, files: Files) -> None:
        if isinstance(files, CheckedFiles):
            table = files.table()
            self._rows.setdefault(table.statement, set()).add(table.rows)

    def check(self, files: Files, what: str) -> None:
        if isinstance(files, CheckedFiles):
            table = files.table()
            if table.rows not in (allowed := self._rows.get(table.statement, {0})):
                self._fail("results-survive", f"{what} has {table}, and the primary had {allowed}")
