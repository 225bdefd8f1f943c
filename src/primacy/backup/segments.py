"""Stores a segment as the blocks that earlier objects lack, and puts it together again. No I/O.

A *segment* is a piece of a base backup's stream, of about 8 MiB, and a *block* is up to 8 KiB of
it. A segment is stored as a few *layers*. Each is an object that begins with the map of the segment
as it was then, and continues with the blocks that were new. See
docs/contributors/formats/archive.md.

The *map* lists the segment's blocks in order, each with its hash, its length and the layer that has
it. Layer 0 is always the map's own object. Suppose that a segment had the blocks A B C, and now has
A X C. The new layer then stores only X, and its map has the sources 1 0 1.

`Blocks` writes a layer for `sharing.py`, and `assembled` reads a segment back. An object consists
of *frames* (`envelope.py`), of which the first is the map.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise

import msgspec

from primacy.backup.catalog import SHARING_FORMAT, part_name
from primacy.backup.envelope import FRAME_BYTES, damaged
from primacy.backup.splitting import Cut
from primacy.runtime.decoding import from_msgpack

HASH_BYTES = 16
LAYERS_MAX = 6
READ_FACTOR_MAX = 1.5
"""A restore reads at most this many times the size of a segment, however old its layers are."""


class Layer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to the object that holds a layer."""

    owner: str
    """The id of the backup that wrote the object."""
    number: int
    size_bytes: int
    """The size of its blocks."""
    stored_bytes: int

    @property
    def name(self) -> str:
        return part_name(self.owner, self.number, SHARING_FORMAT)


class Segment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A segment's entry in the index of a backup."""

    digest: bytes
    """The hash of its blocks' hashes."""
    map_bytes: int
    """The size of the encoded map, so that the map can be read without the blocks."""
    layers: tuple[Layer, ...]
    """The first has the map of this version."""


class BlockMap(msgspec.Struct, frozen=True, array_like=True):
    hashes: bytes
    """The hashes of all blocks, concatenated."""
    lengths: list[int]
    sources: bytes
    """For each block, the index of its layer."""

    def each_hash(self) -> list[bytes]:
        return [self.hashes[at : at + HASH_BYTES] for at in range(0, len(self.hashes), HASH_BYTES)]


def hash_of(data: bytes | memoryview) -> bytes:
    return hashlib.sha256(data).digest()[:HASH_BYTES]


class Blocks:
    """The blocks of a segment that is being backed up."""

    def __init__(self, cut: Cut) -> None:
        self._lengths = list(cut.block_lengths())
        self._data = view = memoryview(cut.data)
        blocks = [view[start:end] for start, end in pairwise(accumulate(self._lengths, initial=0))]
        self._hashes = list(map(hash_of, blocks))
        self._distinct = dict(zip(self._hashes, blocks, strict=True))
        self.digest = hash_of(b"".join(self._hashes))

    def kept_layers(self, held: Mapping[bytes, Layer]) -> list[Layer]:
        """Choose the layers that are worth reading. The blocks of the others are stored again.

        `held` gives the layer of each block that the earlier backup has, by hash. The layers with
        the most bytes in use are taken, and the most wasteful are dropped until `READ_FACTOR_MAX`
        holds.
        """
        used: Counter[Layer] = Counter()
        for each in self._distinct.keys() & held.keys():
            used[held[each]] += len(self._distinct[each])
        kept = sorted(used, key=lambda each: (-used[each], each.name))[: LAYERS_MAX - 1]
        kept.sort(key=lambda each: -used[each] / each.size_bytes)
        waste_max = (READ_FACTOR_MAX - 1) * sum(self._lengths)
        while sum(each.size_bytes - used[each] for each in kept) > waste_max:
            kept.pop()
        return kept

    def new_layer(
        self, held: Mapping[bytes, Layer], kept: Sequence[Layer]
    ) -> tuple[bytes, list[memoryview]]:
        """Return the encoded map, and the blocks that none of `kept` has."""
        numbers: dict[Layer | None, int] = {each: number for number, each in enumerate(kept, 1)}
        source_of = {each: numbers.get(held.get(each), 0) for each in self._distinct}
        sources = bytes(source_of[each] for each in self._hashes)
        encoded = msgspec.msgpack.encode(BlockMap(b"".join(self._hashes), self._lengths, sources))
        return encoded, [block for each, block in self._distinct.items() if not source_of[each]]

    def frames(self, new: Sequence[memoryview]) -> Iterator[bytes | memoryview]:
        """Group the blocks of `new_layer`. If they are the whole segment, nothing is copied."""
        if len(new) < len(self._lengths):
            return in_frames(new)
        ends = accumulate((sum(map(len, each)) for each in _groups(new)), initial=0)
        return (self._data[start:end] for start, end in pairwise(ends))


