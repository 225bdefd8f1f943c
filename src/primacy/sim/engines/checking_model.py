"""A modelled server whose statements can have another result on each copy.

It follows `verification/statements/`, with one table whose rows are a number. A `STATEMENT` adds to
that number, and some copies add another amount than others. The primary later logs a `CHECK` with
its own number. If a replica differs, it logs a `REPAIR` and a `LAST_CHECK`, after which only a
clone helps. These records carry the number as their negated `uid`, which no client's write has.

The primary reads its replicas' states directly, in place of their reports in the store.
"""

import zlib
from dataclasses import replace
from typing import Literal, NamedTuple

from primacy.engines.api import Checks, Observation, ProgressSink
from primacy.errors import Unavailable
from primacy.model import ORIGIN, Incarnation, NodeId, Position
from primacy.sim.engines.engine_log import Files, Kind, Record
from primacy.sim.engines.engine_model import ModelEngine

TURN_S = 0.3
"""How often an agent looks at its log."""
UNREPAIRABLE_SHARE = 0.2
_KINDS = (Kind.STATEMENT, Kind.CHECK, Kind.REPAIR, Kind.LAST_CHECK)


class Table(NamedTuple):
    rows: int = 0
    state: Literal["", "waiting", "differs", "lasting"] = ""
    statement: Position = ORIGIN
    """The last statement that has computed the rows."""

    def after(self, record: Record, copy: Incarnation | None) -> Table:
        if record.kind is Kind.STATEMENT:
            at = Position(record.epoch, record.sequence)
            drawn = zlib.crc32(f"{copy} {at}".encode())
            rows = self.rows + (drawn if drawn % 3 == 0 else 1)
            return Table(rows, "lasting" if self.state == "lasting" else "waiting", at)
        if record.kind is Kind.REPAIR:
            return self._replace(rows=-record.uid) if self.state == "differs" else self
        if self.rows == -record.uid:
            return self._replace(state="")
        is_lasting = record.kind is Kind.LAST_CHECK or self.state == "lasting"
        return self._replace(state="lasting" if is_lasting else "differs")


class CheckedFiles(Files):
    __slots__ = ("tables",)

    def __init__(self) -> None:
        super().__init__()
        self.tables: dict[Record, Table] = {}
        """The table after each record that concerns it, so that a truncation undoes the record."""

    def table(self, end: int | None = None) -> Table:
        """Return the table as of the sequence `end`, or of all that is applied."""
        table, newer = Table(), []
        for record in (it for it in reversed(self.log[: self.applied][:end]) if it.kind in _KINDS):
            if record in self.tables:
                table = self.tables[record]
                break
            newer.append(record)
        for record in reversed(newer):
            table = self.tables[record] = table.after(record, self.incarnation)
        return table

    def copy_from(self, donor: Files, incarnation: Incarnation) -> None:
        """A copy's log begins after the statements, so it cannot know what was unchecked."""
        super().copy_from(donor, incarnation)
        if isinstance(donor, CheckedFiles):
            donor.table()
            known = (it for it in self.log if it in donor.tables)
            self.tables = {it: donor.tables[it]._replace(state="") for it in known}


class CheckingModel(ModelEngine):
    files_type = CheckedFiles
    files: CheckedFiles

    _scanned = 0
    """The sequence up to which the agent has read its log."""
    _examined = ORIGIN
    _donor: Files

    def observation(self) -> Observation:
        is_author = bool(self.files.led_epoch)
        state = "" if is_author else self.files.table(self._scanned).state
        checks = Checks(
            is_author=is_author,
            unchecked=state and f"its table is {state}",
            is_lasting=state == "lasting",
            examined=self._examined,
        )
        return replace(super().observation(), checks=checks)

    def run_statement(self) -> None:
        if self.process.is_running and not self.is_read_only:
            self._append(Kind.STATEMENT, 0, None)

    async def attach(self) -> bool:
        self._examined = ORIGIN
        self._take_turn()
        return await super().attach()

    def _take_turn(self) -> None:
        self.world.after(TURN_S, self.agent, self._take_turn)
        self._scanned = self.files.applied
        if not self.process.is_running or self.is_read_only:
            return
        own = self.files.table()
        replicas = (self.fleet[node].files for node in self.sender.receivers())
        tables = (each.table() for each in replicas if isinstance(each, CheckedFiles))
        reported = {each.state for each in tables if each.statement == own.statement}
        if not own.state and "differs" in reported:
            self.world.trace.sometimes("table repaired")
            self._append(Kind.REPAIR, -own.rows, None)
            self._append(Kind.LAST_CHECK, -own.rows, None)
        elif own.state or "waiting" in reported:
            is_last = self._rng.random() < UNREPAIRABLE_SHARE
            self._append(Kind.LAST_CHECK if is_last else Kind.CHECK, -own.rows, None)

    async def drain(self) -> None:
        await super().drain()
        self._scanned, self._examined = self.files.applied, self.files.position(self.files.applied)

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        self._donor = self.fleet[donor].files
        await super().clone(donor, progress)

    def _check_copy(self, copy: Files) -> None:
        donor = self._donor
        if isinstance(donor, CheckedFiles) and not donor.led_epoch and donor.table().state:
            self.world.trace.sometimes("unchecked donor refused")
            raise Unavailable("the donor is unchecked", hint="Try again.")
        super()._check_copy(copy)
