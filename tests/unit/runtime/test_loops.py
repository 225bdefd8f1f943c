"""The choice of event loop."""

import asyncio
import sys

import pytest

from primacy.runtime.loops import new_event_loop, run


async def kind() -> str:
    return type(asyncio.get_running_loop()).__module__.partition(".")[0]


def test_uvloop_is_used_if_installed() -> None:
    assert run(kind()) == "uvloop"


def test_asyncio_is_used_without_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    loop = new_event_loop()
    loop.close()
    assert isinstance(loop, asyncio.SelectorEventLoop)
    assert run(kind()) == "asyncio"
