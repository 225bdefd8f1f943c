"""Which other nodes make a server keep its binary log."""

import pytest
from tests.unit.engines.mariadb.test_settings import settings

from primacy.engines.mariadb.log_retention import SILENT_AFTER_S, is_log_needed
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
