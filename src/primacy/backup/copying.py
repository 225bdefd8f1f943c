"""Copies one base backup and its log into an archive of their own. All calls block.

This does the work of `primacy backup copy` for one archive. `Copier.begin` makes a new copy: the
label, the backup's parts, the log, the head, and last the manifest (see `catalog.py` for these
terms). A later run calls `Copier.extend` to add the log that the source has gained since. Objects
are checked, and then copied in their stored form.

The source is only read, and is not trusted. An extension adds objects after the copy's end, and
changes nothing that a restore to an earlier point reads.

The *label* identifies an archive, and the *head* records how far its log reaches. Both have a
*spare* copy. A base backup's data is in *parts*, some of which it may share with earlier backups,
and its *manifest*, a `Base`, makes it visible. A `Catalog` is a listing of all these.
"""

import dataclasses
import io
import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import IO

import msgspec
from msgspec.structs import replace

from primacy.backup.archive import LABEL, PART_BYTES, Archive, Label, read_label
from primacy.backup.catalog import (
    BASE_AHEAD_MAX_S,
    SPARE,
    Base,
    Catalog,
    Head,
    LogObject,
    Shared,
    base_id_of,
    is_part,
    log_name,
    parse_log_name,
    part_name,
    writer_of,
)
from primacy.backup.downloading import fetched
from primacy.backup.envelope import damaged
from primacy.backup.parallel import in_order
from primacy.backup.storage import Storage
from primacy.backup.streams import file_of, pieces_of
from primacy.backup.writing import CHUNK_HEADER
from primacy.engines.seed import Report
from primacy.model import Position

COPY_OF = "copy of "
"""A prefix for the owner in a copy's label, so that no cluster archives into a copy."""


def label_of_copy(source: Archive) -> Label:
    return replace(source.label, owner=COPY_OF + source.label.owner.removeprefix(COPY_OF))