def in_frames(blocks: Iterable[memoryview]) -> Iterator[bytes]:
    """Join blocks, so that none is split between two frames."""
    return map(b"".join, _groups(blocks))


def _groups(blocks: Iterable[memoryview]) -> Iterator[list[memoryview]]:
    """Divide blocks into consecutive groups that each fit into a frame."""
    group: list[memoryview] = []
    size_bytes = 0
    for block in blocks:
        if size_bytes + len(block) > FRAME_BYTES:
            yield group
            group, size_bytes = [], 0
        group.append(block)
        size_bytes += len(block)
    if group:
        yield group


def decode_map(name: str, frame: bytes) -> BlockMap:
    try:
        block_map = from_msgpack(frame, BlockMap)
    except msgspec.DecodeError as error:
        raise damaged(name, "it does not begin with a map of blocks") from error
    if not len(block_map.hashes) / HASH_BYTES == len(block_map.lengths) == len(block_map.sources):
        raise damaged(name, "its map of blocks is inconsistent")
    return block_map


def layers_by_hash(segment: Segment, frame: bytes) -> dict[bytes, Layer]:
    """Say where each block of a segment is, given the first frame of its first layer."""
    found = _own_map(segment, frame)
    return dict(zip(found.each_hash(), (segment.layers[n] for n in found.sources), strict=True))


def assembled(segment: Segment, layers: Sequence[Sequence[bytes]]) -> Sequence[bytes]:
    """Return the data of a segment from the frames of its layers, with every block checked."""
    wanted = _own_map(segment, b"".join(layers[0][:1]))
    stored = [_blocks_in(*each) for each in zip(segment.layers, layers, strict=True)]
    hashes = wanted.each_hash()
    blocks = {}
    for each, source in dict(zip(hashes, wanted.sources, strict=True)).items():
        block = stored[source].get(each)
        if block is None or hash_of(block) != each:
            raise damaged(segment.layers[source].name, "a block does not match its hash")
        blocks[each] = block
    own_frames = layers[0][1:]
    # If the first layer has every block and none repeats, its frames are already the segment.
    is_stored_in_order = not any(wanted.sources) and len(blocks) == len(hashes)
    if is_stored_in_order and sum(map(len, own_frames)) == sum(map(len, blocks.values())):
        return own_frames
    return list(in_frames(map(blocks.__getitem__, hashes)))


def _own_map(segment: Segment, frame: bytes) -> BlockMap:
    """Decode the map in a segment's first layer, and check that it belongs to this segment."""
    name = segment.layers[0].name
    block_map = decode_map(name, frame)
    is_own = hash_of(block_map.hashes) == segment.digest
    if not is_own or max(block_map.sources, default=0) >= len(segment.layers):
        raise damaged(name, "its map of blocks does not match the backup's index")
    return block_map


def _blocks_in(layer: Layer, frames: Sequence[bytes]) -> dict[bytes, memoryview]:
    """Return the blocks that a layer stores itself, by hash."""
    layer_map = decode_map(layer.name, b"".join(frames[:1]))
    blocks = {}
    later, rest = iter(frames[1:]), memoryview(b"")
    for digest, length, source in zip(
        layer_map.each_hash(), layer_map.lengths, layer_map.sources, strict=True
    ):
        # The layer stores the blocks of source 0, each once, in the order of the map.
        if not source and digest not in blocks:
            rest = rest or memoryview(next(later, b""))
            blocks[digest], rest = rest[:length], rest[length:]
    return blocks
