"""A store with a newly started member, for testing long-running watchers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from primacy.coordination.api import WatchBatch
from primacy.coordination.memory import MemoryStore
from primacy.errors import Compacted
from primacy.model import Revision


class Forgetful(MemoryStore):
    """The first watch reaches a member that has no older revisions."""

    has_forgotten = False

    @asynccontextmanager
    async def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AsyncIterator[AsyncIterator[WatchBatch]]:
        if is_prefix and not self.has_forgotten:
            self.has_forgotten = True
            raise Compacted(asked=from_revision, oldest=from_revision + 1)
        async with super().watch(key, is_prefix=is_prefix, from_revision=from_revision) as batches:
            yield batches
