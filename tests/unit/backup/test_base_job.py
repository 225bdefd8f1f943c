"""When a base backup is requested, and an attempt that cannot begin."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from primacy.errors import Unavailable
from primacy.operations.backup import base_job, upkeep
from primacy.operations.backup.base_job import _attempt_backup


def test_attempt_on_a_node_without_a_status_is_recorded_as_failed(monkeypatch):
    monkeypatch.setattr(base_job, "own_archive", AsyncMock())
    monkeypatch.setattr(base_job, "node_statuses", AsyncMock(return_value={}))
    run = SimpleNamespace(job=SimpleNamespace(data={}), save=AsyncMock())
    with pytest.raises(Unavailable):
        asyncio.run(_attempt_backup(None, None, "a", run))
    run.save.assert_called_with(
        failures=1,
        unchecked="",
        failure="the base backup failed on a: a has published no status. Another node tries next.",
    )


def test_a_long_migration_leads_to_few_backups_and_the_first_is_prompt(monkeypatch):
    monkeypatch.setattr(base_job, "request_backup", AsyncMock())
    clock, taken_s = Mock(), []
    keeper = upkeep.Upkeep(Mock(clock=clock), AsyncMock(), Mock(), Mock(), Mock())
    for now_s in range(1, 2 * 3600):
        clock.now_s.return_value = now_s
        if keeper._has_waited():  # noqa: SLF001 - the loop around it needs a store.
            request = keeper._request_backup  # noqa: SLF001 - the loop around it needs a store.
            asyncio.run(request([SimpleNamespace(key="needed", mod=1)]))
            taken_s.append(now_s)
    assert (taken_s[0], len(taken_s)) == (11, 6)
