"""Finds the place in the log that a time of day means, although times need not rise.

The log passes a time wherever a commit at or before it is followed by one after it. Such a place is
a *passage*. If the clock was set, that can happen more than once, or only because the clock jumped
over that time.

The passages at which the clock jumped are ignored. If exactly one remains, the restore stops there.
Otherwise it is refused, and the error offers the positions. For a skipped time, the second position
is early by the error with which `clock_steps.py` has measured the jump.

A *step* (`ClockStep`) is one such setting of the clock, forward or back.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from primacy.backup.archive import Archive
from primacy.backup.catalog import Catalog, ClockStep, LogObject
from primacy.backup.clock_steps import DISORDER_MAX_S, FORWARD_MIN_S, described, steps_in
from primacy.backup.downloading import read_chunks
from primacy.backup.targets import format_time
from primacy.engines.archiving import LogPoint, Restorer, Target
from primacy.engines.seed import Report
from primacy.errors import Rejected
from primacy.model import Position

POSITIONS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class _Passage:
    position: Position
    """The last position before the log passes the time."""
    jump: ClockStep | None = None
    """The step by which the clock skipped the time, if it did."""
    setback: ClockStep | None = None
    """The step that took the clock back before the time, unless this is the first passage."""


@dataclass(frozen=True, slots=True)
class Locator:
    """Finds a target's time in the log. Its calls block.

    It reads only the log objects in which the time is passed or the clock goes back.
    """

    archive: Archive
    catalog: Catalog
    engine: Restorer
    report: Report

    def located(self, target: Target) -> Target:
        """Return the target with its place in the log. Raises `Rejected` if that is in doubt.

        The place is `Target.timed_after`, the sequence up to which a replay ignores commit times.
        """
        if (time_s := target.time_s) is None or not self.catalog.logs:
            return target
        passages = list(self._passages(time_s))
        natural = [each for each in passages if each.jump is None]
        if len(natural) == 1:
            return Target(target.sequence, time_s, natural[0].position.sequence)
        if natural:
            step = natural[1].setback
            what = "was the time more than once"
            positions = [each.position for each in natural]
            choices = "at each of those moments"
        else:
            step = passages[0].jump
            what = "was skipped"
            positions = [passages[0].position, *self._by_the_earlier_clock(time_s, passages[0])]
            choices = (
                "when the clock was set, and some seconds before it would have shown that time"
            )
        listed = " or ".join(f"--to-position {each}" for each in positions[:POSITIONS_SHOWN])
        raise Rejected(
            f"{format_time(time_s)} {what}" + (f", because {described(step)}" if step else ""),
            hint=f"Restore with {listed}, where the log was {choices}. `primacy backup find` shows"
            " the position before a statement.",
        )

    def _by_the_earlier_clock(self, time_s: float, skipped: _Passage) -> list[Position]:
        """Return where the log would have passed the time if the clock had not been set."""
        shift_s = skipped.jump.to_s - skipped.jump.from_s if skipped.jump else 0.0
        later = (each.position for each in self._passages(time_s + shift_s))
        return [next((each for each in later if each >= skipped.position), self.catalog.end)]

    def _passages(self, time_s: float) -> Iterator[_Passage]:
        """Yield each place where the log passes the time. If it ends before, its end is one."""
        target = Target(time_s=time_s)
        jumps = {each.after: each for each in self.catalog.head.steps}
        previous = LogPoint(self.catalog.logs[0].after)
        setback = None
        latest_s = None
        """The highest time since the last passage, or None while the log is before the time."""
        for log, commit in self._commits(target):
            commit_s = commit.time_s or 0.0
            if not target.is_past(commit.position.sequence, commit_s):
                if latest_s is not None and commit_s < latest_s - DISORDER_MAX_S:
                    setback = ClockStep(previous.position, previous.time_s or latest_s, commit_s)
                    latest_s = None
            elif latest_s is None:
                # A step is recorded for a whole object, so it explains only a leap between commits.
                is_far = commit_s - (previous.time_s or 0.0) > FORWARD_MIN_S
                position = _last_before(commit.position, previous.position)
                yield _Passage(position, jumps.get(log.after) if is_far else None, setback)
                latest_s = commit_s
            else:
                latest_s = max(latest_s, commit_s)
            previous = commit
        if latest_s is None:
            yield _Passage(previous.position, None, setback)

    def _commits(self, target: Target) -> Iterator[tuple[LogObject, LogPoint]]:
        """Yield the commits of the log, each with its object.

        An object that stays on one side of the time is not read, and yields only its last commit.
        """
        set_back = {each.after for each in steps_in(self.catalog) if each.to_s < each.from_s}
        was_past = False
        for log in self.catalog.logs:
            is_past = target.is_past(log.last.sequence, log.time_s)
            if is_past == was_past and log.time_s and log.after not in set_back:
                yield log, LogPoint(log.last, log.time_s)
                continue
            chunks = read_chunks(self.archive, [log], log.after.sequence, self.report)
            for commit in self.engine.commits(chunks):
                if commit.position.sequence <= log.last.sequence:
                    was_past = target.is_past(commit.position.sequence, commit.time_s or 0.0)
                    yield log, commit


def _last_before(excluded: Position, previous: Position) -> Position:
    """Return the last position that leaves out the commit at `excluded`.

    MariaDB's commits in other GTID domains share a sequence, and a time can fall among them.
    """
    if previous.sequence != excluded.sequence:
        return previous
    return Position(previous.epoch, previous.sequence - 1)


def step_warnings(catalog: Catalog, target: Target, after: int, until: int) -> list[str]:
    """Warn of the clock's last step between two sequences, if the restore's target is a time."""
    steps = [each for each in steps_in(catalog) if after <= each.after.sequence < until]
    if target.time_s is None or not steps:
        return []
    return [f"{described(steps[-1])}; the target is the time that it showed afterwards"]
