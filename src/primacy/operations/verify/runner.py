"""Leads a comparison on the primary: batch after batch, at a limited rate, saving its progress.

For each batch, the primary hashes the next ranges of rows, and orders the replicas through the
store to hash the same ones. The definitions come first, as a pseudo-table. A replica that cannot
take part in a batch is recorded as having *missed* it.

A difference counts only if, after the batch, the replicas still follow this primary and have the
same *incarnation*, which changes when a node's data is replaced. Otherwise the batch is repeated.
`verdicts.py` reports the differences to the cluster.

`progress.cursor` is the range at which the scan continues, or None at the start and the end. A
node's *reason* says why it cannot be compared, and is empty if it can. The definitions'
pseudo-table is `DEFINITIONS`, or on MySQL and MariaDB `EXACT_OBJECTS`.
"""

import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from primacy.cluster.suspects import mark_suspect
from primacy.coordination.api import Compare, Store
from primacy.coordination.jobs import JobRun
from primacy.errors import Corrupt
from primacy.model import Member, NodeId
from primacy.node.components import Components
from primacy.operations.verify.copies import reader_for
from primacy.operations.verify.exchange import StoreReplicas
from primacy.operations.verify.roster import compared_nodes, has_new_copy, obstacles, read_statuses
from primacy.operations.verify.scanner import Batch, next_batch
from primacy.operations.verify.verdicts import judge_differences
from primacy.replication.records import PrimaryRecord
from primacy.runtime.worker import Worker
from primacy.verification.comparison import Comparison, Findings, NodeFailed
from primacy.verification.model import DEFINITIONS, EXACT_OBJECTS, Range, Table, TableName
from primacy.verification.orders import Answer, Copy, Order
from primacy.verification.progress import Progress
from primacy.verification.records import Unchecked

RETURN_WITHIN_S = 15.0
"""How long the comparison waits for a replica, for example after a switchover."""
FAILURES_MAX = 3
LEFT_OUT_FOR_S = 600.0
"""A node that keeps failing orders is not asked again for this long."""
POLL_S = 0.25
SAVE_EVERY_S = 2.0
JUDGE_WITHIN_S = 60.0
"""Verdicts wait a little, since a node that is being replaced shows no further differences."""
BUSY_LOAD = 0.7
"""Above this load per processor, a background comparison works for `BUSY_SHARE` of the time,
unless a new copy is waiting for its vote."""
BUSY_SHARE = 0.03
PAUSE_MAX_S = 60.0

COMPARING = Worker("compare")
"""One thread for all attempts, so that a read which cannot be cancelled is not run twice."""


def saved_progress(run: JobRun, now_s: float) -> Progress:
    return msgspec.convert(run.job.data.get("progress", {"started_at_s": now_s}), Progress)


def _renamed(cursor: Range, old: TableName, new: TableName) -> Range:
    """Replace the table `old` by `new` in a cursor. The definitions have several such names."""
    return replace(cursor, table=new) if cursor.table == old else cursor


