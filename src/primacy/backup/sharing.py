"""Writes and reads a base backup that shares its unchanged blocks with a parent. All calls block.

Every base backup reads the whole database. Its stream is cut into *segments* of up to 8 MiB, each
with a *key* that names its place in the files, and those into *blocks*. A *layer* is an object with
the blocks of a segment that were new in one backup.

1. Choose the *parent*: the last backup of the same node since the last full backup, or else the
   last one of any node. Another node's backup shares much on PostgreSQL and SQLite, but little on
   MariaDB and MySQL, whose pages differ between the nodes.
2. Take a *pin*, which keeps pruning from deleting the parent's objects meanwhile.
3. List those objects, compare their sizes, and read any that were written to since the parent was
   complete. If one is lost, share nothing, because the damage would pass to every later backup.
4. An unchanged segment needs no request. A changed one needs two: one reads the parent's hashes,
   and one uploads the blocks that it lacks.

A backup is full if `backup.full_every_s` has passed, or if an object of its possible parents is
known to be lost or damaged. If `full_every_s` is less than the retention period, the archive also
keeps two backups that share no object. If all sound backups descend from a single full backup, a
second one is therefore due once the first is half as old as `backup.every_s`, the backup interval.

The backup's first object is its index, which lists each segment with all its layers, at most six. A
restore therefore needs no other backup's manifest or index. It makes one request for each layer,
and compares every block with its hash.

The `Catalog` is a listing of the archive, and a `Base` is one backup's manifest. A segment's *map*,
at the start of its first layer, has each block's hash and says which layer holds it. To *mark* an
object is to record in the archive that it is lost or damaged.
"""

import io
import itertools
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import msgspec

from primacy.backup import pins
from primacy.backup.archive import PART_BYTES, Archive
from primacy.backup.catalog import (
    SHAREABLE,
    SHARING_FORMAT,
    VERIFIED,
    Base,
    Catalog,
    Shared,
    part_name,
)
from primacy.backup.envelope import damaged
from primacy.backup.parallel import SMALL_REQUESTS, in_order, spawn
from primacy.backup.segments import (
    Blocks,
    Layer,
    Segment,
    assembled,
    layers_by_hash,
)
from primacy.backup.splitting import Cut, Splitter
from primacy.backup.storage import Stored
from primacy.backup.transfers import Transfers
from primacy.errors import Corrupt, NotFound, Unavailable
from primacy.runtime.decoding import from_msgpack

COMPARED_MAX = 3
"""How many of the parent's segments with one key are searched for a changed segment's blocks."""
FRAME_OVERHEAD_BYTES = 1024
"""An allowance for what the encoding adds to a layer's map, when only the map is downloaded."""

Index = list[tuple[bytes, msgspec.Raw]]
"""The key of each segment and the segment, which stays encoded to save memory."""


def choose_parent(catalog: Catalog, node: str, now_s: float, full_every_s: float) -> Base | None:
    """Return the backup to share blocks with, or None if a full backup is due.

    A backup of the same node is preferred, since the pages of two nodes can all differ.
    """
    # A parent needs the note in the archive which says that it may be shared. `doubts` has the
    # backups that have failed a verification or come from a damaged node. The newest is last.
    usable = [
        each
        for each in catalog.bases
        if VERIFIED + each.id + SHAREABLE in catalog.objects and each.id not in catalog.doubts
    ]
    # `full_s` is the time of the full backup from which a backup descends. With `abs`, a time far
    # in the future, from a wrong clock, also leads to a full backup.
    if not usable or abs(now_s - usable[-1].full_s) >= full_every_s:
        return None
    # The candidates are the backups that descend from the same full backup as the newest.
    related = [each for each in usable if each.full_s == usable[-1].full_s]
    if any(each.uses(name) for each in related for name in catalog.marked):
        return None  # Where one object is damaged, others may be.
    return next((each for each in reversed(related) if each.node == node), related[-1])


