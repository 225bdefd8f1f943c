"""Plans and runs a restore from an archive alone. All calls block.

A restore can take hours and be interrupted, yet its output must never look complete while it lacks
data. It therefore works in a *workspace* beside the output, where each stage keeps its progress:

1. Choose the newest base backup before the target. If one of its parts turns out to be lost, try an
   earlier one. A backup that is in doubt is used only if the user names it or accepts the loss.
2. Copy the log, and unpack the base backup.
3. Have the engine replay the log. A result that may not be the primary's is refused.
4. Rename the *companion* file, which has the store's keys, and then the data into place.

Repeating the restore continues where it stopped. A replay is continued only if the host has not
restarted, but the output's volume alone may have lost power. The unpacked files are therefore
synced before a replay that can be continued, and the replay itself is crash-safe.

At its end, the engine checks the position that it reports against the data: SQLite's stored
position, the end of PostgreSQL's recovery, or the GTID that MariaDB or MySQL has applied. If there
is no binary log to apply, it checks MySQL's executed GTIDs, or the position that `mariadb-backup`
has stored with the data.

A `Catalog` lists one *history* of the archive, which is the log since the last restore in place.
Its *head* is the newest primary's account of where the epochs and the archive end. A base backup's
data is in numbered *parts*. A `Target` is a sequence, a time, or with neither the end of the
archive. A `Mark` says how far unpacking has come, and `spawn` runs a function in the background.
"""

import filecmp
import math
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import BASE_AHEAD_MAX_S, SHARING_FORMAT, Base, Catalog, LogObject
from primacy.backup.downloading import LogCopy, LostPart, parts, read_chunks
from primacy.backup.envelope import damaged
from primacy.backup.instants import Locator, step_warnings
from primacy.backup.keys import StoreCopy, companion
from primacy.backup.parallel import spawn
from primacy.backup.settings import configured_at, periods_from
from primacy.backup.targets import format_time
from primacy.backup.workspace import (
    Progress,
    Replay,
    Workspace,
    boot_id,
    locked_directory,
    partial_directory,
    read_progress,
    scratch_directory,
)
from primacy.engines.archiving import BaseInfo, Doubt, LogPoint, Restorer, Target, abridged
from primacy.engines.seed import Report
from primacy.engines.unpacking import BaseReader, Mark
from primacy.errors import Corrupt, NotFound, Rejected, Unavailable
from primacy.model import Position
from primacy.runtime.files import replace_file, sync_directory

__all__ = [
    "Plan",
    "Restored",
    "check_keys",
    "check_output",
    "check_position",
    "check_trusted",
    "keys_at",
    "partial_directory",
    "plan_restore",
    "read_chunks",
    "replay",
    "restore",
    "restore_target",
    "scratch_directory",
]

_MAY_DIFFER = "the restored data may differ from what clients saw"
_NO_KEYS = (
    "every copy of the store's keys (keys/*) is damaged or missing, so the database is complete but"
    " the store is empty; create its keys, grants and any SQLite users again"
)


@dataclass(frozen=True, slots=True)
class Plan:
    """The base backup and the log objects with which a restore reaches its target."""

    catalog: Catalog
    target: Target
    base: Base
    logs: list[LogObject]
    accepts_loss: bool = False

    @property
    def info(self) -> BaseInfo:
        """The base backup's description, with the settings for the log after it."""
        periods = periods_from(self.base.info, self.catalog.head.settings)
        return replace(self.base.info, settings=periods)


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore: the point that it reached, the store's keys and the backup used."""

    point: LogPoint
    keys: StoreCopy
    base: Base


