"""Removes what no retained restore point needs, and merges small log objects.

The *cutoff* is the start of the retention period. A restore to it needs the last base backup from
before it, so pruning keeps that backup and everything after it. Only a complete, trusted backup
(`Catalog.sound_bases`) can have this role.

1. `period` measures the cutoff by the log's own running time, so that neither a wrong clock nor an
   outage makes backups expire.
2. `expired` names what is older, along with leftovers such as log objects that were merged.
3. Before older backups go, `prune` checks the checksums of the one that takes their place. If it is
   damaged, an earlier one is kept.
4. Manifests are deleted before their data, so an interruption leaves no backup that is listed but
   incomplete. Blocks that backups can share are left to `pins.collect`.

A base backup has a *manifest* and its data in *parts*. A *pin* protects shared blocks from
collection. Each primary writes a *head*, which says how far the log counts, and the *writer* of an
object is that primary's epoch. A restore in place ends one *history* and begins another in the same
archive. `catalog.py` has the details.
"""

import re
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, pairwise

from primacy.backup import pins
from primacy.backup.archive import Archive
from primacy.backup.catalog import (
    BASES,
    BLOCKS,
    DAMAGED,
    HEADS,
    PINS,
    SHARING_FORMAT,
    VERIFIED,
    Base,
    Catalog,
    LogObject,
    base_id_of,
    is_part,
    log_name,
    unreplayable_name,
    writer_of,
)
from primacy.backup.clock_steps import RunningTime, steps_in
from primacy.backup.downloading import fetched
from primacy.backup.parallel import in_order
from primacy.backup.storage import STAGING, Stored
from primacy.backup.streams import file_of, pieces_of
from primacy.backup.uploading import started_s
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound
from primacy.model import Position

DAY_S = 86_400
HOUR_S = 3600
WINDOW_S = 600
"""Log objects are merged, and copies of the keys thinned out, within *windows* of this length."""
MERGED_BYTES_MAX = 4 << 20
SETTLED_S = 60
"""How long replaced objects are kept, so that a listing in progress sees them or the new one."""
STAGED_S = 6 * HOUR_S
"""The age at which a temporary object under `staging/` counts as abandoned."""

_STAGED = re.compile(rf"{STAGING}[0-9a-f]{{16}}(-[\w-]+)?")
"""The name of a temporary object: 16 random hexadecimal digits and an optional suffix."""


def period(catalog: Catalog, retention_days: float, wall_s: float) -> tuple[float, float]:
    """Return the `cutoff_s` and `now_s` for pruning, which a wrong clock cannot bring forward.

    The cutoff is a `RunningTime`, so the retention period is counted back from the log's end.
    """
    clock = RunningTime(catalog)
    return clock.end_s - retention_days * DAY_S, clock.credible_s(wall_s)


def oldest_needed(catalog: Catalog, cutoff_s: float) -> Base | None:
    """The base backup from which a restore to `cutoff_s` starts, or else the oldest one."""
    bases = catalog.sound_bases
    clock = RunningTime(catalog)
    expired_bases = (each for each in reversed(bases) if clock.at(each.sequence) <= cutoff_s)
    return next(expired_bases, bases[0] if bases else None)


def expired(
    catalog: Catalog, cutoff_s: float, now_s: float, discarded: Sequence[Catalog] = ()
) -> list[str]:
    """Name the objects, other than parts, that no restore to `cutoff_s` or later needs.

    `discarded` has the histories that restores in place have ended, newest first.
    """
    names = [
        name
        for name, stored in catalog.objects.items()
        if _STAGED.fullmatch(name) and stored.modified_s < now_s - STAGED_S
    ]
    names += pins.expired_pins(catalog.objects, now_s - DAY_S)
    if catalog.is_head_rebuilt:  # It is a guess, which must not decide what is deleted.
        return names
    oldest = oldest_needed(catalog, cutoff_s)
    # Leftovers, such as backups outside the history and old heads, are kept for at least a day.
    stale_s = min(cutoff_s, now_s - DAY_S)
    names += [b.name for b in catalog.manifests if b not in catalog.bases and b.time_s < stale_s]
    # If the backup for `cutoff_s` is incomplete, keep what depends on it: it may be repaired.
    if oldest is not None and RunningTime(catalog).at(oldest.sequence) <= cutoff_s:
        names += _older_than(catalog, oldest)
    if not catalog.manifests and not catalog.unreadable:
        names += _log_without_base(catalog, stale_s)
    if oldest is not None:
        names += _discarded_histories(catalog, discarded, cutoff_s)
    names += _merged_away(catalog, now_s)
    first = oldest or next(iter(catalog.bases), None)
    names += _key_copies(catalog, min(cutoff_s, first.time_s) if first else cutoff_s, now_s)
    names += [
        name
        for name, stored in catalog.objects.items()
        if name.startswith(HEADS)
        # The heads of this history's earlier primaries.
        and max(1, catalog.head.first_epoch) <= writer_of(name) < catalog.head.epoch
        and stored.modified_s < stale_s
    ]
    return list(dict.fromkeys(names + _orphaned_notes(catalog, set(names))))


