"""Compares ranges on all copies while writes continue, and reports only certain differences.

The copies are read at different moments, so unequal digests are usually due to a write in between.
A false report could have an intact copy replaced.

1. Hash each range on the primary, and then on the replicas once they have caught up. Equal digests
   settle it.
2. *Narrow* an unequal range: split it and hash its parts, down to small ones, the *leaves*.
3. List the hashes of a leaf's rows, in a way that rules writes out.

The engine's `Certainty` names that way. With `VERSIONS`, the rows are listed `READINGS` times, and
only those that stay unchanged count. With `LOCK`, the primary locks the range while all copies open
a snapshot. With `PAUSE`, the replicas stop applying until all have a snapshot at one position, and
step 2 runs in those snapshots too.

A range that cannot be examined is reported as *unchecked*, and never as equal or different.
`docs/contributors/protocols/verification.md` has the details.

An `Order` asks copies to do one of these steps, and each answers with an `Outcome` for each range.
A table's *shape* identifies its definition. Definitions are themselves compared as the rows of
pseudo-tables, `ALL_DEFINITIONS`.
"""

import secrets
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Literal, Protocol

from primacy.errors import PrimacyError, Unavailable
from primacy.model import NodeId
from primacy.runtime.worker import Worker
from primacy.verification.differences import Difference, difference_in, disputed_rows
from primacy.verification.model import ALL_DEFINITIONS, Certainty, Range, RowHashes, TableName
from primacy.verification.orders import Answer, Copy, Order, Outcome

HASHED_AT_ONCE = 32
LISTED_AT_ONCE = 8
"""These keep an order and its answer within the size of a value in the store."""
ATTEMPTS = 4
READINGS = 3
DIFFERENCES_PER_TABLE = 4
"""A node that has differed this often is left out for the rest of the table."""
SPLIT_HELPS_BELOW = 4
"""If a range has this many parts and all of them change, smaller parts will change as well."""

Outcomes = Mapping[NodeId, Outcome]
Hashed = tuple[Range, Outcomes]


class Replicas(Protocol):
    """The way to the other copies."""

    async def ask(self, nodes: Sequence[NodeId], order: Order) -> Mapping[NodeId, Answer]:
        """Return an answer for each node. One that stays silent gets an `Answer.error`."""
        ...


class NodeFailed(Unavailable):
    """A node did not carry out an order."""

    def __init__(self, node: NodeId, reason: str) -> None:
        super().__init__(f"{node}: {reason}", hint="Try again.")
        self.node = node
        self.reason = reason


@dataclass(slots=True)
class Findings:
    """What the comparison of some ranges has found."""

    differences: list[Difference] = field(default_factory=list)
    unchecked: list[tuple[Range, str]] = field(default_factory=list)
    """The ranges that could not be compared, each with the reason."""


@dataclass(slots=True)
class _Readings:
    """The listings of one range so far."""

    rows: dict[NodeId, list[RowHashes]] = field(default_factory=dict)
    shapes: set[str] = field(default_factory=set)
    error: str = ""

    def add(self, outcomes: Outcomes) -> None:
        for node, outcome in outcomes.items():
            self.rows.setdefault(node, []).append(outcome.rows)
            self.shapes |= outcome.shapes