def plan_restore(catalog: Catalog, target: Target, base_id: str | None = None) -> Plan:
    """Choose the newest base backup before the target, and the log from there to the target.

    A time must have been through `Locator.located`, unless the log's times are known to rise.
    With `base_id`, log that the replicas could not apply is tried all the same.

    Raises `NotFound` if there is no such backup, `Rejected` if the target is before it or after the
    end of the archive, and `Corrupt` if the log in between has a gap.
    """
    bases = [each for each in catalog.bases if base_id in (None, each.id)]
    if not bases:
        reasons = "".join(f"; {each}" for each in catalog.problems)
        raise NotFound(
            f"the archive has no base backup (base/{base_id or '*'}.manifest){reasons}",
            hint="See `primacy backup list`, or take one with `primacy backup create`.",
        )

    stop = _stop(catalog, target)
    bases = [each for each in bases if _is_before(each, target, stop)]
    if not bases:
        which = f"base backup {base_id}" if base_id else "the oldest base backup"
        raise Rejected(f"the target is before {which}", hint=_ranges_hint(catalog))
    base = next(
        (each for each in _by_preference(catalog, bases) if catalog.has_log_of(each)), bases[-1]
    )
    if not catalog.has_log_of(base):
        what = f"the log that base backup {base.id} needs is missing"
        raise Corrupt(what, hint=_ranges_hint(catalog))
    reach = (catalog.without_unreplayable() if base_id else catalog).range_from(base)
    # A target time beyond the log is accepted in two cases: it is the last restorable time, to the
    # microsecond, or the cluster has been idle since.
    is_at_end = target.time_s is not None and not round(reach.last_s - target.time_s, 6)
    is_quiet = reach.last == catalog.end and _is_in_quiet_end(catalog, target)
    if reach.last.sequence < stop and not is_at_end and not is_quiet:
        if reach.last.sequence < catalog.end.sequence:
            raise Corrupt(catalog.gap_after(reach.last)[0], hint=_ranges_hint(catalog))
        hint = f"{_ranges_hint(catalog)} Leave the target out to restore the latest point."
        raise Rejected("the target is after the end of the archive", hint=hint)
    return Plan(catalog, target, base, catalog.logs_after(base.log_start, max(stop, base.sequence)))


def _is_in_quiet_end(catalog: Catalog, target: Target) -> bool:
    """Whether the target's time is after the log's end, but a write would be archived by now."""
    return target.time_s is not None and catalog.end_s < target.time_s <= catalog.quiet_until_s


def _by_preference(catalog: Catalog, bases: list[Base]) -> list[Base]:
    """Order backups newest first, but put last those in doubt, as after a failed verification."""
    return sorted(bases, key=lambda each: each.id not in catalog.doubts)[::-1]


def _stop(catalog: Catalog, target: Target) -> float:
    """The sequence up to which the log is needed, or infinity for a time that it does not reach."""
    if target.time_s is None:
        return catalog.end.sequence if target.sequence is None else target.sequence
    past = (each for each in catalog.logs if target.is_past(each.last.sequence, each.time_s))
    return next((each.last.sequence for each in past), math.inf)


def _is_before(base: Base, target: Target, stop: float) -> bool:
    """Whether a base backup is early enough for a restore to the target.

    Its own time counts only where the log does not contradict it. A backup before
    `target.timed_after`, the target's place in the log, is early enough whatever its time.
    """
    is_early = target.time_s is None or round(base.time_s - target.time_s, 6) <= 0
    return base.sequence < target.timed_after or (is_early and base.sequence <= stop)


def _ranges_hint(catalog: Catalog) -> str:
    ranges = " and ".join(
        f"from {format_time(each.base.time_s)} ({each.base.info.position})"
        f" to {format_time(each.last_s)} ({each.last})"
        for each in catalog.ranges
    )
    return f"The archive can restore {ranges or 'nothing'}."


def check_position(catalog: Catalog, position: Position) -> None:
    """Refuse a position whose sequence belongs to another epoch in the archived history."""
    earlier = [end for epoch, end in catalog.head.epoch_ends.items() if epoch < position.epoch]
    if not catalog.head.contains(position) or position.sequence < max(earlier, default=0):
        raise Rejected(
            f"{position} is not in the archived history; a failover may have discarded it",
            hint=_ranges_hint(catalog),
        )


def check_trusted(plan: Plan, hint: str = "") -> None:
    """Raise `Rejected` if the plan's base backup is in doubt, and may thus restore wrong data."""
    if doubt := plan.catalog.doubts.get(plan.base.id):
        raise Rejected(
            f"no trusted base backup can reach the target: {doubt}",
            hint=hint
            or f"To use it all the same, add --backup {plan.base.id}, and check the data.",
        )


def check_keys(archive: Archive, catalog: Catalog) -> None:
    """Raise `Rejected` if a restore would leave the store empty."""
    if _NO_KEYS in keys_at(archive, catalog, None)[1]:
        raise Rejected(
            f"{archive.storage.url} has no readable copy of the store's keys (keys/*)",
            hint="Put one back. To restore the database with an empty store, add --accept-loss.",
        )