class Copier:
    """Copies from the archive `source`, whose listing is `catalog`, into the storage `target`."""

    def __init__(
        self, source: Archive, catalog: Catalog, target: Storage, passphrase: str, report: Report
    ) -> None:
        self.added_bytes = 0
        self._source = source
        self._catalog = catalog
        self._target = target
        self._passphrase = passphrase
        self._report = report

    def begin(self, bases: Sequence[Base]) -> Catalog:
        """Copy the last of `bases`, or the one that an interrupted run has begun."""
        target, label = self._target, label_of_copy(self._source)
        target.create_directory()
        copied_names = set(target.list())
        for name in (LABEL + SPARE, LABEL):
            target.put(name, io.BytesIO(msgspec.json.encode(label)))
        copy = Archive(target, self._passphrase)
        # A backup may have been begun if it uses every part that is already in the copy.
        begun = [it for it in bases if all(map(it.uses, filter(is_part, copied_names)))]
        base = (begun or bases)[-1]
        # `bits` has one bit for each part of an earlier backup that this one uses.
        count = base.parts + sum(each.bits.bit_count() for each in base.shared.values())
        missing = (name for name in _parts(base) if name not in copied_names)
        sizes = in_order(lambda name: self._transfer(copy, name), missing)
        for number, size_bytes in enumerate(sizes, sum(map(base.uses, copied_names)) + 1):
            self.added_bytes += size_bytes
            self._report(f"copying backup {base.id}: {number} of {count} objects")
        span = self._catalog.range_from(base)
        logs = self._catalog.logs_after(base.log_start, span.last.sequence)
        self._add_log(copy, [each for each in logs if each.name not in copied_names], None)
        head = replace(self._catalog.head, end=span.last, end_s=span.last_s, newest_keys="")
        self._save_head(copy, self._with_keys(copy, head, 0.0))  # Keys of any age will do.
        copy.save(base)
        return copy.catalog()

    def is_continued(self) -> bool:
        """Whether the source has the history that the copy ends with."""
        if read_label(self._target) != label_of_copy(self._source):
            return False
        return self._catalog.head.contains(Archive(self._target, self._passphrase).catalog().end)

    def extend(self) -> Catalog:
        """Add the source's log after the copy's end, and return the copy's catalog.

        Call it only if `is_continued`. It stops before log that cannot be replayed. Nothing is
        added if the source's head is lost, is older than the copy's, or would change what the copy
        can already restore.
        """
        copy, source = Archive(self._target, self._passphrase), self._catalog
        existing = copy.catalog()
        gaps = [each.after for each in source.unreplayable if each.until > existing.end]
        logs = source.logs_after(existing.end.sequence)
        logs = list(itertools.takewhile(lambda it: all(it.last <= gap for gap in gaps), logs))
        head = _continued(existing, source.head)
        with_new_head = Catalog(head, existing.objects, existing.all_manifests)
        keeps_restore_points = (with_new_head.logs, with_new_head.ranges) == (
            existing.logs,
            existing.ranges,
        )
        is_head_usable = head.epoch >= existing.head.epoch and not source.is_head_rebuilt
        if not (logs and keeps_restore_points and is_head_usable):
            return existing
        self._save_head(copy, head)  # As in a live archive, an epoch's head precedes its log.
        self._add_log(copy, logs, existing.end)
        end_s = max(existing.end_s, *(each.time_s for each in logs))
        head = replace(head, end=logs[-1].last, end_s=end_s)
        self._save_head(copy, self._with_keys(copy, head, existing.end_s - BASE_AHEAD_MAX_S))
        return copy.catalog()

    def with_parts(self, held: Catalog) -> Catalog:
        """Add to the copy's catalog which parts of its base backup are missing."""
        return Archive(self._target, self._passphrase).with_parts(held, held.bases)

    def _add_log(self, copy: Archive, logs: Sequence[LogObject], end: Position | None) -> None:
        """Copy the log after `end`, or all of it for None. The order ensures that no gap arises."""
        for log, file in fetched(self._source, logs):
            self._report(f"copying the log at {log.after} of {logs[-1].last}")
            whole = parse_log_name(log.name) or log
            if end is None or log.after.sequence >= end.sequence:
                self._put(copy, log.name, file)
            else:
                # The source has merged this log with some that the copy already has. Only the new
                # chunks are stored, so that the copy's earlier objects stay in use.
                chunks = file_of(self._source.envelope.decode(log.name, file))
                name = log_name(log.writer, end, whole.last, whole.time_s)
                copy.write(name, _chunks_after(end.sequence, chunks))
            self.added_bytes += log.size_bytes

    def _with_keys(self, copy: Archive, head: Head, since_s: float) -> Head:
        """Add the source's newest copy of the store's keys, and return the head that names it.

        Nothing is added if that copy is older than `since_s`, or than the one that `head` names.
        """
        for name, at_s in self._catalog.key_copies[-1:]:
            if at_s >= since_s and name > head.newest_keys and writer_of(name) <= head.epoch:
                self.added_bytes += self._transfer(copy, name)
                return replace(head, newest_keys=name)
        return head

    def add_objects(self, names: Sequence[str]) -> None:
        """Copy further objects of the source, by name."""
        copy = Archive(self._target, self._passphrase)
        self.added_bytes += sum(in_order(lambda name: self._transfer(copy, name), names))

    def _save_head(self, copy: Archive, head: Head) -> None:
        """Write the head and its spare, without the promise that new writes are uploaded soon."""
        for suffix in ("", SPARE):
            copy.save(replace(head, write_within_s=0.0), suffix)

    def _transfer(self, copy: Archive, name: str) -> int:
        """Copy one object, and return its stored size."""
        with self._source.storage.get(name, PART_BYTES) as file:
            self._put(copy, name, file)
            return file.seek(0, io.SEEK_END)

    def _put(self, copy: Archive, name: str, file: IO[bytes]) -> None:
        """Check an object and store it unchanged.

        Its checksums cover the archive's id. They stay valid because a copy has the id of its
        source.
        """
        deque(self._source.envelope.frames(name, file), maxlen=0)  # Reads and discards them.
        copy.put_encoded(name, file)


def _parts(base: Base) -> Iterator[str]:
    """Yield the names of the objects that a backup needs.

    The manifest is not trusted. Its names are checked because they become paths, and they are
    generated one by one because its counts can be of any size.
    """
    shared = (
        part_name(owner, number, base.format)
        for owner, each in base.shared.items()
        for number in Shared.numbers_in(each.bits)
    )
    if base_id_of(base.name) != base.id:
        raise damaged("a manifest", "its id is invalid")
    for name in itertools.chain(map(base.part_name, range(base.parts)), shared):
        if not is_part(name):
            raise damaged(base.name, "it names an invalid object")
        yield name


def _continued(held: Catalog, new: Head) -> Head:
    """Return the head for extending the copy whose catalog is `held`.

    This is the source's head `new`, but with the copy's end, and with the settings and clock steps
    that the copy has recorded up to there.
    """
    old, end = held.head, held.end
    settings = (
        dataclasses.replace(each, after=max(each.after, end.sequence))
        for each in new.settings
        if each.seen_at >= end.sequence and each not in old.settings
    )
    return replace(
        new,
        end=end,
        end_s=held.end_s,
        newest_keys=old.newest_keys,
        revision=max(old.revision, new.revision),
        settings=(*old.settings, *settings),
        steps=(*old.steps, *(it for it in new.steps if it.after >= end and it not in old.steps)),
    )


def _chunks_after(sequence: int, file: IO[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a decoded log object that end after `sequence`, with their headers."""
    while header := file.read(CHUNK_HEADER.size):
        if len(header) < CHUNK_HEADER.size:
            raise damaged("an object of the log", "it ends within a header")
        *_, last, length = CHUNK_HEADER.unpack(header)
        pieces = itertools.chain([header], pieces_of(file, length))
        yield from (each for each in pieces if last > sequence)
