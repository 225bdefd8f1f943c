"""Read the ledger of acknowledged writes and compute outages, lost writes and late answers.

The demo's writers append a line to the *ledger* for each write that was acknowledged. Its
`endpoint` is `RW_ENDPOINT` if the write went through a router. Any other is a *direct* client of
one server.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable
from itertools import pairwise
from pathlib import Path

import msgspec

from primacy.demo.writers import RW_ENDPOINT, LedgerLine


class Account(msgspec.Struct, frozen=True):
    """The effect of one fault on clients."""

    acknowledged: int
    lost: int
    """The number of acknowledged writes that the primary lacks."""
    late: int
    """The number of writes that a node acknowledged after it was replaced as primary."""
    late_direct: int
    """The number of late acknowledgements that went to direct clients of the old primary."""
    outage_s: float
    outage_from_s: float
    """The wall time at which the outage began."""

    def late_violations(self, *, answers_by_page: bool) -> int:
        """Return the number of late acknowledgements that violate the guarantees.

        Direct clients are covered only with `answers_by_page`, which means that the server itself
        checks the deadline page before it answers.
        """
        return self.late if answers_by_page else self.late - self.late_direct


class Owner(msgspec.Struct, frozen=True):
    """The wall time at which a primary record appeared, and its node."""

    since_s: float
    node: str


class LedgerFile:
    """Reads a growing ledger incrementally."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines: list[LedgerLine] = []
        self._read_bytes = 0

    def lines(self) -> list[LedgerLine]:
        """Return all lines so far. Later calls extend and return the same list."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._read_bytes)
                text = file.read()
            whole = text[: text.rfind(b"\n") + 1]
            self._read_bytes += len(whole)
            self._lines += _parsed(whole)
        return self._lines


def read_ledger(path: Path) -> list[LedgerLine]:
    """Read a ledger, ignoring a last line that is still being written."""
    return LedgerFile(path).lines()


def _parsed(text: bytes) -> list[LedgerLine]:
    decoder = msgspec.json.Decoder(LedgerLine)
    return [decoder.decode(line) for line in text.splitlines()]


def outage(lines: Iterable[LedgerLine], *, from_s: float, until_s: float) -> tuple[float, float]:
    """Return the length and start of the longest gap between writes acknowledged via a router.

    The search runs from the last such write before `from_s` to the first after `until_s`.
    """
    acked = sorted(line.acked_s for line in lines if line.endpoint == RW_ENDPOINT)
    before = [at for at in acked if at <= from_s][-1:]
    after = [at for at in acked if at >= until_s][:1]
    inside = [at for at in acked if from_s < at < until_s]
    marks = [*(before or [from_s]), *inside, *after]
    gaps = [(later - earlier, earlier) for earlier, later in pairwise(marks)]
    return max(gaps, default=(until_s - from_s, from_s))


def settle(
    lines: Collection[LedgerLine],
    *,
    present: Collection[int],
    owners: Iterable[Owner],
    from_s: float,
    until_s: float,
) -> Account:
    """Count lost and late writes, and measure the outage.

    `present` lists the rows on the new primary. A write is late if the node that acknowledged it
    did not hold the newest primary record at any time between sending and acknowledgement.
    """
    present_rows = set(present)
    owners_by_time = sorted(owners, key=lambda each: each.since_s)
    moments = [each.since_s for each in owners_by_time]

    def is_late(line: LedgerLine) -> bool:
        newest = bisect_left(moments, line.sent_s)
        # Skip writes from before the first primary record, and from before this fault.
        if newest == 0 or line.acked_s < from_s:
            return False
        later = bisect_left(moments, line.acked_s)
        # These are the primary at the time of sending, and those elected before the answer.
        return line.node not in {each.node for each in owners_by_time[newest - 1 : later]}

    late = [line for line in lines if is_late(line)]
    outage_s, outage_from_s = outage(lines, from_s=from_s, until_s=until_s)
    return Account(
        acknowledged=len(lines),
        lost=sum(1 for line in lines if line.row not in present_rows),
        late=len(late),
        late_direct=sum(1 for line in late if line.endpoint != RW_ENDPOINT),
        outage_s=outage_s,
        outage_from_s=outage_from_s,
    )
