"""Cutting WAL into chunks at record boundaries."""

import random
import struct

import pytest

from primacy.engines.postgresql.backup.records import PAGE_BYTES, WalRange
from primacy.engines.postgresql.backup.source import whole_records
from primacy.engines.postgresql.timelines import History

SEGMENT_BYTES = 4 * PAGE_BYTES


def random_wal(rng):
    """Return WAL from LSN 0, and the end and body of each record."""
    wal, written = bytearray(), []
    for _ in range(80):
        is_switch, free = rng.random() < 0.05, -len(wal) % PAGE_BYTES
        sizes = [rng.randrange(99), rng.randrange(40_000), max(0, free - rng.choice([24, 32, 40]))]
        body = b"" if is_switch else rng.randbytes(rng.choice(sizes))
        rest = record = struct.pack("=I12xBB6x", 24 + len(body), 0x40 * is_switch, 0) + body
        while rest:
            if len(wal) % PAGE_BYTES == 0:
                header = struct.pack("=HHIQI", 0xD110, 0, 1, len(wal), len(rest) % len(record))
                wal += header.ljust(24 if len(wal) % SEGMENT_BYTES else 40, b"\0")
            free = -len(wal) % PAGE_BYTES
            wal += rest[:free]
            rest = rest[free:]
        wal += bytes(-len(wal) % (SEGMENT_BYTES if is_switch else 8))
        written.append((len(wal), body))
    return bytes(wal), written


@pytest.mark.parametrize("seed", range(20))
def test_chunks_have_every_complete_record_once(seed):
    rng = random.Random(seed)
    wal, written = random_wal(rng)
    flushes = [*rng.sample(range(len(wal)), 40), *(end for end, _ in written[::3]), len(wal)]
    start, found = 0, []
    for flushed in sorted(flushes):
        page = start - start % PAGE_BYTES
        available = WalRange(page, wal[page:flushed], SEGMENT_BYTES)
        assert not available.has_foreign_pages()
        if chunk := whole_records(available, start, History.parse(1, "")):
            found += [(each.end, each.body) for each in chunk.records()]
            start = chunk.wal.end
        assert found == [each for each in written if each[0] <= flushed]


def test_recycled_segment_is_recognised():
    wal, _ = random_wal(random.Random(0))
    assert WalRange(SEGMENT_BYTES, wal, SEGMENT_BYTES).has_foreign_pages()
