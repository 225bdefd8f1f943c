"""Decides what the primary checks and repairs next, and when a held reply may pass.

The work has two *lanes*, each with a thread and a connection, so that a binding subject never waits
for the others. Those are checked once schema changes have paused, so as not to slow a migration. In
the binding lane, each turn takes one range of every table, so a large one delays no other.

The primary also enters what replicas report: rows that differ, and subjects whose check they have
missed. It believes a report only if the replica has applied every later alteration and check, since
the name may by now belong to another table.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from primacy.clock import Clock
from primacy.errors import Conflict, PrimacyError, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.records import DurabilityRecord
from primacy.verification.statements.checker import Checker, RowsLocked, Scan
from primacy.verification.statements.outcomes import committed_sequence
from primacy.verification.statements.pending import ALL, ROWS, Entry, Subject
from primacy.verification.statements.repair import repair
from primacy.verification.statements.reports import LISTED_MAX, Report

DEFINITIONS_AT_ONCE = 100
REMEMBERED_MAX = 1000
RETRY_AFTER_S = 1.0
LOCK_TIMEOUT = "server error 1205:"

_IN_TRANSACTION = "SELECT trx_mysql_thread_id FROM information_schema.INNODB_TRX"


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a subject's check has failed."""

    reason: str
    since_s: float
    tried_s: float
    """When the last attempt began."""
    holders: frozenset[int] | None
    """If rows are locked, the connections that have a transaction."""


