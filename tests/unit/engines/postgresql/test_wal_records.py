"""Cutting WAL into chunks at record boundaries."""

import random

import pytest
from tests.unit.engines.postgresql.wal_samples import SEGMENT_BYTES, random_wal

from primacy.engines.postgresql.backup.records import PAGE_BYTES, WalRange
from primacy.engines.postgresql.backup.source import whole_records
from primacy.engines.postgresql.timelines import History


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
