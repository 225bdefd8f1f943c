"""The side process that compares copies. It runs only while there is a comparison.

On a replica it carries out *orders*, which ask for hashes of its data, and on the primary it also
leads the job. `ACTIVE_KEY` holds the ID of the running job. A *side process* is one that the agent
starts for slow work.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from primacy.coordination.api import KeyValue, unchanged
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs, Step
from primacy.errors import Conflict, PrimacyError
from primacy.node.components import Components, store_client
from primacy.operations.verify.copies import reader_for
from primacy.operations.verify.exchange import answer_orders
from primacy.operations.verify.job import primary_steps
from primacy.replication.records import PRIMARY_KEY, PrimaryRecord, decoded
from primacy.telemetry import Event
from primacy.verification.orders import Copy
from primacy.verification.records import ACTIVE_KEY

POLL_S = 0.5
RETRY_S = 2.0
LINGER_S = 35.0
"""The process stays for this long after a comparison. The supervisor would take an earlier exit for
a failure, and delay the next start."""


async def serve(parts: Components, _listener: socket.socket | None) -> None:
    """Run until the comparisons are over. This side process has no socket to listen on."""
    copy = Copy(reader_for(parts.config, parts.node))
    async with store_client(parts.config, parts.clock, near=parts.node) as store:
        service = _Service(parts, store)
        answering = partial(answer_orders, store, parts.node, copy)
        async with asyncio.TaskGroup() as tasks:
            duties = [
                tasks.create_task(service.repeat(answering)),
                tasks.create_task(service.repeat(service.lead)),
            ]
            await service.until_idle()
            for duty in duties:
                duty.cancel()


class _Service:
    def __init__(self, parts: Components, store: DeclaredStore) -> None:
        self._parts = parts
        self._clock = parts.clock
        self._store = store

    async def repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Call `work` again and again. An error is logged unless it is a repeat or a `Conflict`."""
        last_error = ""
        while True:
            try:
                await work()
                await self._clock.sleep(POLL_S)
            except (PrimacyError, OSError) as error:
                if str(error) != last_error and not isinstance(error, Conflict):
                    last_error = str(error)
                    self._parts.events(Event("comparison-failed", {"reason": last_error}))
                await self._clock.sleep(RETRY_S)

    async def until_idle(self) -> None:
        """Return once there has been no job for `LINGER_S`."""
        last_active_s = self._clock.now_s()
        while self._clock.now_s() - last_active_s < LINGER_S:
            await self._clock.sleep(2 * POLL_S)
            with suppress(PrimacyError):
                if (await self._store.range(ACTIVE_KEY)).items:
                    last_active_s = self._clock.now_s()

    async def lead(self) -> None:
        """Run the job if this node is the primary, and stop when it no longer is."""
        active = (await self._store.range(ACTIVE_KEY)).items
        if not active or (election := await self._election()) is None:
            return
        primary = decoded(PrimaryRecord, election.value)
        if primary.node != self._parts.node:
            return
        steps = primary_steps(
            self._parts, self._store, primary, unchanged(PRIMARY_KEY, election.mod)
        )
        async with asyncio.TaskGroup() as tasks:
            job = tasks.create_task(self._attempt(active[0].value.decode(), steps))
            # `wait` returns the finished tasks first, so this polls for as long as the job runs.
            while not (await asyncio.wait([job], timeout=POLL_S))[0]:
                with suppress(PrimacyError):  # Without the store, the job loses its lock.
                    if await self._election() != election:
                        job.cancel()
                        break
        if not job.cancelled() and (error := job.result()) is not None:
            raise error

    async def _attempt(self, job_id: str, steps: Sequence[Step]) -> Exception | None:
        """Run the job, and return any error. Raising it would cancel the task of `lead`."""
        try:
            await Jobs(self._store, self._clock).run(job_id, steps)
        except (PrimacyError, OSError) as error:
            return error
        return None

    async def _election(self) -> KeyValue | None:
        """Return the store's record of the primary, whose revision changes with each election."""
        return next(iter((await self._store.range(PRIMARY_KEY)).items), None)