class Comparison:
    """Compares one batch of ranges. `own` is the primary's copy, which is read in `thread`."""

    def __init__(
        self,
        primary: NodeId,
        own: Copy,
        thread: Worker,
        replicas: Replicas,
        nodes: Sequence[NodeId],
        counts: Counter[tuple[NodeId, TableName]],
    ) -> None:
        """`nodes` are the replicas. `counts` has the differences of earlier batches."""
        self._primary = primary
        self._own = own
        self._run = thread.run
        self._replicas = replicas
        self._nodes = nodes
        self._counts = counts
        self._certainty = own.reader.certainty
        # The name of the snapshot that all copies have open, or "" while they read live data.
        self._snapshot = ""
        self._findings = Findings()

    async def compare(self, own: Sequence[tuple[Range, Outcome]]) -> Findings:
        """Compare ranges that the primary has just hashed. Raises `NodeFailed`."""
        order = Order(
            kind="hash", ranges=tuple(part for part, _ in own), position=await self._position()
        )
        answers = {self._primary: Answer(outcomes=tuple(outcome for _, outcome in own))}
        hashed = _by_range(order, answers | await self._ask(self._nodes, order))
        unequal = await self._unequal(hashed)
        if unequal and self._certainty is Certainty.PAUSE:
            await self._in_snapshots([part for part, _ in unequal])
        else:
            await self._narrow(unequal)
        return self._findings

    async def _unequal(self, hashed: Sequence[Hashed]) -> list[Hashed]:
        """Keep the ranges whose digests differ. Those with errors are read again first."""
        unequal = []
        for part, first in hashed:
            outcomes = first
            for _ in range(ATTEMPTS - 1):
                if outcomes[self._primary].is_gone or not _errors(outcomes):
                    break
                outcomes = (await self._read("hash", [part]))[0][1]
            if outcomes[self._primary].is_gone:
                continue
            if _errors(outcomes):
                await self._report_errors(part, first, outcomes)
            elif len({each.digest for each in self._counted(part, outcomes).values()}) > 1:
                unequal.append((part, outcomes))
        return unequal

    async def _report_errors(self, part: Range, first: Outcomes, last: Outcomes) -> None:
        """Report damage that a node has met in both readings, or else leave the range unchecked."""
        damaged = {n: each.error for n, each in last.items() if each.is_damaged and first[n].error}
        if any(self._counts[node, part.table] < DIFFERENCES_PER_TABLE for node in damaged):
            where = self._own.reader.describe(part)
            self._report(part, Difference(table=str(part.table), range=where, damaged=damaged))
        if not damaged:
            self._findings.unchecked.append((part, _errors(last)))

    async def _narrow(self, unequal: Sequence[Hashed]) -> None:
        """Split ranges until the parts that still differ are small, and then examine those."""
        leaves = []
        for start in range(0, len(unequal), 2):  # Two ranges have up to `HASHED_AT_ONCE` parts.
            splits = {part: await self._split(part, each) for part, each in unequal[start:][:2]}
            # A range that is its own only part is small enough to be listed.
            leaves += [part for part, parts in splits.items() if len(parts) == 1]
            splits = {part: parts for part, parts in splits.items() if len(parts) > 1}
            smaller = [each for parts in splits.values() for each in parts]
            left = dict(await self._unequal(await self._read("hash", smaller))) if smaller else {}
            for part, parts in splits.items():
                if self._is_all_changing(parts, left):
                    await self._in_snapshots([part])
                    left = {each: outcomes for each, outcomes in left.items() if each not in parts}
            await self._narrow(list(left.items()))
        for batch in _batches(leaves, LISTED_AT_ONCE):
            await self._examine(batch)

    def _is_all_changing(self, parts: Sequence[Range], unequal: Mapping[Range, Outcomes]) -> bool:
        """Whether all parts of a range are unequal, so that it is locked instead of split again."""
        is_lockable = self._certainty is Certainty.LOCK and parts[0].table not in ALL_DEFINITIONS
        if self._snapshot or not is_lockable or len(parts) < SPLIT_HELPS_BELOW:
            return False
        return all(each in unequal for each in parts)

    async def _split(self, part: Range, outcomes: Outcomes) -> Sequence[Range]:
        """Return the parts of a range, or none if it no longer differs or cannot be split.

        The node with the most rows splits it, since another may lack them all.
        """
        counted = self._counted(part, outcomes)
        if len({each.digest for each in counted.values()}) <= 1:
            return ()
        counts = {node: each.digest.rows if each.digest else 0 for node, each in counted.items()}
        node = max(counts, key=lambda each: (counts[each], each == self._primary))
        order = Order(kind="split", ranges=(part,), row_count=counts[node], snapshot=self._snapshot)
        outcome = (await self._ask([node], order))[node].outcomes[0]
        if outcome.error and not outcome.is_gone:
            self._findings.unchecked.append((part, f"{node}: {outcome.error}"))
        return outcome.parts

    async def _examine(self, leaves: Sequence[Range]) -> None:
        """Decide whether the leaves really differ, in the way that `Certainty` names."""
        if self._snapshot or self._certainty is Certainty.VERSIONS:
            await self._list_rows(leaves)
            return
        for _ in range(READINGS - 1):  # A lock holds up writers, so try without one first.
            if leaves:
                leaves = [part for part, _ in await self._unequal(await self._read("hash", leaves))]
        for leaf in leaves:
            await self._in_snapshots([leaf])

    async def _list_rows(self, leaves: Sequence[Range]) -> None:
        """List the leaves' rows until each is decided. Those that never are count as unchecked."""
        pending = {leaf: _Readings() for leaf in leaves}
        needed = 1 if self._snapshot else READINGS
        for _ in range(needed + ATTEMPTS - 1):
            if not pending:
                return
            for leaf, outcomes in await self._read("list", list(pending)):
                if error := _errors(outcomes):
                    pending[leaf].error = error
                else:
                    pending[leaf].add(outcomes)
                is_gone = outcomes[self._primary].is_gone
                if is_gone or (not error and self._is_decided(leaf, pending[leaf], needed)):
                    del pending[leaf]
        self._findings.unchecked += [(leaf, each.error) for leaf, each in pending.items()]

    def _is_decided(self, leaf: Range, readings: _Readings, needed: int) -> bool:
        """Return whether the leaf needs no further listing, and report any difference in it."""
        rows = self._counted(leaf, readings.rows)
        if len(rows) < 2 or not disputed_rows(rows):
            return True
        if min(map(len, rows.values())) < needed:
            return False

        if len(readings.shapes) > 1:
            # The definition has changed between the listings. A column that is added and dropped
            # again restores a row's hash, so equal hashes no longer prove that it stayed the same.
            readings.rows.clear()
            readings.shapes.clear()
            readings.error = "its definition keeps changing"
            return False
        if difference := difference_in(str(leaf.table), self._own.reader.describe(leaf), rows):
            self._report(leaf, difference)
        return True

    def _report(self, part: Range, difference: Difference) -> None:
        self._findings.differences.append(difference)
        # Each group has the nodes that agree with each other, and the largest comes first.
        smaller = (node for group in difference.groups[1:] for node in group)
        self._counts.update((node, part.table) for node in (*smaller, *difference.damaged))

    def _counted[T](self, part: Range, by_node: Mapping[NodeId, T]) -> dict[NodeId, T]:
        """Leave out the nodes that have reached `DIFFERENCES_PER_TABLE` in this table."""
        return {
            node: each
            for node, each in by_node.items()
            if self._counts[node, part.table] < DIFFERENCES_PER_TABLE
        }

    async def _in_snapshots(self, parts: Sequence[Range]) -> None:
        """Compare ranges exactly. With `Certainty.LOCK` there must be only one.

        An attempt that leaves anything unchecked is discarded, and repeated for the ranges that
        still differ.
        """
        findings = self._findings
        reason = ""
        for _ in range(ATTEMPTS):
            counts = self._counts.copy()
            self._findings = Findings()
            try:
                await self._pinned(parts)
            except PrimacyError as error:
                self._findings.unchecked += [(part, error.what) for part in parts]
            finally:
                self._snapshot = ""
            await self._run(self._own.release)
            await self._replicas.ask(self._nodes, Order(kind="release"))
            attempt, self._findings = self._findings, findings
            if not attempt.unchecked:
                findings.differences += attempt.differences
                return
            reason = attempt.unchecked[0][1]
            # Take back the differences that the failed attempt has counted.
            self._counts.subtract(self._counts - counts)
            if not (parts := [p for p, _ in await self._unequal(await self._read("hash", parts))]):
                return
        findings.unchecked += [(part, reason) for part in parts]

    async def _pinned(self, parts: Sequence[Range]) -> None:
        """Have all copies open a snapshot with the same rows, and compare the ranges in it."""
        paused = []
        if self._certainty is Certainty.PAUSE:
            answers = await self._ask(self._nodes, Order(kind="pause"))
            paused = [answer.text for answer in answers.values()]
        # Snapshots do not cover definitions, and MariaDB's lock on them does not cover accounts.
        has_snapshots = self._certainty is Certainty.PAUSE or parts[0].table not in ALL_DEFINITIONS
        lock = ExitStack()
        try:
            pin = self._own.reader.pin(parts[0], paused)
            position = await self._run(lambda: lock.enter_context(pin))
            if has_snapshots:
                self._snapshot = self._own.snapshot = name = secrets.token_hex(4)
                join = Order(kind="join", ranges=(parts[0],), position=position, snapshot=name)
                await self._ask(self._nodes, join)
            else:
                await self._list_rows(parts)
        finally:
            await self._run(lock.close)
        if has_snapshots:
            await self._narrow(await self._unequal(await self._read("hash", parts)))

    async def _read(self, kind: Literal["hash", "list"], parts: Sequence[Range]) -> list[Hashed]:
        """Read on the primary and then on the replicas, with each side caught up with the other."""
        order = Order(kind=kind, ranges=tuple(parts), snapshot=self._snapshot)
        is_strict = kind == "list" and not self._snapshot
        if is_strict:
            await self._position(is_strict=True)
        answers = await self._ask([self._primary], order)
        if not self._snapshot:
            position = await self._position(is_strict=is_strict)
            order = Order(kind=order.kind, ranges=order.ranges, position=position)
        return _by_range(order, answers | await self._ask(self._nodes, order))

    async def _position(self, *, is_strict: bool = False) -> str:
        return await self._run(lambda: self._own.reader.position(is_strict=is_strict))

    async def _ask(self, nodes: Sequence[NodeId], order: Order) -> dict[NodeId, Answer]:
        if list(nodes) == [self._primary]:
            answers = {self._primary: await self._run(lambda: self._own.carry_out(order))}
        else:
            answers = dict(await self._replicas.ask(nodes, order))
        for node, answer in answers.items():
            if answer.error:
                raise NodeFailed(node, answer.error)
        return answers


def _by_range(order: Order, answers: Mapping[NodeId, Answer]) -> list[Hashed]:
    return [
        (part, {node: answer.outcomes[at] for node, answer in answers.items()})
        for at, part in enumerate(order.ranges)
    ]


def _errors(outcomes: Outcomes) -> str:
    return next((f"{node}: {each.error}" for node, each in outcomes.items() if each.error), "")


def _batches(parts: Sequence[Range], size: int) -> Iterator[Sequence[Range]]:
    return (parts[start : start + size] for start in range(0, len(parts), size))