def check_output(output: Path) -> None:
    """Raise `Rejected` if the output or a file that belongs to it exists.

    A companion file that an interrupted attempt has left is allowed.
    """
    for path in (output, companion(output), Path(f"{output}-wal"), Path(f"{output}-journal")):
        if os.path.lexists(path) and not (path == companion(output) and _is_half_published(output)):
            raise Rejected(f"{path} exists and is never overwritten", hint="Choose a new --output.")


def _is_half_published(output: Path) -> bool:
    """Whether an attempt has written the companion file, and was interrupted before the data."""
    data = Workspace(partial_directory(output)).data
    with suppress(OSError):
        return data.exists() and filecmp.cmp(companion(data), companion(output), shallow=False)
    return False


def restore_target(  # noqa: PLR0913, PLR0917 - `restore` with the inputs of its plan.
    archive: Archive,
    catalog: Catalog,
    target: Target,
    engine: Restorer,
    output: Path,
    report: Report,
    base_id: str | None = None,
    *,
    accepts_loss: bool = False,
) -> Restored:
    """Restore from `base_id`, or else from the best base backup that turns out to be intact.

    Without `base_id` or `accepts_loss`, this raises `Rejected` if only a backup in doubt is left.
    """
    target = Locator(archive, catalog, engine, report).located(target)
    first = plan_restore(catalog, target, base_id)
    skipped: list[LostPart] = []
    for plan in [first] if base_id else _alternatives(first, output, is_any_allowed=accepts_loss):
        if not (base_id or accepts_loss):
            check_trusted(plan)
        try:
            point, keys = restore(
                archive, replace(plan, accepts_loss=accepts_loss), engine, output, report
            )
        except LostPart as error:
            report(f"{error.what}; looking for an earlier base backup")
            skipped.append(error)
        else:
            notes = (f"{each.what}; restored from backup {plan.base.id}" for each in skipped)
            return Restored(replace(point, warnings=(*notes, *point.warnings)), keys, plan.base)
    raise skipped[0]


def _alternatives(plan: Plan, output: Path, *, is_any_allowed: bool) -> Iterator[Plan]:
    """Yield a plan for each base backup that can reach the target, best first.

    The backup of an interrupted attempt comes first, even if there is a newer one by now, unless it
    is in doubt and may not be used.
    """
    started = read_progress(partial_directory(output))
    ids = [each.id for each in _by_preference(plan.catalog, plan.catalog.bases)]
    if _has_progress(started) and (is_any_allowed or started.base_id not in plan.catalog.doubts):
        ids.insert(0, started.base_id)
    for base_id in dict.fromkeys(ids):
        with suppress(Rejected):
            yield plan_restore(plan.catalog, plan.target, base_id)


def restore(
    archive: Archive, plan: Plan, engine: Restorer, output: Path, report: Report
) -> tuple[LogPoint, StoreCopy]:
    """Create `output` and its companion file, or continue an attempt that was interrupted.

    A failure leaves neither. Unless the archive is damaged, it leaves `partial_directory(output)`.
    """
    check_output(output)
    output.parent.mkdir(parents=True, exist_ok=True)
    with locked_directory(partial_directory(output)) as directory:
        workspace = Workspace(directory)
        if _is_half_published(output):
            companion(output).unlink()
        try:
            reached, keys = _build(archive, plan, engine, workspace, report)
            replace_file(companion(workspace.data), [msgspec.json.encode(keys)])
            check_output(output)  # It may have been created during the restore.
        except BaseException as error:
            has_work = _has_progress(workspace.progress) or any(workspace.log.glob("*"))
            if isinstance(error, Corrupt | NotFound) or not has_work:
                shutil.rmtree(directory, ignore_errors=True)
                raise
            note = f"Run the command again to continue, or remove {directory}."
            if isinstance(error, Unavailable):
                raise Unavailable(error.what, hint=f"{error.hint} {note}") from error
            error.add_note(note)
            raise
        # A copy of the companion file is moved, since `_is_half_published` needs the original.
        replace_file(directory / "published", [companion(workspace.data).read_bytes()])
        (directory / "published").rename(companion(output))
        workspace.data.rename(output)
        sync_directory(output.parent)
        shutil.rmtree(directory, ignore_errors=True)
        sync_directory(output.parent)  # Otherwise the copied log could come back.
    return reached, keys


def _has_progress(progress: Progress) -> bool:
    """Whether an attempt has unpacked some of the base backup or begun the replay."""
    return progress.mark != Mark() or progress.replay is not None


