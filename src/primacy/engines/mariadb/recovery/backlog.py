"""Reads from the relay log's files what a MariaDB replica has received and not applied.

That *backlog* may hold the only copy of acknowledged commits, and a restarted server does not
report it. The agent needs its end to state the node's position, its epoch rows to give that
position an epoch, and its transactions for `salvage.py`.
"""

import asyncio
import io
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from primacy.engines.mariadb.binlog.changes import Reading
from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.engines.mariadb.binlog.transactions import Place, Transaction, transactions
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, parse_list
from primacy.engines.mariadb.observe import EpochRow, Status
from primacy.engines.mariadb.settings import MariaDbSettings

EPOCH_ROW_BYTES_MAX = 1 << 16
"""A larger transaction that writes to the table of epochs does not come from an agent."""


@dataclass(slots=True)
class Backlog:
    """A summary of the unapplied transactions: the first, and an incomplete one at the end."""

    first: Transaction | None = None
    incomplete: Transaction | None = None
    last: dict[int, Gtid] = field(default_factory=dict)
    """The last complete transaction of each GTID domain that has one."""
    epoch_writes: list[tuple[Transaction, bytes]] = field(default_factory=list)
    """The transactions that write to the table of epochs, with their events."""

    def epochs(self) -> tuple[EpochRow, ...]:
        reading = Reading[Gtid]()
        for each, content in self.epoch_writes:
            reading.add(each.gtid, io.BytesIO(content), 0, len(content), each.description)
        return tuple(reading.epochs)

    @property
    def end_text(self) -> str:
        """The GTID position after the complete transactions, or empty if there is none."""
        return ",".join(map(str, self.last.values()))


class BacklogReader:
    """Reads the backlog. Use it only while the receiver is stopped."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._known_start: tuple[object, Place] | None = None
        """The state of the files, and a place up to which they were applied in that state."""

    async def read(self, status: Status, count_max: int | None = None) -> Backlog:
        """Summarise the backlog, or only its first `count_max` transactions."""
        return await asyncio.to_thread(_summarise, islice(self.unapplied(status), count_max))

    def unapplied(self, status: Status) -> Iterator[Transaction]:
        """Yield the transactions that are not applied yet. The last may be incomplete. Blocks.

        To save reading, it starts at a running applier's place if possible. With a stopped applier,
        it starts where the last call found the first one, provided that the files have not changed.
        """
        data, upstream = self._settings.layout.data, status.upstream
        files, applied = relay_logs(data), _applied(status)
        if not files:
            return
        if upstream is not None and not upstream.is_sql_stopped:
            # Only a running applier's place is reliable, and domains are applied out of order.
            is_in_order = len(applied) == 1 and not status.errant
            start = Place(data / upstream.relay_file, upstream.relay_offset)
            yield from transactions(files, after=applied, start=start if is_in_order else None)
            return
        newest = files[-1].stat()
        state = files, newest.st_size, newest.st_mtime_ns
        known_state, known_place = self._known_start or (None, None)
        remaining = transactions(
            files, after=applied, start=known_place if known_state == state else None
        )
        first = next(remaining, None)
        self._known_start = state, first.place if first else Place(files[-1], newest.st_size)
        if first is not None:
            yield first
            yield from remaining


def _summarise(unapplied: Iterator[Transaction]) -> Backlog:
    backlog = Backlog()
    for each in unapplied:
        backlog.first = backlog.first or each
        if not each.is_complete:
            backlog.incomplete = each
            break
        backlog.last[each.gtid.domain] = each.gtid
        if b"primacy.epochs" in each.tables and each.size_bytes <= EPOCH_ROW_BYTES_MAX:
            with suppress(FileNotFoundError):  # The row has been applied meanwhile.
                backlog.epoch_writes.append((each, each.read()))
    return backlog


def _applied(status: Status) -> dict[int, int]:
    """Return the last applied sequence of each GTID domain."""
    gtids = parse_list(f"{status.logged_text},{status.replicated_text}")
    applied = {each.domain: each.sequence for each in sorted(gtids, key=lambda it: it.sequence)}
    return applied | {DOMAIN: status.applied_sequence}