def _older_than(catalog: Catalog, oldest: Base) -> list[str]:
    """Name the backups before `oldest`, and the log that neither it nor a later one needs."""
    index = catalog.bases.index(oldest)
    names = [each.name for each in catalog.bases[:index]]
    names += [name for name in catalog.unreadable if name < oldest.name and base_id_of(name)]
    start = min(each.log_start for each in catalog.bases[index:])
    names += [unreplayable_name(e) for e in catalog.unreplayable if e.until.sequence <= start]
    return names + [each.name for each in catalog.all_logs if each.last.sequence < start]


def _log_without_base(catalog: Catalog, stale_s: float) -> list[str]:
    """Old log that nothing can be applied to, unless an upload in progress will need it."""
    limit_s = min([stale_s, *(at - DAY_S for at in map(started_s, catalog.uploads) if at)])
    # A log object covers the positions above `after` up to `last`. The newest one is kept.
    last = catalog.logs[-1].after.sequence if catalog.logs else 0
    return [
        each.name
        for each in catalog.all_logs
        if catalog.objects[each.name].modified_s < limit_s and each.last.sequence <= last
    ]


def _discarded_histories(
    catalog: Catalog, discarded: Sequence[Catalog], cutoff_s: float
) -> list[str]:
    """All objects of the histories that a restore in place ended before `cutoff_s`."""
    # The histories below the epoch `before` expire, so 0 stands for none. Each ended at the running
    # time at which the next began.
    before = 0.0
    ended_s = RunningTime(catalog).start_s
    for history in discarded:
        if ended_s <= cutoff_s:
            before = history.before
            break
        clock = RunningTime(history)
        ended_s -= clock.end_s - clock.start_s
    names = [each.name for each in catalog.all_manifests if each.info.position.epoch < before]
    spans = (span for each in discarded for span in each.unreplayable)
    names += [unreplayable_name(each) for each in spans if each.until.epoch < before]
    return names + [name for name in catalog.objects if 0 < writer_of(name) < before]


def _orphaned_notes(catalog: Catalog, removed: set[str]) -> list[str]:
    """The records of verifications and of damage whose subject is gone."""

    def is_kept(name: str) -> bool:
        if name.startswith(BLOCKS):
            return any(each.name not in removed for each in catalog.users_of(name))
        subject = f"{BASES}{base_id_of(name)}.manifest" if base_id_of(name) else name
        return subject in catalog.objects and subject not in removed

    notes = (name for name in catalog.objects if name.startswith((VERIFIED, DAMAGED)))
    # Each note with the name that identifies the object or backup which it describes.
    subjects = {name: name.removeprefix(DAMAGED) for name in notes}
    return [k for k, v in subjects.items() if (base_id_of(v) or writer_of(v)) and not is_kept(v)]


def _merged_away(catalog: Catalog, now_s: float) -> Iterator[str]:
    """Name the log objects that a larger one of the same writer has covered for `SETTLED_S`."""
    widest = None
    for each in sorted(catalog.all_logs, key=lambda e: (e.writer, e.after, -e.last.sequence)):
        if widest is None or widest.writer != each.writer or each.last > widest.last:
            widest = each
        elif catalog.objects[widest.name].modified_s < now_s - SETTLED_S:
            yield each.name


def _key_copies(catalog: Catalog, oldest_s: float, now_s: float) -> Iterator[str]:
    """Name the copies of the store's keys that can be deleted.

    Every copy is kept for an hour, and after that the last one of each window. Of the copies up to
    `oldest_s`, only the last is kept.
    """
    copies = catalog.key_copies
    for (name, time_s), (_, next_s) in pairwise(copies):
        is_thinned = next_s < now_s - HOUR_S and time_s // WINDOW_S == next_s // WINDOW_S
        is_superseded = next_s <= oldest_s or (is_thinned and time_s > oldest_s)
        if is_superseded and name != catalog.head.newest_keys:
            yield name


def unneeded(
    archive: Archive, catalog: Catalog, cutoff_s: float, now_s: float
) -> dict[str, Stored]:
    """All that `prune` would delete.

    The result maps names to objects, and includes the shared blocks that would become unused.
    """
    found = _unshared(archive, catalog, cutoff_s, now_s)
    return found | (pins.forecast(archive, found) if _frees_blocks(catalog, found) else {})


def _frees_blocks(catalog: Catalog, deleted: Container[str]) -> bool:
    """Whether shared blocks may be left unused once the objects in `deleted` are gone."""
    holders = [each.name for each in catalog.all_manifests if each.format >= SHARING_FORMAT]
    holders += [*catalog.unreadable, *(each for each in catalog.objects if each.startswith(PINS))]
    return pins.DUE in catalog.objects or any(each in deleted for each in holders)


