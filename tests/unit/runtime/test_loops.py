"""The choice of event loop."""

import asyncio
import gc
import runpy
import sys
import weakref

import pytest

from primacy.runtime import loops
from primacy.runtime.loops import run


async def kind() -> str:
    return type(asyncio.get_running_loop()).__module__.partition(".")[0]


def test_uvloop_is_used_if_installed() -> None:
    assert run(kind()) == "uvloop"


def test_asyncio_is_used_without_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert runpy.run_path(loops.__file__)["run"](kind()) == "asyncio"


def test_a_long_lived_process_collects_cycles_although_its_command_put_that_off() -> None:
    class Connection:
        def __init__(self) -> None:
            self.protocol = self

    async def most_uncollected() -> int:
        alive, most = weakref.WeakSet(), 0
        for _ in range(20_000):
            alive.add(Connection())
            most = max(most, len(alive))
        return most

    before = gc.get_threshold()
    gc.set_threshold(50_000)
    try:
        assert run(most_uncollected()) < 3000
    finally:
        gc.set_threshold(*before)