def is_second_copy_due(catalog: Catalog, now_s: float, every_s: float) -> bool:
    """Whether the backups all descend from one full backup, which is no longer new.

    One damaged object could ruin them all. That is so in a new archive, and after damage.
    """
    # A *sound* backup is complete and has no doubt against it. One of an older format has a
    # `full_s` of 0 and shares nothing, so it is its own origin.
    origins = {each.full_s or each.time_s for each in catalog.sound_bases}
    return len(origins) == 1 and now_s - min(origins) >= every_s / 2


def read_index(archive: Archive, base: Base) -> Index:
    name = base.part_name(0)
    try:
        return from_msgpack(b"".join(archive.read(name)), Index)
    except msgspec.DecodeError as error:
        raise damaged(name, str(error)) from error


def read_segment(archive: Archive, encoded: msgspec.Raw) -> Sequence[bytes]:
    """Download the layers of a segment, and return its data.

    A damaged object is marked if the archive is writable, so that no later backup shares it.
    """

    def frames_of(layer: Layer) -> list[bytes]:
        try:
            return list(archive.read(layer.name, PART_BYTES))
        except Corrupt:
            with suppress(Unavailable):
                archive.mark([layer.name])
            raise

    segment = _decoded(encoded)
    first, *others = segment.layers
    reading = [spawn(partial(frames_of, each)) for each in others]
    return assembled(segment, [frames_of(first), *(each.result() for each in reading)])


def _decoded(encoded: msgspec.Raw) -> Segment:
    return from_msgpack(encoded, Segment)


def _intact_index(archive: Archive, parent: Base) -> Index:
    """Return the parent's index, or an empty one if any of its objects is lost or altered.

    An object is read only if the storage says that it was written after the parent was complete.
    """
    try:
        # The manifest, `parent.name`, is the last object that a backup writes.
        complete_s = archive.storage.stat(parent.name).modified_s
        index = read_index(archive, parent)
    except Corrupt, NotFound:
        # If the manifest is there, the fault lies with the index, which is part 0.
        if archive.storage.exists(parent.name):
            archive.mark([parent.part_name(0)])
        return []
    # List, in parallel, the objects of the parent and of each backup whose layers it uses.
    objects: dict[str, Stored] = {}
    for listed in in_order(archive.blocks_of, [parent.id, *parent.shared], SMALL_REQUESTS):
        objects |= listed

    def is_lost(layer: Layer) -> bool:
        layer_object = objects.get(layer.name)
        if layer_object is None or layer_object.size_bytes != layer.stored_bytes:
            return True
        return layer_object.modified_s > complete_s and archive.damage_in(layer.name) is not None

    layers = (each for _, encoded in index for each in _decoded(encoded).layers)
    lost_names = [each.name for each in layers if is_lost(each)]
    # Only the first few are marked, which is enough to have the damage reported.
    archive.mark_some(lost_names)
    return [] if lost_names else index


