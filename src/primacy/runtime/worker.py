"""One thread that runs blocking calls in order for an event loop.

It does the job of a one-thread executor at a fraction of the cost per call, which matters on the
commit path.
"""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

_Call = tuple[Callable[[], Any], asyncio.Future[Any]]  # Any: each call has its own result type.


class Worker:
    """The thread starts when it is needed and ends at `close`."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._name = name
        self._thread: threading.Thread | None = None

    def run[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a call, and return a future of its result. Cancelling it does not stop the call."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((work, future))
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name=self._name, daemon=True)
            self._thread.start()
        return future

    def close(self) -> None:
        """Block until the queued calls have finished."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._calls.put(None)
            thread.join()

    def _serve(self) -> None:
        """Run the queued calls, until `close` queues None."""
        for work, future in iter(self._calls.get, None):
            post = future.get_loop().call_soon_threadsafe
            try:
                post(_settle, future, work(), None)
            except BaseException as error:  # noqa: BLE001 - the future's owner raises it.
                post(_settle, future, None, error)


def _settle(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
