"""Answers the requests of an application host's router, within the rights of its record.

`primacy app-router add` registers such a router with an `AppRouterRecord`. It has no access to the
store, so this node reads and writes for it. It may read the keys that routing needs (`VIEWED`) and
the stored passwords of its listed roles. It may write its own counts of sessions, and the pages
with which it answers a *survey* of `primacy sessions`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, assert_never

import msgspec

from primacy.coordination.api import Put, RangeResult, Store, Txn, WatchBatch
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.replication.records import (
    PREFIX,
    SESSIONS_PREFIX,
    AppRouterRecord,
    SessionCounts,
    decoded,
)
from primacy.routing.link import Link
from primacy.routing.pipe import ClientSide
from primacy.routing.remote import protocol
from primacy.routing.remote.protocol import ClusterSettings, Failure, Reply, Value
from primacy.routing.reports import PAGES_PER_PROCESS, SURVEYS_PREFIX, Page, Survey, page_key
from primacy.routing.session import SessionContext
from primacy.routing.view import VIEWED
from primacy.runtime.tasks import background
from primacy.telemetry import Event

REQUEST_S = 15.0
REQUESTS_MAX = 10_000
"""Requests at one time. Each router has one watch and a few brief ones."""
BEATS_PER_LEASE = 4
"""How many signs of life a watch gets within the duration of the primary's lease."""


class VerifierSource(Protocol):
    """The part of a `SessionMode` that reads stored passwords."""

    async def read_verifier(self, role: bytes, context: SessionContext) -> bytes: ...


class RemoteService:
    """Serves one request on each connection: a single answer, or a watch that lasts."""

    def __init__(
        self,
        context: SessionContext,
        store: Store,
        mode: VerifierSource,
        settings: Callable[[], ClusterSettings],
    ) -> None:
        self._context = context
        self._store = store
        self._mode = mode
        self._settings = settings
        self._count = 0

    async def serve(self, side: ClientSide, record: AppRouterRecord) -> None:
        """Answer a connection from the router of `record`, and close it."""
        link = Link(lambda: None, None)
        # The link continues with the bytes that arrived after the PROXY header.
        link.take_over(side, side.take_early())
        self._count += 1
        try:
            if self._count <= REQUESTS_MAX and side.is_open:
                await self._serve(link, record)
        except (PrimacyError, OSError, msgspec.DecodeError) as error:
            protocol.send(link, Failure(str(error) or "the request timed out"))
        except Exception as error:  # noqa: BLE001 - one request must not stop the router.
            self._context.events(Event("router-session-failed", {"error": repr(error)}))
        finally:
            self._count -= 1
            link.close()

    async def _serve(self, link: Link, record: AppRouterRecord) -> None:
        async with asyncio.timeout(REQUEST_S):
            request = await protocol.receive(link, protocol.REQUESTS, protocol.REQUEST_BYTES_MAX)
            if not isinstance(request, protocol.Watch):
                return protocol.send(link, await self._answer(request, record))
        async with background(self._context.events, self._beat(link, record)):
            return await self._watch(link, request)

    async def _answer(
        self,
        request: protocol.ReadSettings
        | protocol.Read
        | protocol.WriteCounts
        | protocol.WritePage
        | protocol.ReadVerifier,
        record: AppRouterRecord,
    ) -> Reply:
        own_key = SESSIONS_PREFIX + protocol.router_id(record.name)
        match request:
            case protocol.ReadSettings():
                return self._settings()
            case protocol.Read(key, is_prefix):
                # A read of any prefix returns all cluster records, and is then filtered like any
                # other.
                found = await (
                    read_all(self._store, PREFIX) if is_prefix else self._store.range(key)
                )
                shown = (i for i in found.items if i.key.startswith(VIEWED) or i.key == own_key)
                return RangeResult(tuple(shown), found.revision)
            case protocol.WriteCounts(value):
                # Decoding only checks that the value is valid.
                decoded(dict[int, SessionCounts], value)
                await self._store.txn(Txn(then=(Put(own_key, value),)))
                return Value()
            case protocol.WritePage():
                return await self._write_page(request, record)
            case protocol.ReadVerifier(role):
                if role not in map(str.encode, record.roles):
                    return Failure(
                        f"the role is not listed for router {record.name}", is_final=True
                    )
                return Value(await self._mode.read_verifier(role, self._context))
            case _:
                assert_never(request)

    async def _write_page(self, page: protocol.WritePage, record: AppRouterRecord) -> Reply:
        """Store one page of a survey's answer. It disappears with the survey's lease."""
        survey = (await read(self._store, SURVEYS_PREFIX + page.survey, Survey))[0]
        if survey is None or not 0 <= page.number < PAGES_PER_PROCESS:
            return Failure("the survey has ended, or has too many pages", is_final=True)
        decoded(Page, page.value)
        key = page_key(page.survey, protocol.router_id(record.name), page.number)
        await self._store.txn(Txn(then=(Put(key, page.value, survey.lease),)))
        return Value()

    async def _watch(self, link: Link, request: protocol.Watch) -> None:
        """Send the changes until the connection closes.

        That is noticed only at the next change, but the nodes' statuses change every few seconds.
        """
        watch = self._store.watch(PREFIX, is_prefix=True, from_revision=request.from_revision)
        async with watch as batches:
            async for batch in batches:
                if not link.is_open:
                    return
                if shown := tuple(each for each in batch.changes if each.key.startswith(VIEWED)):
                    protocol.send(link, protocol.Changes(WatchBatch(batch.revision, shown)))

    async def _beat(self, link: Link, record: AppRouterRecord) -> None:
        """Show that the watch is alive, until the router is removed or stops reading."""
        context = self._context
        with suppress(ConnectionError):
            while (
                context.view().app_routers.get(record.name) == record
                and link.transport.get_write_buffer_size() < protocol.REPLY_BYTES_MAX
            ):
                protocol.send(link, Value())
                await context.clock.sleep(context.policy.ttl_s / BEATS_PER_LEASE)
        link.abort()
