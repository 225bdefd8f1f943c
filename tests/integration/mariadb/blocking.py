"""Holds up a replica's applier."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.integration.mariadb.conftest import Node

from primacy.engines.mariadb.connection import rows


@asynccontextmanager
async def blocked_applier(node: Node) -> AsyncIterator[None]:
    """Block the applier by locking the table that the next transaction changes."""
    holder = node.session()
    await holder.run(lambda c: rows(c, "LOCK TABLES shop.t WRITE"), within_s=10)
    try:
        yield
    finally:
        holder.reset()
