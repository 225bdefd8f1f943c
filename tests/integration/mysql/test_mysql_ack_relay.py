"""MySQL's replicas use the acknowledgement relay as MariaDB's do."""

import pytest
from tests.integration.mariadb import ack_relay_cases as shared

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


async def test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio):
    await shared.test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio)


async def test_a_silent_relay_counts_as_hung_and_a_silent_upstream_does_not(trio, monkeypatch):
    await shared.test_a_silent_relay_counts_as_hung_and_a_silent_upstream_does_not(
        trio, monkeypatch
    )


async def test_a_replica_returns_to_its_relay_while_clients_commit(trio):
    await shared.test_a_replica_returns_to_its_relay_while_clients_commit(trio)


async def test_a_failed_sync_by_the_agent_stops_the_server(trio, monkeypatch):
    await shared.test_a_failed_sync_by_the_agent_stops_the_server(trio, monkeypatch)


async def test_a_connection_that_is_lost_in_the_handshake_only_needs_attaching(trio):
    await shared.test_a_connection_that_is_lost_in_the_handshake_only_needs_attaching(trio)
