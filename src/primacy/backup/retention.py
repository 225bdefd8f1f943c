"""Removes what no retained restore point needs, and merges small log objects."""

import re
from collections.abc import Iterator
from itertools import chain, pairwise

from primacy.backup.archive import Archive
from primacy.backup.catalog import BASES, HEADS, SPARE, VERIFIED, Base, Catalog, LogObject, log_name
from primacy.backup.storage import STAGING
from primacy.backup.streams import file_of, pieces_of
from primacy.engines.seed import Report
from primacy.errors import Corrupt

DAY_S = 86_400
HOUR_S = 3600
WINDOW_S = 600
MERGED_BYTES_MAX = 4 << 20
SETTLED_S = 60
"""How long replaced objects are kept, so that a listing in progress sees them or the new one."""

_BASE_OBJECT = re.compile(rf"(?:{BASES}|{VERIFIED})(\d+T\d+Z-\w+)(?:\.\w+)?")
_LEFTOVER = re.compile(rf"{STAGING}[0-9a-f]{{16}}|{HEADS}\d{{12}}({re.escape(SPARE)})?")


def oldest_needed(catalog: Catalog, cutoff_s: float) -> Base | None:
    """The base backup from which a restore to `cutoff_s` starts, or else the oldest one."""
    bases = catalog.whole_bases
    return next((b for b in reversed(bases) if b.time_s <= cutoff_s), bases[0] if bases else None)


def expired(catalog: Catalog, cutoff_s: float, now_s: float) -> list[str]:
    """The objects that no restore to `cutoff_s` or later needs.

    Manifests come first, so that an interrupted deletion leaves no incomplete backup in the list.
    """
    if (oldest := oldest_needed(catalog, cutoff_s)) is None:
        return []
    # If the backup for `cutoff_s` is incomplete, keep what depends on it: it may be repaired.
    has_expired = oldest.time_s <= cutoff_s
    older = catalog.bases[: catalog.bases.index(oldest)] if has_expired else []
    discarded = [b for b in catalog.manifests if b not in catalog.bases]
    stale_s = min(cutoff_s, now_s - DAY_S)
    removed = older + [each for each in discarded if each.time_s < stale_s]
    names = [each.name for each in removed]
    names += _base_objects(catalog, {each.id for each in removed}, now_s)
    if has_expired:
        names += [
            name
            for name in catalog.unreadable
            if name < oldest.name and _BASE_OBJECT.fullmatch(name)
        ]
        names += [each.name for each in catalog.all_logs if each.last.sequence < oldest.sequence]
    names += _merged_away(catalog, now_s)
    names += _key_copies(catalog, min(oldest.time_s, cutoff_s), now_s)
    names += [
        name
        for name, stored in catalog.objects.items()
        if _LEFTOVER.fullmatch(name)
        and not name.startswith(catalog.head.name)
        and stored.modified_s < stale_s
    ]
    return list(dict.fromkeys(names))


def _base_objects(catalog: Catalog, removed: set[str], now_s: float) -> Iterator[str]:
    """The parts of removed backups, and of uploads that stopped a day ago."""
    groups: dict[str, list[str]] = {}
    for found in filter(None, map(_BASE_OBJECT.fullmatch, catalog.objects)):
        groups.setdefault(found[1], []).append(found[0])
    for ident, names in groups.items():
        is_idle = all(catalog.objects[name].modified_s < now_s - DAY_S for name in names)
        if ident in removed or (is_idle and f"{BASES}{ident}.manifest" not in names):
            yield from names


def _merged_away(catalog: Catalog, now_s: float) -> Iterator[str]:
    widest = None
    for each in sorted(catalog.all_logs, key=lambda e: (e.writer, e.after, -e.last.sequence)):
        if widest is None or widest.writer != each.writer or each.last > widest.last:
            widest = each
        elif catalog.objects[widest.name].modified_s < now_s - SETTLED_S:
            yield each.name


def _key_copies(catalog: Catalog, oldest_s: float, now_s: float) -> Iterator[str]:
    """Keep every copy for an hour, and after that the last one of each window."""
    copies = catalog.key_copies
    for (name, time_s), (_, next_s) in pairwise(copies):
        is_thinned = next_s < now_s - HOUR_S and time_s // WINDOW_S == next_s // WINDOW_S
        if next_s <= oldest_s or (is_thinned and time_s > oldest_s):
            yield name


def prune(
    archive: Archive,
    catalog: Catalog,
    cutoff_s: float,
    now_s: float,
    report: Report = lambda _: None,
) -> list[str]:
    """Delete the expired objects. Before a backup is removed, its successor is read in full."""
    names, oldest = expired(catalog, cutoff_s, now_s), oldest_needed(catalog, cutoff_s)
    if oldest is not None and catalog.bases[0].name in names:
        for _ in chain.from_iterable(map(archive.read, oldest.part_names)):
            report(f"checking base backup {oldest.id}")
    for number, name in enumerate(names, 1):
        report(f"deleting object {number} of {len(names)}")
        archive.storage.delete(name)
    return names


def merge_logs(archive: Archive, catalog: Catalog, now_s: float) -> None:
    """Combine the small objects of each past window. A later `prune` deletes the originals."""
    groups: list[list[LogObject]] = []
    total = 0
    for each in catalog.logs:
        if not 0 < _window(each) < (now_s - SETTLED_S) // WINDOW_S:
            continue
        size = catalog.objects[each.name].size_bytes
        if not groups or total + size > MERGED_BYTES_MAX or not _adjoins(groups[-1][-1], each):
            groups.append([])
            total = 0
        groups[-1].append(each)
        total += size
    damage = None
    for group in groups:
        if len(group) > 1:
            time_s = max(each.time_s for each in group)
            name = log_name(group[0].writer, group[0].after, group[-1].last, time_s)
            data = file_of(chain.from_iterable(archive.read(each.name) for each in group))
            try:
                archive.write(name, pieces_of(data))
            except Corrupt as error:  # Later windows must still be merged.
                damage = damage or error
    if damage:
        raise damage


def _window(log: LogObject) -> float:
    return log.time_s // WINDOW_S


def _adjoins(one: LogObject, other: LogObject) -> bool:
    return (one.writer, one.last, _window(one)) == (other.writer, other.after, _window(other))
