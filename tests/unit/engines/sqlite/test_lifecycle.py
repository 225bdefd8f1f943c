"""What a server is started with, and what it leaves behind."""

from pathlib import Path

import msgspec

from primacy.engines.sqlite.lifecycle import spec_of
from primacy.engines.sqlite.server.spec import read_spec
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.model import Address, NodeId

A, B = NodeId("a"), NodeId("b")


def test_server_specification_has_its_ports_and_files_and_parses(tmp_path: Path) -> None:
    def addresses(port: int) -> dict[NodeId, Address]:
        return {A: Address("10.0.0.1", port), B: Address("10.0.0.2", port)}

    settings = SqliteSettings(
        cluster="test",
        node=B,
        addresses=addresses(7001),
        pull_addresses=addresses(7105),
        clone_addresses=addresses(7104),
        state_dir=tmp_path,
        cluster_secret=bytes(range(32)),
        users_path=tmp_path / "users",
    )
    written = tmp_path / "server.json"
    written.write_bytes(msgspec.json.encode(spec_of(settings)))
    spec = read_spec(written)
    assert (spec.host, spec.port) == ("10.0.0.2", 7001)
    assert spec.pull is not None
    assert (spec.pull.host, spec.pull.port) == ("10.0.0.2", 7105)
    assert spec.database_path == tmp_path / "data" / "db.sqlite"
    assert spec.control_path == str(settings.layout.control)
    assert spec.page_path == str(settings.page)
    assert spec.epoch == 0  # The agent assigns the role later.
    assert bytes(range(32)).hex() not in written.read_text()