@dataclass(slots=True)
class PrimaryChecks:
    """The primary's work in one epoch. The methods that take a `Checker` block."""

    epoch: Epoch
    clock: Clock
    repairs_unasked: Callable[[], bool]
    """Whether only a restore could show a difference, when it would be too late to repair it."""
    on_repair: Callable[[Entry], None]
    checked_at: int | None = None
    """The end of the log after the last binding check."""
    obstacles: dict[Subject, Obstacle] = field(default_factory=dict)
    _scans: dict[str, Scan] = field(default_factory=dict)
    _logged_at: dict[str, int] = field(default_factory=dict)
    """The end of the log after the last check of each of the latest entries."""
    _altered: tuple[int, int] = (-1, 0)
    """The number of alterations so far, and a position that is not before the last."""

    def take_requests(self, checker: Checker, reports: Iterable[Report]) -> None:
        watch = checker.watch
        if (count := watch.pending.alteration_count) != self._altered[0]:
            self._altered = count, committed_sequence(checker.session, is_primary=True)
        with watch.lock:
            self.checked_at = self.checked_at or self._altered[1]
            if count != watch.pending.alteration_count:
                return
            for report in (each for each in reports if each.epoch == self.epoch):
                for entry in report.entries:
                    logged_at = max(self._altered[1], self._logged_at.get(entry.ident, 0))
                    if report.examined >= logged_at and entry.state not in ("doubted", "lasting"):
                        own = msgspec.structs.replace(entry, is_own=True)
                        watch.pending.entries.setdefault(entry.subject, own)

    def work(self, checker: Checker, *, is_binding: bool) -> bool:
        """Take one turn at a lane's entries, and return whether more can be done at once."""
        entries = checker.watch.entries()
        subjects, idents = {it.subject for it in entries}, {it.ident for it in entries}
        if is_binding:
            self.obstacles = {k: it for k, it in self.obstacles.copy().items() if k in subjects}
            self._scans = {k: it for k, it in self._scans.items() if k in idents}
        due = [it for it in entries if it.bars_copy == is_binding and self._is_due(it.subject)]
        # Definitions go together only if nobody waits for them, and none has failed before.
        together = [
            each
            for each in due
            if not (is_binding or _needs_announcing(each) or each.subject in self.obstacles)
        ]
        for entry in (each for each in due if not together or each not in together):
            self._attempt(checker, [entry], partial(self._step, checker, entry))
        for start in range(0, len(together), DEFINITIONS_AT_ONCE):
            some = together[start : start + DEFINITIONS_AT_ONCE]
            self._attempt(checker, some, partial(self._check_definitions, checker, some))
        return bool(due)

    def _is_due(self, subject: Subject) -> bool:
        obstacle = self.obstacles.get(subject)
        return obstacle is None or self.clock.now_s() - obstacle.tried_s >= RETRY_AFTER_S

    def _attempt(self, checker: Checker, entries: list[Entry], step: Callable[[], None]) -> None:
        """Run a step, and note its error. Only `Conflict` is raised, if writes are disabled."""
        began_s, holders = self.clock.now_s(), None
        try:
            checker.prepare(may_drop_stage=entries[0].bars_copy)
            step()
        except Conflict:
            checker.session.close()
            raise
        except PrimacyError as error:
            checker.session.close()
            if isinstance(error, RowsLocked):
                holders = frozenset(each for (each,) in checker.session.rows(_IN_TRANSACTION))
            for entry in entries:
                earlier = self.obstacles.get(entry.subject)
                since_s = earlier.since_s if earlier else began_s
                self.obstacles[entry.subject] = Obstacle(error.what, since_s, began_s, holders)
        else:
            for entry in entries:
                self.obstacles.pop(entry.subject, None)

    def _step(self, checker: Checker, entry: Entry) -> None:
        if _needs_announcing(entry):
            checker.announce(entry.subject, entry.cause, is_binding=entry.bars_copy)
            self._note_logged(checker, [entry])
        elif entry.subject.kind != ROWS:
            self._check_definitions(checker, [entry])
        elif entry.state == "differs":
            self._repair(checker, entry)
        elif checker.check_range(entry, scan := self._scans.setdefault(entry.ident, Scan())):
            del self._scans[entry.ident]
            self._note_logged(checker, [entry])
            if not scan.size_bytes:
                checker.watch.release(entry)
            goes_on = scan.may_repair and self.repairs_unasked()
            checker.watch.conclude(entry, "differs" if goes_on else None)

    def _repair(self, checker: Checker, entry: Entry) -> None:
        """Repair the rows once, and have them checked again. A difference is then lasting."""
        try:
            if not repair(checker, entry):
                return
            self.on_repair(entry)
        except Unavailable as error:
            if error.what.startswith(LOCK_TIMEOUT):
                raise
        finally:
            checker.session.close()
        self._scans[entry.ident] = Scan(may_repair=False)
        checker.watch.conclude(entry, "waiting")

    def _check_definitions(self, checker: Checker, entries: list[Entry]) -> None:
        checker.check_definitions(entries)
        self._note_logged(checker, entries)
        for entry in entries:
            checker.watch.conclude(entry, None)

    def _note_logged(self, checker: Checker, entries: Collection[Entry]) -> None:
        sequence = committed_sequence(checker.session, is_primary=True)
        with checker.watch.lock:
            self.checked_at = max(self.checked_at or 0, sequence)
            self._logged_at |= dict.fromkeys((each.ident for each in entries), sequence)
            surplus = max(len(self._logged_at) - REMEMBERED_MAX, 0)
            for ident in list(islice(self._logged_at, surplus)):
                del self._logged_at[ident]

    def is_blocked(self, subject: Subject, connection_id: int, asked_s: float) -> bool:
        """Whether a check may be waiting for the very session whose reply waits for it.

        That is so unless it has only met rows that other sessions have locked. The server does not
        say who holds the lock on a table.
        """
        obstacle = self.obstacles.get(subject)
        if obstacle is None or obstacle.tried_s < asked_s - RETRY_AFTER_S:
            return False
        return obstacle.holders is None or connection_id in obstacle.holders


def _needs_announcing(entry: Entry) -> bool:
    """Whether other nodes may not have the subject pending, although they must look at its check.

    They may have passed a former primary's check that this node has missed or failed.
    """
    if entry.subject == ALL and entry.state == "inconclusive":
        return True
    return entry.bars_copy and not entry.is_own


def is_safe(
    subjects: Collection[Subject],
    checked_at: int,
    record: DurabilityRecord,
    reports: Mapping[NodeId, Report],
) -> bool:
    """Whether as many members of the sync set have passed the checks as a commit needs."""
    passed = [
        node
        for node, report in reports.items()
        if record.names(node, report.incarnation)
        and report.epoch == record.epoch
        and report.examined >= checked_at
        and len(report.entries) < LISTED_MAX
        and not any(each.subject in subjects for each in report.entries)
    ]
    return len(passed) >= record.acks
