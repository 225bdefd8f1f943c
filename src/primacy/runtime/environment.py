"""Hides environment variables from a library that cannot be told to ignore them."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_LOCK = threading.Lock()


@contextmanager
def without_variables(is_hidden: Callable[[str], bool]) -> Iterator[None]:
    """Remove the variables for which `is_hidden(name)` holds, and restore them after the block.

    Other threads see the change too, so keep the block short.
    """
    environment = os.environ  # noqa: TID251 - the values are only put back.
    with _LOCK:
        hidden = {name: environment.pop(name) for name in list(environment) if is_hidden(name)}
        try:
            yield
        finally:
            environment.update(hidden)
