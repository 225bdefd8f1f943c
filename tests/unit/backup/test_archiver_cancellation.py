"""A former primary's archiver ends, even if its work fails at the moment when it is cancelled."""

import asyncio
from types import SimpleNamespace

import pytest

from primacy.clock import SystemClock
from primacy.errors import Unavailable
from primacy.operations.backup import archiver


@pytest.mark.parametrize("fails_when_cancelled", [False, True])
async def test_a_duty_is_repeated_after_failures_until_it_is_cancelled(
    monkeypatch, fails_when_cancelled
):
    reports, attempts = [], asyncio.Queue()

    async def archive_log():
        attempts.put_nowait(None)
        if not reports:
            raise Unavailable("the storage is down", hint="Wait.")
        try:
            await asyncio.Event().wait()
        finally:
            if fails_when_cancelled:
                raise Unavailable("this node is not the primary", hint="Wait.")

    async def session():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(archive_log())

    monkeypatch.setattr(archiver, "RETRY_S", 0)
    publisher = SimpleNamespace(report=lambda _, reason: reports.append(reason))
    parts = SimpleNamespace(_publisher=publisher, _clock=SystemClock())
    duty = asyncio.create_task(archiver.Archiver._retrying(parts, "log", session))  # noqa: SLF001 - the rest needs a cluster.
    for _ in range(2):
        await attempts.get()
    duty.cancel()
    await asyncio.wait([duty], timeout=30)
    fails_when_cancelled = False  # Lets the event loop close if the duty is still running.
    assert duty.cancelled()
    assert reports == ["the storage is down. Wait."]
