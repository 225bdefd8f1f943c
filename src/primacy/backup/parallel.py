"""Runs blocking calls in daemon threads, so that storage that hangs cannot delay an exit."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from functools import partial

TRANSFERS = 6
"""The requests for large objects that one backup or restore has in progress."""
SMALL_REQUESTS = 16
"""The same for small requests, such as those that read a manifest or test for an object."""


def spawn[R](work: Callable[[], R]) -> Future[R]:
    """Start `work` in a new daemon thread, and return the future of its result."""
    result: Future[R] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(work())
            except BaseException as error:  # noqa: BLE001 - raised again by `result`.
                result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result


def in_order[T, R](
    work: Callable[[T], R],
    items: Iterable[T],
    width: int = TRANSFERS,
    discard: Callable[[R], None] = lambda _: None,
) -> Iterator[R]:
    """Like `map`, but with up to `width` calls running or waiting to be consumed.

    If the caller stops early, `discard` receives the remaining results as they arrive.
    """
    running: deque[Future[R]] = deque()
    try:
        for item in items:
            running.append(spawn(partial(work, item)))
            if len(running) >= width:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
    finally:
        for each in running:
            each.add_done_callback(
                lambda done: None if done.exception() else discard(done.result())
            )
