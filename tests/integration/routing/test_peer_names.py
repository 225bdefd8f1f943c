"""Peer host names that cannot be resolved."""

import asyncio

import pytest
from tests.integration.routing.conftest import WITHIN_S, World
from tests.polling import eventually
from tests.resolver import resolver as resolver

from primacy.model import Address, NodeId

pytestmark = pytest.mark.integration

A, B = NodeId("a"), NodeId("b")


async def test_router_reports_peer_names_that_it_cannot_resolve_and_serves_those_peers(resolver):
    async with asyncio.timeout(WITHIN_S), (world := World()):
        await world.lead(A, 1)
        addresses = {node: Address(f"{node}.example", 1) for node in (A, B)}
        await world.start(A, peer_addresses=addresses)
        await world.start(B)
        await eventually(lambda: "router-host-unknown" in world.names(), "the look-ups end")
        assert await (await world.connect(B)).line() == b"i am a\n"
