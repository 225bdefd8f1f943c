"""Lets a command learn which local objects the primary has now.

A primary looks for rows in unlogged tables only every few seconds. That is too late for a command
that has to refuse before its first step, and for one that is repeated after the remedy. The command
therefore writes the primary's name under `SURVEY_KEY`. That node's agent looks again, and replaces
the name with the list. Releases up to 0.8.0 do not answer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from msgspec import DecodeError
from msgspec.msgpack import decode, encode

from primacy.clock import Clock
from primacy.coordination.api import KeyValue, Put, Store, Txn, unchanged
from primacy.engines.api import Engine
from primacy.engines.handover import SurveysLocalObjects
from primacy.errors import PrimacyError
from primacy.model import NodeId, Revision
from primacy.replication.records import SURVEY_KEY, LocalObject

ANSWER_WITHIN_S = 5.0
POLL_S = 0.05


async def ask_for_survey(
    store: Store, primary: NodeId, clock: Clock
) -> tuple[LocalObject, ...] | None:
    """Return the primary's local objects, or None if it does not answer in time."""
    await store.txn(Txn(then=(Put(SURVEY_KEY, encode(primary)),)))
    deadline_s = clock.now_s() + ANSWER_WITHIN_S
    while clock.now_s() < deadline_s:
        await clock.sleep(POLL_S)
        for item in (await store.range(SURVEY_KEY)).items:
            with suppress(DecodeError):  # It is still the request.
                return decode(item.value, type=tuple[LocalObject, ...])
    return None


class Surveyor:
    """The agent's side. `observe` polls the engine, so that the planner sees the result too."""

    def __init__(
        self, node: NodeId, store: Store, engine: Engine, observe: Callable[[], Awaitable[None]]
    ) -> None:
        self._request = encode(node)
        self._store = store
        self._engine = engine
        self._observe = observe
        self._asked = asyncio.Event()
        self._asked_at = Revision(0)

    def note_changes(self, updates: Mapping[str, KeyValue | None]) -> None:
        if (item := updates.get(SURVEY_KEY)) is not None and item.value == self._request:
            self._asked_at = item.mod
            self._asked.set()

    async def run(self, observed: Callable[[], tuple[LocalObject, ...]]) -> None:
        """Answer requests until cancelled. `observed` returns the result of the last poll."""
        while isinstance(self._engine, SurveysLocalObjects):
            await self._asked.wait()
            self._asked.clear()
            is_latest = unchanged(SURVEY_KEY, self._asked_at)
            with suppress(PrimacyError, OSError):  # The command then uses the node's status.
                await self._engine.survey()
                await self._observe()
                await self._store.txn(Txn((is_latest,), (Put(SURVEY_KEY, encode(observed())),)))
