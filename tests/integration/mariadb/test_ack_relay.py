"""A replica acknowledges through its relay, or syncs every event, or acknowledges nothing."""

import pytest
from tests.integration.mariadb import ack_relay_cases as cases


async def test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio):
    await cases.test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio)


@pytest.mark.soak
async def test_a_silent_relay_counts_as_hung_and_a_silent_upstream_does_not(trio, monkeypatch):
    await cases.test_a_silent_relay_counts_as_hung_and_a_silent_upstream_does_not(trio, monkeypatch)


@pytest.mark.soak
async def test_a_replica_returns_to_its_relay_while_clients_commit(trio):
    await cases.test_a_replica_returns_to_its_relay_while_clients_commit(trio)


@pytest.mark.soak
@pytest.mark.release
async def test_a_failed_sync_by_the_agent_stops_the_server(trio, monkeypatch):
    await cases.test_a_failed_sync_by_the_agent_stops_the_server(trio, monkeypatch)


@pytest.mark.soak
@pytest.mark.release
async def test_a_connection_that_is_lost_in_the_handshake_only_needs_attaching(trio):
    await cases.test_a_connection_that_is_lost_in_the_handshake_only_needs_attaching(trio)
