"""Checks, previews and restores a target on a data node, beside its running server. Blocks.

To *stage* a restore in place is to build the restored data in a separate directory, while the
cluster's own data is untouched. The *preview* counts the transactions that the restore would
discard. Each earlier restore began a new *history* in the archive, so these transactions can lie in
several *stretches* of log.

A restore that discards data is refused unless the archive could bring the present state back. A
*forward* restore, to an archive that is newer than the nodes, is refused while another cluster may
be writing to that archive.

A `Catalog` lists one history's base backups and log objects, and its `head` says which primary
writes it. A base backup's data is in *parts*, and `with_parts` finds out which are missing.
`order.origins` has the position from which each history began. `order.is_discarding` means that the
cluster still has a history which the restore would end.
"""

import math
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Protocol, runtime_checkable

from primacy.backup import restoring
from primacy.backup.archive import Archive
from primacy.backup.catalog import IDLE_UPLOAD_S, Base, Catalog
from primacy.backup.clock_steps import steps_in
from primacy.backup.discards import Discards
from primacy.backup.instants import Locator
from primacy.backup.keys import companion
from primacy.backup.lineage import Stretch, discarded_stretches
from primacy.backup.parallel import in_order
from primacy.backup.targets import format_time
from primacy.clock import Clock
from primacy.config import Config
from primacy.engines.archiving import LoggedTransaction, Restorer, Target, encodable
from primacy.engines.seed import Report
from primacy.errors import Corrupt, Rejected
from primacy.node.adapter import adapter_for
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.restore.orders import Order, Preview, Staged, shard_refusal
from primacy.runtime.files import free_bytes, make_open_folder

COUNT_WITHIN_S = 20.0
SILENCE_MIN_S = 15.0
TABLES_MAX = 200
RESERVE_BYTES = 64 << 20


@runtime_checkable
class RestoresInPlace(Protocol):
    """An adapter whose engine implements `Engine.reseed`."""

    def in_place_restorer(self, config: Config) -> Restorer: ...

    def is_shard(self, config: Config, node: str) -> bool:
        """Whether the running database has the tables of a shard."""
        ...


class _OutOfTime(Exception):
    pass


