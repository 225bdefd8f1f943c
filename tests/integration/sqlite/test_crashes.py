"""A server that is killed at random points of a load, its log or its WAL cut at a random byte."""

from pathlib import Path

import pytest
from tests.integration.sqlite.crashing import crashes

from primacy.engines.sqlite.storage.connection import Logging

pytestmark = pytest.mark.integration

CRASHES_MIN = {Logging.ROW: 6, Logging.STATEMENT: 15, Logging.MIXED: 15}
"""A test goes on until each of FAULTS has occurred. `make soak-sqlite` runs many more."""
CRASHES_MAX = 80
FAULTS = ("kills while it started", "WALs cut", "logs damaged")


@pytest.mark.parametrize("logging", list(Logging))
@pytest.mark.soak_on(Logging.STATEMENT, Logging.MIXED)
def test_recovered_data_matches_log_and_client_results(tmp_path: Path, logging: Logging) -> None:
    with crashes(tmp_path, seed=20, logging=logging) as server:
        counts = server.counts
        while counts["kills"] < CRASHES_MIN[logging] or not all(counts[each] for each in FAULTS):
            assert counts["kills"] < CRASHES_MAX, counts
            server.crash()
        server.compare_whole()
