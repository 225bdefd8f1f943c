"""Erasing the WAL beyond a fork."""

import random
import struct

import pytest
from tests.unit.engines.postgresql.wal_samples import SEGMENT_BYTES, random_wal

from primacy.engines.postgresql.backup.records import PAGE_BYTES
from primacy.engines.postgresql.timelines import segment_name
from primacy.engines.postgresql.wal_tail import WalTail, holds_wal


def contents(folder):
    return b"".join(path.read_bytes() for path in sorted(folder.glob("0*")))


@pytest.mark.parametrize("seed", range(12))
def test_only_wal_beyond_the_fork_is_erased_and_all_of_it_is_kept(seed, tmp_path):
    rng = random.Random(seed)
    wal, written = random_wal(rng)
    ends = [end for end, _ in written]
    boundaries = range(3 * SEGMENT_BYTES, len(wal), SEGMENT_BYTES)
    flushed = rng.choice([each for each in boundaries if each not in ends])
    fork = max(end for end in ends if end < flushed)
    for start in range(0, flushed, SEGMENT_BYTES):
        path = tmp_path / segment_name(1, start, SEGMENT_BYTES)
        path.write_bytes(wal[start : start + SEGMENT_BYTES])
    following = tmp_path / segment_name(1, flushed, SEGMENT_BYTES)
    if seed % 2:  # It is recycled.
        following.write_bytes(wal[:SEGMENT_BYTES])
    tail = WalTail(tmp_path, SEGMENT_BYTES, 1, fork)
    queued = tmp_path / "archive_status" / f"{segment_name(1, fork, SEGMENT_BYTES)}.ready"
    queued.parent.mkdir()
    queued.touch()
    assert tail.is_in_the_way()
    tail.keep(tmp_path / "kept")
    tail.erase(None)
    assert not tail.is_in_the_way()
    assert contents(tmp_path / "kept") == wal[fork - fork % SEGMENT_BYTES : flushed]
    assert contents(tmp_path).startswith(wal[:fork] + bytes(PAGE_BYTES - fork % PAGE_BYTES))
    assert list(queued.parent.iterdir()) == [queued.with_suffix(".done")]
    assert holds_wal(following, SEGMENT_BYTES)
    assert following.stat().st_size == SEGMENT_BYTES


def test_an_earlier_timelines_page_with_the_awaited_lsn_is_replaced(tmp_path):
    def segment(number, timeline):
        lsns = range(number * SEGMENT_BYTES, (number + 1) * SEGMENT_BYTES, PAGE_BYTES)
        headers = (struct.pack("=HHIQ", 0xD110, 1, timeline, lsn) for lsn in lsns)
        return b"".join(header.ljust(PAGE_BYTES, b"x") for header in headers)

    (tmp_path / segment_name(3, 0, SEGMENT_BYTES)).write_bytes(segment(0, 3))
    recycled = tmp_path / segment_name(3, SEGMENT_BYTES, SEGMENT_BYTES)
    recycled.write_bytes(segment(1, 2))
    WalTail(tmp_path, SEGMENT_BYTES, 3, SEGMENT_BYTES - 200).erase(None)
    assert struct.unpack_from("=HHIQI", recycled.read_bytes()) == (0xD110, 2, 3, SEGMENT_BYTES, 0)


def test_a_link_in_place_of_a_segment_is_not_followed(tmp_path):
    (tmp_path / "other").write_bytes(b"x" * SEGMENT_BYTES)
    (tmp_path / segment_name(1, 0, SEGMENT_BYTES)).symlink_to("other")
    with pytest.raises(OSError, match="symbolic links"):
        WalTail(tmp_path, SEGMENT_BYTES, 1, 64).erase(None)
