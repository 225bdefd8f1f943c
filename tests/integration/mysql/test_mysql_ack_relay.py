"""MySQL's replicas use the acknowledgement relay as MariaDB's do."""

import pytest
from tests.integration.mariadb import test_ack_relay as shared

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


async def test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio):
    await shared.test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio)
