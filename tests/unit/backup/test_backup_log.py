"""Reading and retaining a live SQLite log, and choosing the node for a base backup."""

import io

import pytest

from primacy.config import parse
from primacy.operations.backup.base_job import candidates
from primacy.replication.log.copying import LogCopier
from primacy.replication.log.holds import hold_for_archive
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.reader import Purged
from primacy.replication.log.record import Entry, Kind, epoch_entry
from primacy.replication.records import NodeStatus
from primacy.telemetry import ignore


def test_held_records_survive_purging_and_are_copied_exactly(tmp_path):
    entries = [epoch_entry("a", schema_hash=0, commit_time_us=0)]
    entries += [Entry(Kind.ROWS, bytes([n]) * 200, 0, n) for n in range(30)]
    with Log.open(tmp_path, limits=LogLimits(file_bytes=1000), events=ignore) as log:
        records = [log.append([entry], epoch=1, source="a") for entry in entries]
        hold_for_archive(tmp_path, 10)
        assert log.purge(keep_bytes=0, before_index=31)
        copier, out, after = LogCopier(tmp_path), io.BytesIO(), 10
        while after < 29:
            after = copier.copy(after, 29, out, 500).index
        assert out.getvalue() == b"".join(records[10:29])
        hold_for_archive(tmp_path, None)
        log.purge(keep_bytes=0, before_index=31)
        with pytest.raises(Purged):
            copier.copy(10, 29, out, 500)


def test_backup_replica_goes_first_and_the_primary_last(tmp_path):
    nodes = {name: {"host": f"127.0.0.{n}"} for n, name in enumerate("abcde", 1)}
    nodes["c"]["purpose"] = "backup"
    config, _ = parse({"cluster": {"name": "x", "engine": "sqlite"}, "nodes": nodes}, tmp_path)
    healthy = {"state": "running", "is_receiving": True, "is_applying": True, "wall_s": 100}
    special = {"a": {"is_read_only": False}, "d": {"wall_s": 0}, "e": {"lag_s": 600}}
    statuses = {name: NodeStatus(node=name, **healthy | special.get(name, {})) for name in nodes}
    assert candidates(config, statuses) == ["c", "b", "a"]
