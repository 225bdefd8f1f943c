"""The list of a table's partitions is written as the server writes it, and read again."""

import random

from primacy.engines.mariadb.recovery.split_partitions import list_of, listed

OF_THE_SERVER = bytes.fromhex("070000004e3c0070020000000c0c0000060000007030007031000000") + bytes(8)


def test_a_list_has_the_servers_bytes():
    assert list_of({"p0", "p1"}) == OF_THE_SERVER


def test_any_list_is_read_again_and_a_missing_or_empty_one_has_no_partitions(tmp_path):
    rng, stem = random.Random(1), tmp_path / "t"
    assert listed(stem) == set()
    for count in range(40):
        names = {"".join(rng.choices("p0@#SP", k=rng.randint(1, 9))) for _ in range(count)}
        stem.with_suffix(".par").write_bytes(list_of(names) if names else b"")
        assert listed(stem) == names