class Runner:
    """Runs the step of the job that compares the data. Any error leaves it ready to resume."""

    def __init__(
        self, parts: Components, store: Store, run: JobRun, primary: PrimaryRecord, fence: Compare
    ) -> None:
        """`fence` holds while this node is the primary."""
        self._config = parts.config
        self._clock = parts.clock
        self._store = store
        self._run = run
        self._primary = primary
        self._replicas = StoreReplicas(store, (run.fence, fence))
        self._own_copy = Copy(reader_for(parts.config, parts.node))
        self._thread = COMPARING
        has_objects = parts.config.engine.capabilities.replicas_share_mistakes
        self._definitions = EXACT_OBJECTS if has_objects else DEFINITIONS
        self._progress = saved_progress(run, parts.clock.wall_s())
        # How often each node has differed in each table.
        self._difference_counts: Counter[tuple[NodeId, TableName]] = Counter()
        self._versions: dict[NodeId, str] = {}
        # Each replica's answer to the order "version".
        self._answers: dict[NodeId, Answer] = {}
        self._failures: Counter[NodeId] = Counter()
        self._left_out: dict[NodeId, tuple[float, str]] = {}
        """Until when each failing node is not asked, and why."""
        self._saved_s = self._judged_s = parts.clock.now_s()

    async def compare_all(self) -> None:
        try:
            await self._run.progress("listing the tables", None)
            tables = await self._tables()
            own_version = await self._thread.run(
                partial(self._own_copy.carry_out, Order(kind="version"))
            )
            self._versions[self._primary.node] = own_version.text
            while not self._progress.is_scanned:
                await self._clock.sleep(await self._step(tables))
            await self._save(is_final=True)
        finally:
            _ = self._thread.run(self._own_copy.release)  # A cancelled read may still be running.

    async def _tables(self) -> list[Table]:
        """List the primary's tables, trying once more if they cannot be read.

        After a second failure, the primary is marked as damaged, so that another node takes over.
        """
        with suppress(Corrupt):
            return await self._thread.run(self._own_copy.reader.tables)
        try:
            await self._thread.run(self._own_copy.release)
            return await self._thread.run(self._own_copy.reader.tables)
        except Corrupt as error:
            member = Member(self._primary.node, self._primary.incarnation)
            detail = f"its tables cannot be listed: {error.what}"
            await mark_suspect(self._store, member, "damaged", detail, wall_s=self._clock.wall_s())
            raise

    async def _step(self, own_tables: Sequence[Table]) -> float:
        """Compare one batch, and return how long to pause."""
        nodes = await self._participants()
        progress = self._progress
        if not nodes:
            progress.missed.setdefault(self._primary.node, "no replica could be compared with it")
            progress.is_scanned = True
            return 0
        # The first of the tables is the pseudo-table of the definitions.
        tables = [replace(own_tables[0], name=self._definitions), *own_tables[1:]]
        began_s = self._clock.now_s()
        cursor = progress.cursor or Range(DEFINITIONS)
        cursor = _renamed(cursor, DEFINITIONS, self._definitions)
        scan = partial(
            next_batch, self._own_copy.reader, tables, cursor, progress.units, self._clock
        )
        counts = self._difference_counts.copy()
        try:
            batch = await self._thread.run(scan)
            comparison = Comparison(
                self._primary.node, self._own_copy, self._thread, self._replicas, nodes, counts
            )
            findings = await comparison.compare(batch.hashed)
        except NodeFailed as failure:
            if failure.node == self._primary.node:
                raise
            self._count_failure(failure)
            return 0
        finally:
            _ = self._thread.run(self._own_copy.release)
        if findings.differences and not await self._are_unchanged(nodes):
            return 0
        self._difference_counts = counts
        self._failures.clear()
        self._add_to_progress(batch, findings)
        await self._report(own_tables)
        if progress.is_scanned:
            return 0
        return await self._pause_s(batch, self._clock.now_s() - began_s)

    def _add_to_progress(self, batch: Batch, findings: Findings) -> None:
        """Add a completed batch and its findings to the progress."""
        progress = self._progress
        if progress.cursor is None:
            progress.first_epoch = self._primary.epoch
        progress.cursor = batch.cursor

        if batch.cursor is not None:
            # A saved cursor has the same name on every engine.
            progress.cursor = _renamed(batch.cursor, self._definitions, DEFINITIONS)
        progress.units = batch.units
        progress.is_scanned = batch.cursor is None
        progress.table_count += batch.table_count
        progress.compared_bytes += batch.size_bytes
        # The wait for a verdict counts from the first difference that has not been judged.
        if all(each.wrong is not None for each in progress.differences):
            self._judged_s = self._clock.now_s()
        for difference in findings.differences:
            progress.add_difference(difference)
        for entry in batch.unchecked:
            progress.add_unchecked(entry)
        for part, reason in findings.unchecked:
            progress.add_unchecked(Unchecked(table=str(part.table), reason=reason))

    async def _participants(self) -> list[NodeId]:
        """Return the replicas for the next batch, and note those that will have missed it."""
        progress = self._progress
        deadline_s = self._clock.now_s() + RETURN_WITHIN_S
        while True:
            statuses = await read_statuses(self._store)
            reasons = obstacles(self._config, self._primary, statuses)
            awaited = [n for n, reason in reasons.items() if reason and n not in progress.missed]
            # Wait for a replica that has missed no batch so far, or for any if none is usable.
            must_wait = awaited or all(reasons.values())
            if not must_wait or self._clock.now_s() >= deadline_s:
                break
            await self._run.progress(f"waiting for {', '.join(awaited or reasons)}", None)
            await self._clock.sleep(POLL_S)
        for node, (until_s, reason) in self._left_out.items():
            if node in reasons and self._clock.now_s() < until_s:
                reasons[node] = reason
        await self._check_versions(reasons)
        incarnations = {node: statuses[node].incarnation for node in reasons if not reasons[node]}
        incarnations[self._primary.node] = self._primary.incarnation
        # The progress keeps each node's first incarnation, so another one means replaced data.
        for node, incarnation in incarnations.items():
            if incarnation and progress.incarnations.setdefault(node, incarnation) != incarnation:
                if node == self._primary.node:
                    await self._start_over()
                    return await self._participants()
                reasons[node] = "its data was replaced during the comparison"
        for node, reason in reasons.items():
            if reason:
                progress.missed.setdefault(node, reason)
        return [node for node, reason in reasons.items() if not reason]

    async def _start_over(self) -> None:
        """Begin anew, because the primary's data has been replaced since the comparison began."""
        await self._save(is_final=True)
        self._progress = Progress(started_at_s=self._clock.wall_s())

    async def _check_versions(self, reasons: dict[NodeId, str]) -> None:
        """Add to `reasons` each replica that cannot be asked, or runs another version."""
        new_nodes = [n for n, reason in reasons.items() if not reason and n not in self._versions]
        if new_nodes:
            answers = await self._replicas.ask(new_nodes, Order(kind="version"))
            for node, answer in answers.items():
                if answer.error:
                    reasons[node] = answer.error
                    self._left_out[node] = (self._clock.now_s() + LEFT_OUT_FOR_S, answer.error)
                else:
                    self._versions[node] = answer.text
                    self._answers[node] = answer
        own_version = self._versions[self._primary.node]
        for node, version in self._versions.items():
            if version != own_version and node in reasons:
                reasons[node] = f"it runs version {version}, and the primary runs {own_version}"

    def _count_failure(self, failure: NodeFailed) -> None:
        self._failures[failure.node] += 1
        self._versions.pop(failure.node, None)
        if self._failures[failure.node] >= FAILURES_MAX:
            self._left_out[failure.node] = (self._clock.now_s() + LEFT_OUT_FOR_S, failure.reason)

    async def _are_unchanged(self, nodes: Sequence[NodeId]) -> bool:
        """Whether the replicas still have the same data and primary as before the batch.

        An order succeeds only while this node is the primary.
        """
        self._versions = {self._primary.node: self._versions[self._primary.node]}
        answers = dict(self._answers)
        statuses = await read_statuses(self._store)
        reasons = obstacles(self._config, self._primary, statuses)
        await self._check_versions(reasons)
        return all(
            not reasons.get(node, "it was removed")
            and statuses[node].incarnation == self._progress.incarnations[node]
            and self._answers[node] == answers[node]
            for node in nodes
        )

    async def _report(self, tables: Sequence[Table]) -> None:
        """Save the progress if that is due, and show how much has been compared."""
        if self._clock.now_s() - self._saved_s >= SAVE_EVERY_S:
            await self._save(is_final=False)
        progress = self._progress
        if progress.cursor is not None:
            total_bytes = sum(each.size_bytes for each in tables if not each.obstacle)
            current_table = progress.cursor.table
            # Rows are measured as they are hashed, which can be more or less than their files hold.
            sizes = {each.name: each.size_bytes for each in tables if not each.obstacle}
            remaining_bytes = sum(size for name, size in sizes.items() if name > current_table)
            passed_bytes = sum(size for name, size in sizes.items() if name < current_table)
            done_bytes = max(progress.compared_bytes, passed_bytes)
            total_bytes = max(total_bytes, done_bytes + remaining_bytes)
            fraction = min(done_bytes / max(total_bytes, 1), 0.99)
            text = f"{done_bytes >> 20} of about {total_bytes >> 20} MiB compared"
            await self._run.progress(f"{text}, now at {current_table}", fraction)

    async def _save(self, *, is_final: bool) -> None:
        """Save the progress in the job. First judge the differences, if final or overdue."""
        self._saved_s = self._clock.now_s()
        if is_final or self._saved_s - self._judged_s >= JUDGE_WITHIN_S:
            await judge_differences(self._config, self._store, self._progress, self._clock.wall_s())
        await self._run.save(progress=msgspec.json.decode(msgspec.json.encode(self._progress)))

    async def _pause_s(self, batch: Batch, took_s: float) -> float:
        """Return the pause that keeps to the job's rate, and spares a busy host."""
        params = self._run.job.params
        pause_s = batch.size_bytes / (params["mb_s"] * (1 << 20)) - took_s if params["mb_s"] else 0
        is_busy = params["is_background"] and os.getloadavg()[0] > BUSY_LOAD * (os.cpu_count() or 1)
        if is_busy and not await has_new_copy(self._store, compared_nodes(self._config)):
            pause_s = max(pause_s, min(took_s / BUSY_SHARE, PAUSE_MAX_S))
        return max(pause_s, 0.0)
