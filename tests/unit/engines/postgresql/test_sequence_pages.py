"""Which files may hold a sequence that replay has left behind."""

import random
import struct

import pytest

from primacy.engines.postgresql import sequences


def page(lsn, count):
    header = struct.pack("=II8xH6xI", lsn >> 32, lsn & 0xFFFFFFFF, 8184, 8136 | 1 << 15 | 41 << 17)
    return header.ljust(8136, b"\0") + struct.pack("=24xqq?7xQ", 3, count, 1, 0x1717)


def test_only_counting_or_blank_pages_after_a_primarys_own_are_found(tmp_path):
    files = {
        "20001": page(5 << 32, 30),
        "20002": bytes(8192),
        "20003": page(5 << 32, 30)[:4096] + bytes(4096),
        "20004": page(150, 0),
        "20005": page(5 << 32, 0),
        "20006": page(100, 30),
        "20007": bytes(16384),
        "20008_vm": bytes(8192),
        "1259": bytes(8192),
    }
    (directory := tmp_path / "base" / "7").mkdir(parents=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)
    (directory / "20009").symlink_to("20001")
    assert sorted(sequences.find(tmp_path, 100, 200)[7]) == [20001, 20002, 20003, 20004]


def test_damaged_page_is_judged_without_an_error():
    rng = random.Random(1)
    for _ in range(1000):
        damaged = bytearray(page(1, 30))
        damaged[rng.randrange(28)] = rng.randrange(256)
        assert not sequences.may_be_behind(bytes(damaged), 1 << 64, 0) or not any(damaged[16:18])


@pytest.mark.parametrize(("source", "expected"), [(b"primary", 0x102000028), (b"standby", 0)])
def test_only_a_backup_of_a_primary_has_exact_pages(tmp_path, source, expected):
    label = b"START WAL LOCATION: 1/2000028 (file 1)\nBACKUP FROM: %b\nLABEL: \xe9\n" % source
    (tmp_path / "backup_label").write_bytes(label)
    assert sequences.exact_until(tmp_path) == expected
