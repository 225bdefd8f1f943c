"""The settings of the SQLite engine."""

from pathlib import Path

import pytest

from primacy.engines.sqlite.settings import SqliteSettings
from primacy.errors import Rejected
from primacy.model import Address, NodeId

A, B = NodeId("a"), NodeId("b")


def settings(folder: Path) -> SqliteSettings:
    addresses = {A: Address("127.0.0.1", 7001), B: Address("127.0.0.1", 7002)}
    return SqliteSettings(
        cluster="test",
        node=A,
        addresses=addresses,
        pull_addresses=addresses,
        clone_addresses=addresses,
        state_dir=folder,
        cluster_secret=b"not for anybody's eyes, 32 bytes",
    )


def test_overlong_socket_path_is_rejected_with_its_length() -> None:
    with pytest.raises(Rejected, match="at most 107 bytes"):
        settings(Path("/" + "x" * 100))


def test_state_directories_get_distinct_pages() -> None:
    assert settings(Path("/one")).page != settings(Path("/two")).page


def test_only_data_nodes_are_peers_and_secret_is_never_printed() -> None:
    told = settings(Path("/one"))
    told.check_peer(B)
    with pytest.raises(Rejected, match="The data nodes are a, b"):
        told.check_peer(NodeId("w"))
    assert "anybody" not in repr(told)