class SharingWriter:
    """Stores a base backup's stream. Creating the writer takes the pin and checks the parent."""

    def __init__(
        self, archive: Archive, transfers: Transfers, base_id: str, parent: Base | None
    ) -> None:
        self._archive = archive
        self._transfers = transfers
        self._id = base_id
        self._pin = pins.Pin(archive, base_id)
        self._parent_segments: dict[bytes, list[msgspec.Raw]] = {}
        """The parent's segments by key. It is empty if nothing can be shared."""
        # A full backup takes a pin too. `take` returns whether there is a parent that still exists.
        if self._pin.take(parent) and parent is not None:
            for key, encoded in _intact_index(archive, parent):
                self._parent_segments.setdefault(key, []).append(encoded)
        # The splitter calls `_submit` with the data of each complete segment, a `Cut`.
        self._splitter = Splitter(self._submit)
        self._index: Index = []
        self._lock = threading.Lock()
        self._used_objects: dict[str, dict[int, int]] = {}
        """The stored size of each object, by the id of the backup that wrote it and its number."""
        self.parts = 1
        """The number of this backup's own objects. Number 0 is reserved for the index."""
        self.stored_bytes = 0

    def write(self, data: bytes) -> None:
        self._splitter.write(data)

    def finish(self) -> None:
        """Wait for the remaining segments to be uploaded, and write the index."""
        self._splitter.finish()
        self._transfers.finish()
        name = part_name(self._id, 0, SHARING_FORMAT)
        self.stored_bytes = self._archive.write_small(name, [msgspec.msgpack.encode(self._index)])
        self.stored_bytes += sum(self._used_objects.get(self._id, {}).values())

    @property
    def shared(self) -> dict[str, Shared]:
        """The objects of other backups that this one uses, for its manifest."""
        others = sorted(self._used_objects.keys() - {self._id})
        return {each: Shared.of(self._used_objects[each]) for each in others}

    def _submit(self, cut: Cut) -> None:
        """Reserve a segment's place in the index, and have a thread fill it in."""
        self._index.append((cut.key, msgspec.Raw()))
        send = partial(self._send, len(self._index) - 1, cut.key, cut.starts)
        self._transfers.submit(send, cut.data)

    def _send(self, at: int, key: bytes, starts: list[tuple[int, int]], data: bytearray) -> None:
        """Store a segment unless the parent has it unchanged, and enter it in the index at `at`.

        `key`, `starts` and `data` are the fields of its `Cut`. `starts` says where each stretch of
        a file begins in `data` and in that file, so that blocks can be aligned to their file.
        """
        self._pin.show_progress()  # Otherwise the pin would expire.
        blocks = Blocks(Cut(key, data, starts))
        parent_segments = list(map(_decoded, self._parent_segments.get(key, ())))
        segment = next((each for each in parent_segments if each.digest == blocks.digest), None)
        segment = segment or self._changed(blocks, parent_segments[:COMPARED_MAX])
        with self._lock:
            self._index[at] = key, msgspec.Raw(msgspec.msgpack.encode(segment))
            for each in segment.layers:
                self._used_objects.setdefault(each.owner, {})[each.number] = each.stored_bytes

    def _changed(self, blocks: Blocks, parent_segments: Sequence[Segment]) -> Segment:
        """Upload a layer with the blocks that `parent_segments` do not supply."""
        layer_of_block: dict[bytes, Layer] = {}
        for each in parent_segments:
            layer_of_block |= self._layers_by_hash(each)
        # Only a few layers are reused, and not those of which a restore would read too much in
        # vain. The blocks of the others go into the new layer again.
        reused_layers = blocks.kept_layers(layer_of_block)
        block_map, new_blocks = blocks.new_layer(layer_of_block, reused_layers)
        with self._lock:
            # The fields are the owner, the object's number, the size of its blocks, and its stored
            # size, which is 0 until the object has been written.
            layer = Layer(self._id, self.parts, sum(map(len, new_blocks)), 0)
            self.parts += 1
        frames = itertools.chain([block_map], blocks.frames(new_blocks))
        stored_bytes = self._archive.write_small(layer.name, frames)
        layer = msgspec.structs.replace(layer, stored_bytes=stored_bytes)
        return Segment(blocks.digest, len(block_map), (layer, *reused_layers))

    def _layers_by_hash(self, segment: Segment) -> dict[bytes, Layer]:
        """Read the map of a parent's segment, and return the layer of each block by its hash.

        If the object is damaged or missing, it is marked, so that the next attempt shares nothing.
        """
        name, archive = segment.layers[0].name, self._archive
        try:
            head = archive.storage.head_of(name, segment.map_bytes + FRAME_OVERHEAD_BYTES)
            frame = next(archive.envelope.decode(name, io.BytesIO(head)), b"")
            return layers_by_hash(segment, frame)
        except Corrupt, NotFound:
            archive.mark([name])
            raise
