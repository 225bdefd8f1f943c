"""Ports that are handed out stay free until their server binds them."""

import random
import socket
import tempfile
import time

import pytest

from primacy.runtime.ports import BLOCK_PORTS, EPHEMERAL_RANGE, PortBlocks, is_free

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _own_claims(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def test_reserved_port_is_not_reused_by_allocator_or_kernel() -> None:
    first_ephemeral = int(EPHEMERAL_RANGE.read_text().split()[0])
    with PortBlocks(random.Random(1)) as one, PortBlocks(random.Random(1)) as other:
        found = one.take(100) + other.take(100)
        assert len(set(found)) == 200
        assert max(found) < first_ephemeral


def test_port_in_use_is_skipped() -> None:
    with PortBlocks(random.Random(2)) as blocks:
        (first,) = blocks.take(1)
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", first + 1))
            taken.listen()
            assert not is_free(first + 1)
            (second,) = blocks.take(1)
        assert second > first + 1


def test_close_releases_reserved_port_blocks() -> None:
    with PortBlocks(random.Random(3)) as blocks:
        before = blocks.take(1)
    with PortBlocks(random.Random(3)) as blocks:
        assert blocks.take(1) == before


def test_stopped_cluster_keeps_its_ports_until_its_file_is_deleted(tmp_path) -> None:
    (config := tmp_path / "primacy.toml").touch()

    def first_port(claimant=None) -> int:
        with PortBlocks(random.Random(4), claimant) as blocks:
            return blocks.take_range(1)

    claimed = first_port(config)
    assert first_port() != claimed
    config.unlink()
    assert first_port() == claimed


def test_oldest_claim_gives_way_if_every_block_is_claimed(tmp_path, monkeypatch) -> None:
    first_ephemeral = int(EPHEMERAL_RANGE.read_text().split()[0])
    # These two blocks begin where none of another test does.
    monkeypatch.setattr("primacy.runtime.ports.FIRST_PORT", first_ephemeral - 2 * BLOCK_PORTS - 1)
    monkeypatch.setattr("primacy.runtime.ports.is_free", lambda _: True)
    taken = []
    for seed in range(4):
        with PortBlocks(random.Random(seed), claimant=tmp_path) as blocks:
            taken += blocks.take(1)
        time.sleep(0.02)  # The times of files advance in ticks of the kernel.
    first, second, *later = taken
    assert first != second
    assert later == [first, second]
