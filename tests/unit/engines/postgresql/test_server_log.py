"""Rotation of the server's log file."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from primacy.clock import SystemClock
from primacy.engines.postgresql.maintenance import Maintenance
from primacy.engines.postgresql.primary import Primary
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Unavailable
from primacy.model import Address


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr("primacy.engines.postgresql.server.LOG_BYTES_MAX", 100)
    peers = {"a": Address("127.0.0.1", 1)}
    settings = PostgresSettings(cluster="t", node="a", peers=peers, state_dir=tmp_path, secret=b"")
    made = Server(settings, SystemClock())
    made.layout.log.parent.mkdir(parents=True)
    made.layout.log.write_text("FATAL:  too many clients\n" * 10)
    return made


def test_log_is_rotated_while_the_server_refuses_connections(server):
    server.sample = AsyncMock(side_effect=Unavailable("too many clients", hint="Wait."))
    with pytest.raises(Unavailable):
        asyncio.run(Maintenance(server, Primary(server)).run_once())
    assert server.layout.log.read_text() == ""


def test_error_after_a_rotation_is_reported(server):
    server._log_start = 200  # noqa: SLF001 - as after a restart.
    server.rotate_log()
    server.layout.log.write_text("PANIC:  disk full\n")
    assert server.last_error() == "disk full"