def _build(
    archive: Archive, plan: Plan, engine: Restorer, workspace: Workspace, report: Report
) -> tuple[LogPoint, StoreCopy]:
    """Build the database in the workspace, and fetch the store's keys that go with it."""
    # A running cluster thins out the listed copies of the keys during a long replay. They are
    # therefore read at once if the time is known. For a position, only the replay tells the time,
    # so the archive is listed again afterwards.
    if plan.target.sequence is None:
        early = spawn(partial(keys_at, archive, plan.catalog, plan.target.time_s))
        reached = _replay(archive, plan, engine, workspace, report)
        keys, warnings = early.result()
    else:
        reached = _replay(archive, plan, engine, workspace, report)
        catalog = archive.catalog(plan.catalog.before)
        is_same = catalog.head.first_epoch == plan.catalog.head.first_epoch
        keys, warnings = keys_at(archive, catalog if is_same else plan.catalog, reached.time_s)
    end = reached.position.sequence
    if doubt := plan.catalog.doubts.get(plan.base.id):
        warnings.append(f"{doubt}, so check the restored data")
    if _is_in_quiet_end(plan.catalog, plan.target):
        warnings.append(
            f"the archive has no write between {format_time(plan.catalog.end_s)} and the target,"
            " as is usual for an idle cluster. Writes can be missing only if the cluster stopped"
            " or lost its access to the archive in that time"
        )
    warnings += step_warnings(plan.catalog, plan.target, plan.base.sequence, end)
    warnings += _doubtful_settings(archive, plan, engine, end, report)
    keys = msgspec.structs.replace(keys, settings=configured_at(plan.info.settings, end))
    return replace(reached, warnings=(*reached.warnings, *warnings)), keys


def _doubtful_settings(
    archive: Archive, plan: Plan, engine: Restorer, end: int, report: Report
) -> Iterator[str]:
    """Warn of each change of settings that came so close to a write that the order is unknown."""
    for earlier, later in pairwise(plan.info.settings):
        changed = [name for name, text in later.values.items() if earlier.values.get(name) != text]
        until = min(later.seen_at, end)
        if not changed or until <= later.after:
            continue
        logs = plan.catalog.logs_after(later.after, until)
        chunks = read_chunks(archive, logs, later.after, report)
        for each in engine.transactions(plan.base.info, chunks):
            if later.after <= each.before.sequence < until:
                yield (
                    f"{abridged(changed)} changed at about the time of the transaction after"
                    f" {each.before}, which was replayed with the new value"
                )
                break


def replay(archive: Archive, plan: Plan, engine: Restorer, into: Path, report: Report) -> LogPoint:
    """Build the database at `into`, whose parent is a scratch directory for this alone."""
    workspace = Workspace(into.parent)
    workspace.data = into
    return _replay(archive, plan, engine, workspace, report)


def _replay(
    archive: Archive, plan: Plan, engine: Restorer, workspace: Workspace, report: Report
) -> LogPoint:
    """Copy the log, unpack the base backup and replay, skipping what has been done before."""
    base = plan.base
    log = LogCopy(archive, workspace.log)
    end = plan.logs[-1].last if plan.logs else base.info.position
    if not _can_continue(archive, plan, engine, workspace, end):
        workspace.start_over(archive.label.id, base.id)
    listing = spawn(partial(archive.with_parts, plan.catalog, [base]))
    log.download(plan.logs, report)
    if workspace.progress.replay is None:
        progress = workspace.progress
        # Parts that are already unpacked may be missing. From format 3, the progress counts
        # segments and not objects, so all objects must exist.
        skipped = 0 if base.format >= SHARING_FORMAT else progress.mark.done.number
        if lost := set(base.part_names[skipped:]) & listing.result().lost_parts:
            error = damaged(min(lost), "it is missing")
            raise LostPart(error.what, hint=error.hint)
        read = partial(parts, archive, base, done=progress.mark.done.number, report=report)
        with workspace.journaling():
            reader = BaseReader(read, base.size_bytes, progress.mark, workspace)
            engine.unpack(base.info, reader, workspace.data)
        if engine.can_continue(workspace.data):
            workspace.sync_data()  # Its volume can lose power while the host keeps running.
    started = Replay(boot_id(), plan.target, end)
    workspace.save(msgspec.structs.replace(workspace.progress, replay=started))
    chunks = log.chunks(base.log_start, report)
    reached = engine.replay(plan.info, chunks, plan.target, workspace.data, report)
    if not plan.accepts_loss and (refused := [it for it in reached.doubts if it.is_refused]):
        workspace.start_over(archive.label.id, base.id)  # The next attempt takes the best backup.
        raise _refusal(plan.catalog, refused)
    if doubts := abridged(each.what for each in reached.doubts):
        reached = replace(reached, warnings=(*reached.warnings, f"{_MAY_DIFFER}: {doubts}"))
    # Without the time of a replayed commit, use that of the backup, but none after the target.
    return replace(
        reached, time_s=reached.time_s or min(base.time_s, plan.target.time_s or math.inf)
    )


