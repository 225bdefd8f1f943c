"""The gateway of local PostgreSQL shards. It runs until the first shard is stopped.

The gateway lets ordinary PostgreSQL clients use the shards as one database. It loads its code at
the first connection, so it costs little if only the Python driver is used.
"""

import os
import select
import socket
import sys
from dataclasses import replace
from pathlib import Path

lazy from primacy.clock import SystemClock
lazy from primacy.config import CONFIG_NAME, Config, load
lazy from primacy.gateway.postgresql.server import Settings, serve
lazy from primacy.local.engines import DATABASE, password, user
lazy from primacy.local.forwarder import served_ports
lazy from primacy.local.network import LOOPBACK
lazy from primacy.model import NodeId
lazy from primacy.node.event_log import event_sink
lazy from primacy.operations.sharding import sharded_url

ENGINE = "postgresql"
PORT_FILE = "gateway.json"
WORKERS = 2


def postgres_url(shards: list[Config]) -> str | None:
    """Start the gateway if needed. Returns None if the shards have no login in common."""
    if len(logins := {f"{user(each)}:{password(each)}" for each in shards}) > 1:
        return None
    [port] = served_ports("primacy.local.gateway", shards[0].directory / PORT_FILE, 1)
    return f"postgresql://{logins.pop()}@{LOOPBACK}:{port}/{DATABASE}"


def _serve(directory: Path, listener: socket.socket) -> None:
    # Wait for the first client.
    select.select([listener], [], [])
    url = replace(sharded_url(load(directory / CONFIG_NAME)), secret="").render()
    events = event_sink(SystemClock(), NodeId("gateway"), is_json=False)
    serve(Settings(url=url, workers=WORKERS), listener, events)


# The parent exits at once, and the child serves in the background.
if __name__ == "__main__" and os.fork() == 0:
    _serve(Path(sys.argv[1]).parent, socket.socket(fileno=int(sys.argv[2])))
