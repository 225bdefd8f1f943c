"""Which other nodes make a server keep its binary log."""

import os

import pytest
from tests.unit.engines.mariadb.node_settings import settings

from primacy.engines.mariadb.log_retention import SILENT_AFTER_S, is_log_needed, redate_logs
from primacy.model import Position
from primacy.replication.records import NodeStatus


@pytest.mark.parametrize(
    ("fields", "is_needed"),
    [
        ({}, False),
        ({"donor": "c"}, True),
        ({"received": Position(1, 99)}, True),
        ({"donor": "c", "wall_s": -SILENT_AFTER_S}, False),
        ({"donor": "c", "node": "removed"}, False),
        ({"donor": "c", "node": "a"}, False),
    ],
)
def test_log_is_kept_for_a_live_node_that_copies_or_lags(tmp_path, fields, is_needed):
    other = NodeStatus(**{"node": "b", "received": Position(1, 100), **fields})
    assert is_log_needed(settings(tmp_path), [other], 100, wall_s=0.0) == is_needed


def test_a_log_from_the_future_gets_the_present_time(tmp_path):
    paths = [tmp_path / f"binlog.00000{number}" for number in range(1, 4)]
    for path, time_s in zip(paths, (500, 100_000, 1000), strict=True):
        path.touch()
        os.utime(path, (time_s, time_s))
    redate_logs(tmp_path, 2000)
    assert [path.stat().st_mtime for path in paths] == [500, 2000, 1000]