def _refusal(catalog: Catalog, doubts: list[Doubt]) -> Rejected:
    first, last = (pick(each.before for each in doubts) for pick in (min, max))
    later = "to a point after the next base backup (`primacy backup create`)"
    if base := next((it for it in catalog.sound_bases if it.info.position > last), None):
        later = f"from base backup {base.id}, to {base.info.position} or later"
    return Rejected(
        f"{_MAY_DIFFER}: {abridged(each.what for each in doubts)}",
        hint=f"Restore with --to-position {first}, which is before that, or {later}."
        " To take the data as it is, add --accept-loss.",
    )


def _can_continue(
    archive: Archive, plan: Plan, engine: Restorer, workspace: Workspace, end: Position
) -> bool:
    """Whether the data that an interrupted attempt has left can serve this plan.

    It must come from the same base backup. A replay cannot be undone, so one that has begun also
    needs the same history and a target that is not earlier.
    """
    progress, started = workspace.progress, workspace.progress.replay
    if (progress.archive_id, progress.base_id) != (archive.label.id, plan.base.id):
        return False
    if started is None or not workspace.data.exists():
        return progress.mark != Mark() and workspace.data.exists()
    # None means that the target sets no such limit.
    is_later = all(
        new is None or (old is not None and old <= new)
        for old, new in (
            (started.target.sequence, plan.target.sequence),
            (started.target.time_s, plan.target.time_s),
            (started.target.timed_after, plan.target.timed_after if plan.target.time_s else None),
        )
    )
    is_same_log = started.end <= end and plan.catalog.head.contains(started.end)
    is_same_boot = bool(started.boot_id) and started.boot_id == boot_id()
    return is_later and is_same_log and is_same_boot and engine.can_continue(workspace.data)


def keys_at(
    archive: Archive, catalog: Catalog, time_s: float | None
) -> tuple[StoreCopy, list[str]]:
    """Return the store's keys as of a time, or the latest for None, and any warnings.

    There is a warning for each copy that should have been used but is unreadable. The epoch and the
    revision are the newest ones known, so that no fencing token is issued twice.
    """
    names = [name for name, _ in catalog.key_copies]
    limit_s = catalog.end_s + BASE_AHEAD_MAX_S if time_s is None else time_s
    earlier = [name for name, at_s in reversed(catalog.key_copies) if at_s <= limit_s]
    loaded: dict[str, StoreCopy | str] = {}

    def first_readable(candidates: list[str]) -> StoreCopy | None:
        for name in candidates:
            try:
                loaded[name] = loaded.get(name) or archive.load(name, StoreCopy)
            except (Corrupt, NotFound) as error:
                loaded[name] = error.what
            if isinstance(copy := loaded[name], StoreCopy):
                return copy
        return None

    def first_of_highest_revision(*orders: list[str]) -> StoreCopy | None:
        """Take the first readable copy of each list, and return the one of highest revision."""
        copies = filter(None, map(first_readable, orders))
        return max(copies, key=lambda each: each.revision, default=None)

    recorded = [name for name in names if name == catalog.head.newest_keys]
    # Names sort by time, which a wrong clock may have given. There are thus three candidates for
    # the latest copy: the last by name, the last up to `limit_s`, and the one that the head names.
    latest = (names[::-1], earlier, recorded)
    # For a time, take the last copy before it, or else the earliest that can be read.
    chosen = first_of_highest_revision(*(latest if time_s is None else [earlier + names]))
    warnings = [f"{e}; another copy was used" for e in loaded.values() if isinstance(e, str)]
    newest = first_of_highest_revision(*latest)
    if chosen is None or newest is None:
        chosen = newest = StoreCopy(engine=archive.label.engine, epoch=0, revision=0, keys=[])
        warnings = [_NO_KEYS]
    revision = max(newest.revision, catalog.head.revision)
    return msgspec.structs.replace(chosen, epoch=catalog.head.epoch, revision=revision), warnings
