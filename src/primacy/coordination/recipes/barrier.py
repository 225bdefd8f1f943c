"""A reusable barrier for a fixed number of processes.

Each party creates an ephemeral key. Another key, the mark, records the create revision up to which
parties are released, so a slow party cannot miss its release. The last of them to leave deletes it.
"""

import uuid
from contextlib import suppress
from functools import partial

from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.coordination.cleanup import finish
from primacy.coordination.contention import line_prefix
from primacy.coordination.pagination import read_all
from primacy.coordination.recipes.cache import snapshots
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, RELEASE_WITHIN_S, ephemeral_key, lost
from primacy.coordination.recipes.operations import retried
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Revision


class Barrier:
    """Releases waiting processes in groups of `parties`, in order of arrival."""

    def __init__(
        self, store: Store, name: str, parties: int, *, ttl_s: float = DEFAULT_TTL_S
    ) -> None:
        if parties < 1:
            raise Rejected(f"a barrier cannot have {parties} parties", hint="Use 1 or more.")
        self._store = store
        self._parties = parties
        self._ttl_s = ttl_s
        self._prefix = line_prefix("barriers", name)
        self._mark_key = self._prefix + "released"

    async def wait(self) -> None:
        """Return once enough parties are waiting. A cancelled party no longer counts."""
        try:
            await self._wait_for_release()
        finally:
            with suppress(Unavailable, OutcomeUnknown):  # The next round then deletes it.
                await finish(self._delete_unneeded_mark, within_s=RELEASE_WITHIN_S)

    async def _delete_unneeded_mark(self) -> None:
        """Delete the mark if none of the parties that it has released is still there."""
        items = (await read_all(self._store, self._prefix)).items
        mark = next((each for each in items if each.key == self._mark_key), None)
        if mark and not any(each.lease and each.create <= int(mark.value) for each in items):
            await self._store.txn(Txn((unchanged(mark.key, mark.mod),), (Delete(mark.key),)))

    async def _wait_for_release(self) -> None:
        """Create this party's key, and wait until the mark covers it.

        `own.token` is the revision that created the key. Only the parties' keys have a lease.
        """
        store = self._store
        prefix = self._prefix
        size = b"%d" % self._parties
        mark_key = self._mark_key
        async with (
            ephemeral_key(store, prefix + uuid.uuid4().hex, size, ttl_s=self._ttl_s) as own,
            snapshots(store, prefix) as states,
        ):
            async for items in states:
                mark = items.get(mark_key)
                released = int(mark.value) if mark else 0
                if own.token <= released:
                    return
                if own.key not in items:
                    raise lost(own.key)
                waiting = [
                    i for i in items.values() if i.lease and released < i.create <= own.token
                ]
                if any(each.value != size for each in waiting):
                    raise Conflict("the barrier is in use with another size", hint="Use the same.")
                if len(waiting) == self._parties:  # The last party of a round releases it.
                    first = min(waiting, key=lambda each: each.create)
                    guards = (
                        unchanged(mark_key, mark.mod if mark else Revision(0)),
                        unchanged(first.key, first.mod),  # Else a mark may have come and gone.
                    )
                    release = Txn(guards, (Put(mark_key, b"%d" % own.token),))
                    await retried(partial(store.txn, release))
