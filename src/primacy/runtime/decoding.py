"""Typed decoding for code that runs in several threads.

msgspec examines a type when it first decodes it, and publishes the result before it is complete.
Another thread that decodes the type at that moment crashes the process. These functions let one
thread at a time examine a type.
"""

import threading
from collections.abc import Callable
from functools import cache
from typing import Any, cast

import msgspec

_EXAMINING = threading.Lock()


def from_json[T](data: bytes | str, kind: type[T]) -> T:
    return cast(T, _decoder(msgspec.json.Decoder, cast(Any, kind))(data))


def from_msgpack[T](data: bytes | msgspec.Raw, kind: type[T]) -> T:
    return cast(T, _decoder(msgspec.msgpack.Decoder, cast(Any, kind))(data))


@cache
def _decoder(make: Callable[[Any], Any], kind: Any) -> Callable[[Any], object]:
    """Create the decoder of a type once, under the lock, and return its `decode` method."""
    with _EXAMINING:
        return cast("Callable[[Any], object]", make(kind).decode)
