"""A snapshot that is cancelled while it is being written."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from primacy.clock import SystemClock
from primacy.consensus.machine import SnapshotMeta
from primacy.model import LogIndex, Term
from primacy.runtime.member.snapshots import SnapshotStore

WITHIN_S = 10.0


class LateThread(ThreadPoolExecutor):
    """An executor whose second job, the first write, starts and then waits for `go`."""

    def __init__(self) -> None:
        super().__init__()
        self.has_begun, self.go = threading.Event(), threading.Event()
        self._count = 0

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        self._count += 1
        is_late = self._count == 2

        def work() -> Any:
            if is_late:
                self.has_begun.set()
                self.go.wait(WITHIN_S)
            return fn(*args, **kwargs)

        return super().submit(work)


def test_a_cancelled_snapshot_is_not_written_into_the_file_that_is_opened_next(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        threads = LateThread()
        asyncio.get_running_loop().set_default_executor(threads)
        meta = SnapshotMeta(index=LogIndex(1), term=Term(1))
        saving = asyncio.ensure_future(
            SnapshotStore(tmp_path).save(meta, iter([b"x" * (2 << 20)]), SystemClock())
        )
        async with asyncio.timeout(WITHIN_S):
            while not threads.has_begun.is_set():
                await asyncio.sleep(0)
            saving.cancel()
            for _ in range(10):
                await asyncio.sleep(0)
            with (tmp_path / "log").open("wb"):
                threads.go.set()
                await asyncio.wait([saving])
                await asyncio.get_running_loop().shutdown_default_executor()
        assert saving.cancelled()

    asyncio.run(scenario())
    assert (tmp_path / "log").read_bytes() == b""
