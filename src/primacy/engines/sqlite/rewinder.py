"""Rewinds a former SQLite primary and verifies the result, to avoid a full clone.

The engine calls `prepare`, `reverse` and `compare` in turn. The node is marked as unverified,
undoes its diverged transactions, and follows the primary to a common position without
acknowledging. The mark is removed if the affected tables then have the primary's checksums. A node
that still has the mark is cloned.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from primacy.clock import Clock
from primacy.engines.api import Diverged
from primacy.engines.sqlite.clone_download import fetch_checksums
from primacy.engines.sqlite.control import Receiving, Shown, Sums
from primacy.engines.sqlite.directory import LOG_NAME
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.tail_summary import TailSummary
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId, Position
from primacy.replication.log.inspection import opened
from primacy.replication.log.record import decode

STALLED_S = 120.0
"""How long a rewound node waits for more of the log before the tables can be compared."""

POLL_S = 0.05

READ_BYTES = 4 << 20

LOST = (Receiving.DIVERGED, Receiving.PURGED)


class RewindActions(Protocol):
    """The operations that a rewind needs from the local server.

    `rest` stops replication, `shown` returns the server's status, and `table_sums` its checksums.
    """

    async def rest(self) -> int: ...

    async def rewind(self, to: int) -> None: ...

    async def follow(
        self, primary: NodeId, epoch: Epoch, *, acknowledge: bool = False, apply_until: int = 0
    ) -> None: ...

    async def shown(self) -> Shown: ...

    async def table_sums(self, tables: Sequence[str], at: int = 0) -> Sums: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewind:
    """The plan for a rewind."""

    current_position: Position
    """The last position that both logs share."""
    tables: tuple[str, ...]
    """The tables to compare afterwards."""


class Rewinder:
    """Rewinds a running server that is not a primary, once its diverged tail has been saved."""

    def __init__(self, settings: SqliteSettings, actions: RewindActions, clock: Clock) -> None:
        self._settings = settings
        self._actions = actions
        self._clock = clock

    async def prepare(self, found: Diverged) -> Rewind:
        """Stop replication and plan the rewind. Raises `Conflict` if it is not possible."""
        await self._actions.rest()
        rewind = await asyncio.to_thread(self._read, found)
        # Fail early if the tables are too large to compare.
        await self._actions.table_sums(rewind.tables)
        return rewind

    async def reverse(self, rewind: Rewind) -> None:
        """Undo the transactions in the database and the log.

        If a row does not match the log, raise `Conflict` or `Rejected` and change nothing.
        """
        await self._actions.rewind(rewind.current_position.sequence)

    async def compare(self, rewind: Rewind, primary: NodeId, epoch: Epoch) -> None:
        """Compare the affected tables with the primary's, and raise `Conflict` if they differ.

        The node is left replicating without acknowledging.
        """
        if not rewind.tables:  # Only internal records were undone.
            await self._actions.follow(primary, epoch)
            return
        theirs = await fetch_checksums(self._settings, primary, rewind.tables)
        at = theirs.point.index
        if at < rewind.current_position.sequence:
            raise Conflict(
                f"{primary} has applied only up to {theirs.point.position}, which is before the"
                " last common record",
                hint="Clone the node.",
            )
        await self._actions.follow(primary, epoch, apply_until=at)
        await self._reach(at)
        own = await self._actions.table_sums(rewind.tables, at)
        here = {each.table: each for each in own.sums}
        different = [each.table for each in theirs.sums if here.get(each.table) != each]
        if own.point != theirs.point or different:
            raise Conflict(
                f"after the rewind {', '.join(different) or 'the history'} differ(s) from {primary}"
                f" at {theirs.point.position}",
                hint="Clone the node.",
            )
        await self._actions.follow(primary, epoch)

    async def _reach(self, at: int) -> None:
        """Wait until the record at index `at` is applied. Raises if replication fails or stalls."""
        reached, advanced_s = 0, self._clock.now_s()
        while True:
            shown = await self._actions.shown()
            upstream = shown.upstream
            if shown.applied.index >= at:
                return
            if upstream is not None and upstream.state in LOST:
                raise Conflict(
                    f"after the rewind: {upstream.state.value}: {upstream.reason}",
                    hint="Clone the node.",
                )
            if shown.trouble:
                raise Conflict(f"after the rewind: {shown.trouble}", hint="Clone the node.")
            if shown.applied.index > reached:
                reached, advanced_s = shown.applied.index, self._clock.now_s()
            elif self._clock.now_s() - advanced_s >= STALLED_S:
                reason = f": {upstream.reason}" if upstream and upstream.reason else ""
                raise Unavailable(
                    f"after the rewind, replication stopped at {shown.applied.position}{reason}",
                    hint="Clone the node.",
                )
            await self._clock.sleep(POLL_S)

    def _read(self, found: Diverged) -> Rewind:
        """Read the diverged tail. The server must be idle, so that its log does not change."""
        log = opened(self._settings.layout.data / LOG_NAME)
        after = found.parts_at - 1
        point = log.point(after)
        if point is None or log.end.index <= after:
            raise Conflict(
                f"the log does not have both sides of record {found.parts_at}: it goes from "
                f"{log.first.position} to {log.end.position}",
                hint="Clone the node.",
            )
        tally = TailSummary()
        while after < log.end.index:
            for header, payload in decode(log.read(after, bytes_max=READ_BYTES)):
                tally.add(header, payload)
                after = header.index
        if tally.obstacle:
            raise Conflict(
                f"these transactions cannot be undone: {tally.obstacle}",
                hint="Clone the node.",
            )
        return Rewind(current_position=point.position, tables=tuple(sorted(tally.touched)))
