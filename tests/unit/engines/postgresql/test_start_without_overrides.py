"""A start that is tried again without the settings of ALTER SYSTEM."""

import asyncio

import pytest

from primacy.clock import SystemClock
from primacy.engines.postgresql.config_file import OVERRIDES_NAME
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Rejected, Unavailable
from primacy.model import Address

SETTINGS = "work_mem = '5MB'\n"


@pytest.mark.parametrize(
    "second_error",
    [
        Rejected("no", hint="None."),
        Unavailable("slow", hint="Wait."),
        asyncio.CancelledError(),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_settings_are_put_back_unless_the_server_starts(tmp_path, monkeypatch, second_error):
    peers = {"a": Address("127.0.0.1", 1)}
    settings = PostgresSettings(cluster="t", node="a", peers=peers, state_dir=tmp_path, secret=b"")
    server = Server(settings, SystemClock())
    server.layout.pgdata.mkdir(parents=True)
    (path := server.layout.pgdata / OVERRIDES_NAME).write_text(SETTINGS)
    errors = [Rejected("no", hint="None."), second_error]

    async def fail(_role):
        raise errors.pop(0)

    monkeypatch.setattr(server, "_start", fail)
    with pytest.raises(type(second_error)):
        await server.start()
    assert errors == []
    assert path.read_text() == SETTINGS
