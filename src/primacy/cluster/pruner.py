"""The agent's task that logs and deletes the records which `cluster.retention` finds expired.

It runs on every data node, because a store may have to be cleaned up while there is no primary.
"""

import asyncio
from collections.abc import Callable, Iterable

import msgspec

from primacy.clock import Clock
from primacy.cluster.policy import Policy
from primacy.cluster.retention import GROWING_PREFIXES, expired_records, forget_txn
from primacy.cluster.view import View
from primacy.cluster.view_builder import Records
from primacy.coordination.api import TXN_PARTS_MAX, Store
from primacy.errors import PrimacyError
from primacy.telemetry import Event, Sink

BATCH_RECORDS = TXN_PARTS_MAX // 2 - 1
"""How many records one transaction can delete.

Each takes a comparison and a deletion, and two more parts update the note of what was removed.
"""
RETRY_AFTER_S = 5.0
PAUSE_S = 0.25
"""The wait before each batch, which leaves the store to elections and lease renewals."""


class Pruner:
    def __init__(self, store: Store, records: Records, clock: Clock, events: Sink) -> None:
        self._store = store
        self._records = records
        self._clock = clock
        self._events = events
        self._is_due = asyncio.Event()
        self._logged_keys: set[str] = set()

    def note_changes(self, keys: Iterable[str], policy: Policy) -> None:
        """Wake `run` if there are many records and one of these changed keys is among them.

        A deletion is such a change too, so each batch causes the next.
        """
        has_many = len(self._records.growing) > policy.epochs_kept
        if has_many and any(key.startswith(GROWING_PREFIXES) for key in keys):
            self._is_due.set()

    async def run(self, current: Callable[[], tuple[View, Policy]]) -> None:
        """Remove a batch whenever one is due, until cancelled. `current` gives the agent's view."""
        while True:
            await self._is_due.wait()
            await self._clock.sleep(PAUSE_S)
            self._is_due.clear()
            try:
                await self._remove_batch(*current())
            except PrimacyError as error:
                self._events(Event("pruning-failed", {"reason": error.what}))
                await self._clock.sleep(RETRY_AFTER_S)
                self._is_due.set()

    async def _remove_batch(self, view: View, policy: Policy) -> None:
        """Log the next batch of expired records, and then delete it.

        The log comes first, since a deletion may take effect without being confirmed. `horizon` is
        the epoch from which the store will still know where each epoch begins.
        """
        expired, horizon = expired_records(self._records.growing.values(), view, policy)
        batch = expired[:BATCH_RECORDS]
        for item in batch:
            if item.key not in self._logged_keys:
                self._events(Event("record-expired", {"key": item.key, "value": _text(item.value)}))
        self._logged_keys = {item.key for item in batch}
        if batch:
            await self._store.txn(forget_txn(view.store, batch, horizon))


def _text(value: bytes) -> str:
    try:
        return str(msgspec.msgpack.decode(value))
    except msgspec.DecodeError, ValueError:
        return repr(value)