def _unshared(
    archive: Archive, catalog: Catalog, cutoff_s: float, now_s: float
) -> dict[str, Stored]:
    """The expired objects, the parts of expired backups, and uploads that stopped a day ago."""
    names = expired(catalog, cutoff_s, now_s, list(archive.discarded(catalog)))
    found = {name: catalog.objects[name] for name in names}
    for ident in sorted(catalog.uploads):
        manifest = f"{BASES}{ident}.manifest"
        if manifest in found:
            found |= archive.parts_of(ident)
        elif manifest not in catalog.objects and 0 < (started_s(ident) or 0) < now_s - DAY_S:
            parts = archive.parts_of(ident)
            if all(each.modified_s < now_s - DAY_S for each in parts.values()):
                found |= parts
    return found


def prune(
    archive: Archive,
    catalog: Catalog,
    cutoff_s: float,
    now_s: float,
    report: Report = lambda _: None,
) -> dict[str, Stored]:
    """Delete and return what is unneeded. Before a backup goes, its successor is checked.

    An object that all the expiring backups need too is not read: if it is damaged, none of them
    could take the successor's place. If the successor is damaged, everything that does not rely on
    it is still deleted, and then the damage is raised.
    """
    found = _unshared(archive, catalog, cutoff_s, now_s)
    oldest = oldest_needed(catalog, cutoff_s)
    # The backups of other histories.
    superseded = [each for each in catalog.all_manifests if each not in catalog.manifests]
    expiring = [each for each in (*superseded, *catalog.bases) if each.name in found]
    if oldest is not None and expiring:
        logs = catalog.logs_after(oldest.log_start, oldest.sequence)
        names = [each.name for each in logs]
        names += [e for e in oldest.part_names if not all(base.uses(e) for base in expiring)]
        for name, damage in zip(names, in_order(archive.damage_in, names), strict=True):
            report(f"checking base backup {oldest.id}")
            if damage is not None:
                archive.mark([name])
                # Prune again without this backup. `name` may be a log object, so its first part is
                # declared lost too.
                lost = catalog.lost_parts | {name, oldest.part_name(0)}
                prune(archive, replace(catalog, lost_parts=lost), cutoff_s, now_s, report)
                raise damage
    # Collecting blocks is a separate pass, which is needed only if a holder of blocks goes.
    if not _frees_blocks(catalog, found):
        _delete(archive, list(found), report)
        return found
    archive.write(pins.DUE, [])  # If this run is interrupted, the next one collects the blocks.
    _delete(archive, list(found), report)
    return found | pins.collect(archive, report)


def _delete(archive: Archive, names: list[str], report: Report) -> None:
    """Manifests go first and heads last, so that an interruption leaves nothing half listed."""
    manifests = [each for each in names if each.startswith(BASES) and not is_part(each)]
    heads = [each for each in names if each.startswith(HEADS)]
    rest = sorted(set(names) - {*manifests, *heads})
    archive.storage.delete_all(manifests)
    archive.storage.delete_all(rest, lambda done: report(f"deleted {done} of {len(names)} objects"))
    archive.storage.delete_all(heads)


def merge_logs(archive: Archive, catalog: Catalog, now_s: float) -> None:
    """Combine the small objects of each past window. A later `prune` deletes the originals.

    Nothing after the head's end is merged, because archiving resumes from the objects there.
    """
    groups: list[list[LogObject]] = []
    total = 0
    # The times in the names show where the clock was set, so those objects are not merged.
    steps = {each.after for each in steps_in(catalog)}
    for each in catalog.logs:
        is_settled = 0 < _window(each) < (now_s - SETTLED_S) // WINDOW_S
        if not is_settled or each.last > catalog.head.end or each.name in catalog.marked:
            continue
        size = each.size_bytes
        is_adjoining = groups and _adjoins(groups[-1][-1], each, steps)
        if not is_adjoining or total + size > MERGED_BYTES_MAX:
            groups.append([])
            total = 0
        groups[-1].append(each)
        total += size
    damage = None
    for group in groups:
        if len(group) > 1:
            try:
                with suppress(NotFound):  # It has been pruned, or the next listing shows a gap.
                    _merge(archive, group)
            except Corrupt as error:  # Later windows must still be merged.
                archive.mark(
                    e.name for e in group if isinstance(archive.damage_in(e.name), Corrupt)
                )
                damage = damage or error
    if damage:
        raise damage


def _merge(archive: Archive, group: list[LogObject]) -> None:
    time_s = max(each.time_s for each in group)
    name = log_name(group[0].writer, group[0].after, group[-1].last, time_s)
    decoded = (archive.envelope.decode(e.name, file) for e, file in fetched(archive, group))
    archive.write(name, pieces_of(file_of(chain.from_iterable(decoded))))


def _window(log: LogObject) -> float:
    """The number of the window in which an object ends, or 0 if its time is unknown."""
    return log.time_s // WINDOW_S


def _adjoins(one: LogObject, other: LogObject, steps: set[Position]) -> bool:
    """Whether `other` continues `one` within a window, and neither begins at a clock step."""
    if steps & {one.after, other.after}:
        return False
    return (one.writer, one.last, _window(one)) == (other.writer, other.after, _window(other))
