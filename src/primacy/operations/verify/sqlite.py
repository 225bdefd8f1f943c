"""Reads a node's SQLite file, and pauses its applier through the control socket."""

import asyncio

from primacy.config import Config
from primacy.engines.sqlite.client import ControlClient
from primacy.engines.sqlite.control import HoldApplier
from primacy.engines.sqlite.directory import database_in
from primacy.model import NodeId
from primacy.node.adapters.sqlite import sqlite_settings
from primacy.verification.sqlite import PAUSE_S, SqliteReader


def reader_for(config: Config, node: NodeId) -> SqliteReader:
    """Return a reader that fingerprints the node's file.

    It runs in a thread without an event loop, so each request to the server gets a loop of its own.
    """
    settings = sqlite_settings(config, node)

    async def hold(until: int, for_s: float) -> None:
        """Have a replica apply its log up to the index `until`, and then wait for `for_s`."""
        client = ControlClient(settings.layout.control)
        try:
            await client.do(HoldApplier(until=until, for_s=for_s), within_s=PAUSE_S)
        finally:
            client.forget()

    path = database_in(settings.layout.data, settings.database)
    return SqliteReader(path, lambda until, for_s: asyncio.run(hold(until, for_s)))
