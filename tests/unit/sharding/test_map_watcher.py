"""The thread that watches the shard map ends quietly."""

import asyncio
import threading
from contextlib import nullcontext

from primacy.clock import SystemClock
from primacy.coordination.memory import MemoryStore
from primacy.sharding.client.maps import MapWatcher


def test_stopping_starts_no_thread_that_could_meet_the_end_of_the_interpreter(monkeypatch):
    store = MemoryStore(SystemClock())
    monkeypatch.setattr(
        "primacy.sharding.client.maps.open_cluster_store", lambda _: nullcontext(store)
    )
    watcher, started = MapWatcher(""), []

    async def use_executor(_store):
        await asyncio.to_thread(int)
        return threading.current_thread()

    thread, start = watcher.with_store(use_executor), threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda it: (started.append(it), start(it)))
    watcher.stop()
    thread.join(30)
    assert not thread.is_alive()
    assert started == []