@dataclass(frozen=True, slots=True)
class Staging:
    """Carries out one order."""

    config: Config
    archive: Archive
    order: Order
    clock: Clock
    report: Report

    def preview(self) -> Preview:
        if self.order.is_rollback:  # It goes back to the data from which this history began.
            current = self.archive.catalog()
            return self._summarise(current, [Stretch(current, 0, math.inf)], None)

        is_running = self.order.is_discarding or self.order.goal.is_forward
        if is_running and self._adapter.is_shard(self.config, self.order.node):
            raise shard_refusal()
        current, plan = self._plan()
        self._check_space(plan)
        histories = [current, *self.archive.discarded(current)]
        target = plan.target
        # For a target in time, `timed_after` is the sequence up to which the log is included
        # anyway.
        sequence = target.timed_after if target.sequence is None else target.sequence
        if target == Target():  # A restore to the end of the archive discards none of its log.
            return self._summarise(current, [], plan)
        stretches = discarded_stretches(histories, self.order.origins, plan.catalog, sequence)
        return self._summarise(current, stretches, plan)

    def _summarise(
        self, current: Catalog, stretches: list[Stretch], plan: restoring.Plan | None
    ) -> Preview:
        """Summarise what is discarded. After `COUNT_WITHIN_S`, the preview is marked incomplete."""
        emptied = self._emptied_tables()
        count = 0
        first_s = None
        is_complete = False
        statements = Discards(self.config.cluster.engine)
        with suppress(_OutOfTime):
            for each in self._discarded_transactions(stretches, plan):
                count = count + 1
                first_s = first_s or each.time_s
                statements.add(each.statements)
            is_complete = all(map(_is_readable, stretches))
        return Preview(
            backup=plan.base.id if plan else "",
            end=current.end,
            end_s=current.end_s,
            is_earlier_history=plan is None or plan.catalog is not current,
            transactions=count,
            first_s=first_s,
            is_complete=is_complete,
            statements=statements.entries,
            more_statements=statements.has_more,
            emptied=emptied[:TABLES_MAX],
            emptied_count=len(emptied),
        )

    def restore(self, output: Path) -> Staged:
        """Create `output`. An interrupted call continues where it can."""
        goal = self.order.goal
        current, plan = self._plan()
        for folder in (output.parent.parent, output.parent):
            make_open_folder(folder)
        # The companion directory has the store's restored keys.
        for path in (output, companion(output)):  # A result that was never reported.
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
        engine = self._adapter.in_place_restorer(self.config)
        result = restoring.restore_target(
            self.archive,
            plan.catalog,
            goal.target,
            engine,
            output,
            self.report,
            goal.base_id,
            accepts_loss=goal.accepts_loss,
        )
        if goal.is_forward:
            self._check_abandoned(current, self.archive.tail())
        if self.order.is_discarding:
            self._check_present_state(current, result.base)
        return Staged(
            backup=result.base.id,
            position=result.point.position,
            time_s=result.point.time_s or 0.0,
            warnings=[encodable(each) for each in result.point.warnings],
            end=current.end,
            end_s=current.end_s,
            head_epoch=current.head.epoch,
            head_claim=current.head.claim,
        )

    @property
    def _adapter(self) -> RestoresInPlace:
        adapter = adapter_for(self.config)
        if not isinstance(adapter, RestoresInPlace):
            what = f"the {self.config.cluster.engine} engine cannot be restored in place"
            raise Rejected(what, hint="Use --output, and start a new cluster from the result.")
        return adapter

    def _plan(self) -> tuple[Catalog, restoring.Plan]:
        """Return the current history's catalog, and the plan, which may use an earlier history."""
        goal = self.order.goal
        current = self.archive.catalog()
        current = self.archive.with_parts(current, current.bases)
        if self.order.is_discarding and not current.reaches_end:
            raise _unprotected("".join(f"; {each}" for each in current.problems[:3]))
        if goal.is_forward:
            self._check_abandoned(current, current)
        catalog = goal.history(self.archive, current)
        if catalog is not current:
            catalog = self.archive.with_parts(catalog, catalog.bases)
        engine = self._adapter.in_place_restorer(self.config)
        target = Locator(self.archive, catalog, engine, self.report).located(goal.target)
        plan = restoring.plan_restore(catalog, target, goal.base_id)
        if goal.base_id is None and not goal.accepts_loss:
            # The backups that have lost parts do not count, since the restore would pass them over.
            whole = [each for each in catalog.whole_bases if each.sequence <= plan.base.sequence]
            sound = [each for each in whole if each in catalog.sound_bases]
            restoring.check_trusted(replace(plan, base=(sound or whole or [plan.base])[-1]))
        usable = [each for each in catalog.whole_bases if goal.base_id in (None, each.id)]
        if not any(each.sequence <= plan.base.sequence for each in usable):
            raise Corrupt(
                f"base backup {plan.base.id} is incomplete: {'; '.join(catalog.problems[:3])}",
                hint="Repair it, or choose a later target.",
            )
        return current, plan

    def _check_abandoned(self, before: Catalog, now: Catalog) -> None:
        """Raise `Rejected` unless the archive has been left alone for a while, and since `before`.

        A copy of a running cluster also finds an archive that is newer than its nodes, and must not
        take it away from the original.
        """
        silence_s = SILENCE_MIN_S + 2 * self.config.backup.log_every_s
        if now.head.write_within_s:  # Its writer holds back the log while it is idle.
            silence_s += IDLE_UPLOAD_S
        has_changed = (now.head.claim, now.end) != (before.head.claim, before.end)
        if has_changed or self.clock.wall_s() - now.end_s < silence_s:
            raise Rejected(
                f"another cluster may still be writing to the archive, which ends at"
                f" {format_time(now.end_s)}",
                hint=f"If none is, check this host's clock, and try again in {silence_s:.0f} s."
                " Otherwise give this cluster a new backup.url.",
            )

    def _emptied_tables(self) -> list[str]:
        """Return the unlogged tables, whose rows are in no backup."""
        if not self.order.is_discarding and not self.order.is_rollback:
            return []  # No server is running.
        adapter = backup_adapter(self.config.cluster.engine)
        return adapter.backup_source(self.config, self.order.node).unlogged_tables()

    def _check_present_state(self, current: Catalog, restored: Base) -> None:
        """Read the objects that a restore of the present state needs, before it is discarded."""
        # The last range is the part of the history that reaches the present without a gap. If the
        # backup just restored lies in it, it has been read already and need not be checked again.
        start = current.ranges[-1].base
        is_read = restored in current.bases and restored.sequence >= start.sequence
        base = restored if is_read else current.whole_bases[-1]
        names = [each.name for each in current.logs_after(base.log_start)]
        names += [] if is_read else base.part_names
        for number, error in enumerate(in_order(self.archive.damage_in, names), 1):
            self.report(f"checking the history to be discarded: object {number} of {len(names)}")
            if isinstance(error, Corrupt):  # A missing object has been merged since the listing.
                raise _unprotected(f"; {error.what}")

    def _check_space(self, plan: restoring.Plan) -> None:
        directory = self.config.state_dir(self.order.node)
        log_bytes = sum(plan.catalog.objects[each.name].size_bytes for each in plan.logs)
        needed = plan.base.size_bytes + log_bytes + RESERVE_BYTES
        free = free_bytes(directory)
        if free < needed:
            raise Rejected(
                f"the restore needs at least {needed >> 20} MiB in {directory} on"
                f" {self.order.node}, which has {free >> 20} MiB free",
                hint="Free some space. The present data is kept until the restore is complete.",
            )

    def _discarded_transactions(
        self, stretches: list[Stretch], plan: restoring.Plan | None
    ) -> Iterator[LoggedTransaction]:
        """Yield the transactions that the present data has and the restored data will lack."""
        deadline_s = self.clock.now_s() + COUNT_WITHIN_S

        def report(message: str) -> None:
            self.report(message)
            if self.clock.now_s() > deadline_s:
                raise _OutOfTime

        for stretch in stretches:
            # A transaction's position does not always show that it is discarded. On PostgreSQL, it
            # can begin to take effect before the stretch, and yet commit after the target's time.
            # So commit times are compared too, but only in the target's own history, and only if
            # the clock that stamped them never jumped (`steps_in`). `Target()` excludes nothing.
            is_target_history = (
                plan and plan.catalog.head.first_epoch == stretch.history.head.first_epoch
            )
            time_target = (
                plan.target
                if plan and is_target_history and not steps_in(plan.catalog)
                else Target()
            )
            # Once one transaction lies after the target, all later ones are discarded too.
            is_after = False
            for each in self._transactions(stretch, report):
                start = each.before.sequence
                # Undecided prepared transactions are listed after all others, out of order.
                if each.is_prepared:
                    if stretch.after <= start < stretch.until:
                        yield each
                    continue
                if start >= stretch.until:
                    break
                # `is_past` ignores times up to the target's `timed_after`, which for a target in
                # time is where this stretch begins. A sequence beyond that lets the time decide.
                is_late = time_target.is_past(stretch.after + 1, each.time_s)
                if is_after := is_after or start >= stretch.after or is_late:
                    yield each

    def _transactions(self, stretch: Stretch, report: Report) -> Iterator[LoggedTransaction]:
        """Yield the transactions in a stretch's log, and possibly some before it.

        Reading begins at a base backup if there is one before, since it tells the tables' names.
        """
        history = stretch.history
        engine = self._adapter.in_place_restorer(self.config)
        earlier_bases = [each for each in history.bases if each.sequence <= stretch.after]
        read_until = earlier_bases[-1].sequence if earlier_bases else 0
        # Each pass that reads takes a whole run of log objects, up to a gap or the stretch's end.
        # `read_until` then skips that run's objects, so the next read begins after the gap.
        for log in history.logs if history.bases else ():
            if log.last.sequence > read_until and log.after.sequence < stretch.until:
                start = max(read_until, log.after.sequence)
                logs = history.logs_after(start, stretch.until)
                # The names come from the first backup at or after `start`, or else from the newest.
                later_bases = [each for each in history.bases if each.sequence >= start]
                base = (later_bases or history.bases[-1:])[0]
                chunks = restoring.read_chunks(self.archive, logs, start, report)
                yield from engine.transactions(base.info, chunks)
                read_until = logs[-1].last.sequence


def _is_readable(stretch: Stretch) -> bool:
    """Whether the archive has a base backup to name the tables, and no gap in the stretch."""
    history = stretch.history
    logs = [
        e
        for e in history.logs
        if stretch.after < e.last.sequence and e.after.sequence < stretch.until
    ]
    return bool(history.bases) and all(a.last >= b.after for a, b in pairwise(logs))


def _unprotected(details: str) -> Rejected:
    return Rejected(
        f"the archive cannot restore the cluster's present state, which would be lost{details}",
        hint="Run `primacy backup create` first, while writes are enabled.",
    )
