"""The cutover: a two-phase commit between the source and all data nodes.

The source is made writable again only if the commit is certain not to have happened. After the
commit, the agents finish without this process.

1. `catch-up`: the nodes get close to the source, which still accepts writes.
2. `finish`: the source is fenced against writes, and every node stops at its last position.
3. `commit`: the nodes install their copies.

Each phase is a request in the store, which `follower.py` answers on every node.
"""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Literal

import msgspec

from primacy.coordination.api import Put, Txn, absent, holds_value
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock import Claim
from primacy.engines.seed import Report
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Unavailable
from primacy.operations.adoption.api import Source
from primacy.operations.adoption.records import (
    LOCK_PREFIX,
    REQUEST_KEY,
    NodeReport,
    Request,
    read_reports,
)
from primacy.runtime.threads import to_its_end

LOCK_TTL_S = 15.0
POLL_S = 0.05
CAUGHT_UP_S = 1.0
"""Writes are paused once the nodes can reach the source's position within this time."""
ROUNDS_MAX = 5


class Coordinator:
    """Sends requests to the nodes and waits for them. Use it inside `locked`."""

    def __init__(self, source: Source, store: DeclaredStore, report: Report) -> None:
        self._source = source
        self._store = store
        self._report = report
        self._clock = source.clock
        self._claim = Claim(store, LOCK_PREFIX, clock=self._clock, ttl_s=LOCK_TTL_S, value=b"")
        self._identity = ""
        self._is_last_request = absent(REQUEST_KEY)
        """The condition that the store has this command's last request, or none at first."""
        self.paused_at_s = 0.0
        """When `cut_over` began to stop the source's writes, on the monotonic clock."""

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold the store's lock that keeps two `primacy adopt` commands from running at once."""
        self._identity = await to_its_end(self._source.identity)
        await self._claim.take()
        try:
            yield
        finally:
            await self._claim.give_up()

    async def catch_up(self, within_s: float) -> None:
        """Wait until every node is close behind the source, which keeps accepting writes."""
        deadline_s = self._clock.now_s() + within_s
        for _ in range(ROUNDS_MAX):
            began_s = self._clock.now_s()
            await self._ask("catch-up", await to_its_end(self._source.position), deadline_s)
            if self._clock.now_s() - began_s < CAUGHT_UP_S:
                return

    async def cut_over(self, within_s: float, warn: Report) -> None:
        """Fence the source and commit. `warn` is told of the source's state."""
        source = self._source
        self.paused_at_s = self._clock.now_s()
        try:
            position = await to_its_end(source.fence, within_s)
            reports = await self._ask("finish", position, self.paused_at_s + within_s)
            await to_its_end(source.check_fenced, position)
            if len({each.position for each in reports}) > 1:
                raise Conflict("the nodes stopped at different positions", hint="Try again.")
            notice = await to_its_end(source.make_fence_last)
        except BaseException:
            warn(f"the cutover was abandoned. {await self._undo()}")
            raise
        if notice:
            warn(notice)
        try:
            await self._send("commit", reports[0].position, tuple(each.copy for each in reports))
        except PrimacyError as error:
            raise OutcomeUnknown(
                f"the cutover may not have been recorded: {error.what}",
                hint=f"The source is {source.fenced_state}. Run `primacy adopt --cutover` again.",
            ) from error

    async def _undo(self) -> str:
        """Abandon the cutover, and return a sentence about the source's state.

        The request is first replaced by one without a position, so the nodes follow the source
        again. Success there proves that no other command has taken over and committed.
        """
        try:
            await self._send("catch-up", "")
            return await to_its_end(self._source.unfence)
        except PrimacyError as error:
            return f"The source may still be {self._source.fenced_state}: {error.what}."

    async def _ask(
        self, phase: Literal["catch-up", "finish"], position: str, deadline_s: float
    ) -> list[NodeReport]:
        """Send a request, and return the nodes' reports once all of them have fulfilled it."""
        request_id = await self._send(phase, position)
        while True:
            reports = await read_reports(self._store, self._source.config)
            behind = "; ".join(
                f"{node}: {each.error or f'last seen at {each.position}'}"
                for node, each in reports.items()
                if each.fulfilled != request_id
            )
            if not behind:
                return list(reports.values())
            if self._clock.now_s() > deadline_s:
                raise Unavailable(
                    f"not every node has reached the source's position {position} ({behind})",
                    hint="Check that these nodes are running, and try again.",
                )
            self._report(f"waiting for position {position} ({behind})")
            await self._clock.sleep(POLL_S)

    async def _send(
        self,
        phase: Literal["catch-up", "finish", "commit"],
        position: str,
        copies: tuple[str, ...] = (),
    ) -> str:
        """Replace this command's previous request, and return the id of the new one.

        Only a commit outlives the command's lease.
        """
        request = Request(
            id=secrets.token_hex(8),
            phase=phase,
            position=position,
            source_identity=self._identity,
            copies=copies,
        )
        value = msgspec.json.encode(request)
        put = Put(REQUEST_KEY, value)
        if phase != "commit":
            put = Put(REQUEST_KEY, value, lease=self._claim.keeper.lease)
        if not (await self._store.txn(Txn((self._is_last_request,), (put,)))).is_success:
            raise Conflict(
                "this command lost its lock, or another one has cut over",
                hint="See `primacy adopt --status`.",
            )
        self._is_last_request = holds_value(REQUEST_KEY, value)
        return request.id
