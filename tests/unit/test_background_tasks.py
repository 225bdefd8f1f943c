"""A background task's failure is reported at once, and no task outlives its block."""

import asyncio
import os

import pytest

from primacy.clock import SystemClock
from primacy.engines.postgresql.engine import PostgresEngine
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.standby import Standby
from primacy.errors import Conflict
from primacy.model import Address
from primacy.node.task_failures import noted_failures, noting_failures
from primacy.runtime.tasks import background


async def fail():
    raise KeyError("slot")


async def test_failure_is_reported_while_the_block_and_the_other_tasks_go_on():
    reported = asyncio.Queue()
    wake, woken = asyncio.Event(), asyncio.Event()

    async def other():
        await wake.wait()
        woken.set()

    async with asyncio.timeout(10), background(reported.put_nowait, fail(), other()):
        event = await reported.get()
        wake.set()
        await woken.wait()
    assert (event.name, event.fields["task"]) == ("task-failed", "fail")
    assert event.fields["reason"] == "KeyError: 'slot'"
    assert event.fields["where"].startswith("test_background_tasks.py:")
    assert reported.empty()


async def test_failure_in_a_side_process_is_noted_while_that_process_runs(tmp_path):
    reported = asyncio.Queue()
    ended = tmp_path / f"{os.getpid()}-1.failed"
    ended.write_text("an earlier process with the same ID")
    async with background(noting_failures(reported.put_nowait, tmp_path, "backup"), fail()):
        await reported.get()
    expected = (os.getpid(), "fail (KeyError: 'slot') in its backup process")
    assert (noted_failures(tmp_path), ended.exists()) == ([expected], False)


async def test_error_of_the_block_is_raised_unchanged_after_the_tasks_have_ended():
    events, ended = [], []
    started = asyncio.Event()

    async def slow_to_end():
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            ended.append(True)

    async def block():
        async with background(events.append, slow_to_end()):
            await started.wait()
            raise Conflict("refused", hint="Try again.")

    with pytest.raises(Conflict):
        await block()
    assert (ended, events) == ([True], [])


async def test_postgresql_upkeep_reports_an_unexpected_error_once_and_goes_on(
    tmp_path, monkeypatch
):
    events, rounds = [], asyncio.Queue()

    async def repair(_):
        rounds.put_nowait(None)
        raise KeyError("slot")

    peers = {"a": Address("127.0.0.1", 1)}
    settings = PostgresSettings(cluster="t", node="a", peers=peers, state_dir=tmp_path, secret=b"")
    engine = PostgresEngine(settings, SystemClock(), events.append)
    monkeypatch.setattr("primacy.engines.postgresql.engine.REPAIR_EVERY_S", 0.001)
    monkeypatch.setattr(type(engine.server.process), "is_alive", lambda _: True)
    monkeypatch.setattr(Standby, "repair", repair)
    async with asyncio.timeout(10), engine.serve():
        for _ in range(3):
            await rounds.get()
    failures = [each.fields["reason"] for each in events if each.name == "task-failed"]
    assert failures == ["KeyError: 'slot'"]
