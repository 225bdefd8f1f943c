"""Reading MessagePack records from a store.

A value that is not a record of the given type raises `msgspec.ValidationError`.
"""

from primacy.coordination.api import Store
from primacy.model import Revision
from primacy.runtime.decoding import from_msgpack


async def read[R](
    store: Store, key: str, kind: type[R], *, is_serializable: bool = False
) -> tuple[R | None, Revision]:
    """Return the record at `key` and the revision that wrote it, or None and 0."""
    for item in (await store.range(key, is_serializable=is_serializable)).items:
        return from_msgpack(item.value, kind), item.mod
    return None, Revision(0)


async def read_prefix[R](
    store: Store, prefix: str, kind: type[R], *, is_serializable: bool = False
) -> dict[str, R]:
    """Return the records under `prefix` in key order, each under the rest of its key."""
    items = (await store.range(prefix, is_prefix=True, is_serializable=is_serializable)).items
    return {item.key.removeprefix(prefix): from_msgpack(item.value, kind) for item in items}
