"""One short seed of the administrator soak, over actions that used to stop a cluster for good."""

import random

import pytest
from tests.integration.administrator import soak

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SEED = 1
ACTIONS = ["lock-heartbeat", "drop-schema", "reports-on-replicas"]


def test_a_short_seed():
    rng = random.Random(SEED)
    with soak.administered("postgresql", SEED) as admin:
        for name in rng.sample(ACTIONS, len(ACTIONS)):
            soak.play(admin, f"{name}+crash", dwell_s=1.0)


def test_a_heartbeat_that_a_publication_blocks_is_reported_with_a_remedy():
    with soak.administered("postgresql", SEED) as admin:
        soak.play(admin, "drop-heartbeat", dwell_s=1.0)  # The first table's OID is never published.
        soak.play(admin, "publish-all-tables", dwell_s=1.0)
