"""Data from a later release is refused by its version, and is not mistaken for damage."""

import asyncio
import json

import pytest

from primacy.clock import SystemClock
from primacy.consensus.machine import SnapshotMeta
from primacy.coordination.embedded import snapshot_chunks
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.recovery import stopped_store
from primacy.engines.api import ServerState
from primacy.engines.directory import MARK_NAME, DataDirectory, Mark
from primacy.engines.layout import Layout
from primacy.engines.node_state import NOTE_NAME, NodeStateFile
from primacy.errors import Corrupt, Rejected
from primacy.runtime.member import snapshots, storage, wal


@pytest.mark.parametrize(
    ("module", "constant"),
    [
        (wal, "_VERSION"),
        (snapshots, "_VERSION"),
        (storage, "_VERSION"),
        (snapshot_chunks, "FORMAT"),
    ],
)
def test_store_files(tmp_path, monkeypatch, module, constant):
    with monkeypatch.context() as later:
        later.setattr(module, constant, 9)
        with storage.MemberStorage.open(tmp_path, cluster="c", node="a") as files:
            meta = SnapshotMeta(index=1, term=1)
            asyncio.run(files.snapshots.save(meta, Kv().freeze(), SystemClock()))
    with pytest.raises(Rejected, match="version 9") as caught:
        stopped_store(tmp_path, cluster="c", node="a").__enter__()
    assert not isinstance(caught.value, Corrupt)


def test_fencing_state(tmp_path):
    (tmp_path / NOTE_NAME).write_text('{"format": 9}')
    with pytest.raises(Rejected, match="version 9"):
        NodeStateFile(tmp_path).bind("x")


def test_data_directory(tmp_path):
    layout, owner = Layout(tmp_path), {"cluster": "c", "node": "a", "engine": "sqlite"}
    layout.data.mkdir()
    (layout.data / MARK_NAME).write_text(json.dumps(owner | {"format": 9, "incarnation": "x"}))
    state, reason = DataDirectory(layout, marks=Mark, **owner).state()
    assert state is ServerState.FOREIGN
    assert "version 9" in reason
