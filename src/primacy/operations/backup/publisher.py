"""Keeps the `BackupState` in the store up to date, for as long as this node is the primary."""

import asyncio

import msgspec

from primacy.backup.state import STATE_KEY, BackupState, read_state
from primacy.coordination.api import KeyValue, Put, Store, Txn, unchanged
from primacy.errors import PrimacyError
from primacy.node.components import Components
from primacy.replication.records import PRIMARY_KEY, encoded
from primacy.telemetry import Event

RETRY_S = 1.0
DUTIES = ("log", "keys", "schedule", "contents", "proof", "retention")
"""If several fail, the error of the first is shown."""


class Publisher:
    """Collects the archiver's progress and the errors of its duties, which `run` writes out.

    `election` is the primary record that names this node. A write takes effect only while that
    record is unchanged.
    """

    def __init__(self, parts: Components, store: Store, election: KeyValue) -> None:
        self._parts = parts
        self._store = store
        self._election = election
        now_s = parts.clock.wall_s()
        self.state = BackupState(url=parts.config.backup.url, current_at_s=now_s, enabled_s=now_s)
        self._errors = dict.fromkeys(DUTIES, "")
        self._has_changed = asyncio.Event()

    async def load(self) -> None:
        """Continue from the previous primary's state. Its error stands until that duty succeeds."""
        state = await read_state(self._store)
        if state is not None and state.url == self.state.url:
            self.state = state
            self._errors[state.failing if state.failing in DUTIES else "log"] = state.error
        self.update(every_s=self._parts.config.backup.every_s)
        self._has_changed.set()

    def is_failing(self, duty: str) -> bool:
        return bool(self._errors[duty])

    def report(self, duty: str, error: str = "") -> None:
        """Record the error of a duty, or without `error` that the duty works again."""
        if error and error != self._errors[duty]:
            self._parts.events(Event("backup-failed", {"task": duty, "reason": error}))
        self._errors[duty] = error
        failing = next((each for each in DUTIES if self._errors[each]), "")
        since_s = (self.state.failing_since_s or self._parts.clock.wall_s()) if failing else None
        self.update(error=self._errors.get(failing, ""), failing=failing, failing_since_s=since_s)

    def update(self, **fields: object) -> None:
        if (state := msgspec.structs.replace(self.state, **fields)) != self.state:
            self.state = state
            self._has_changed.set()

    async def run(self) -> None:
        is_primary = unchanged(PRIMARY_KEY, self._election.mod)
        while await self._has_changed.wait():
            self._has_changed.clear()
            try:
                await self._store.txn(Txn((is_primary,), (Put(STATE_KEY, encoded(self.state)),)))
            except PrimacyError:
                self._has_changed.set()
                await self._parts.clock.sleep(RETRY_S)
