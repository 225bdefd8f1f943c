"""Answers the operator's questions about a router's sessions, through the store.

A command such as `primacy sessions` writes a `Survey` (see `reports.py`). The first process of each
router answers with numbered pages: an empty one at once, then its sessions, and finally one marked
`is_last`. In between, it has the other processes write the pages for their sessions.

The router beside the primary also examines the database. It reports the tables that a change of
primary would empty, and *blocking code*: stored code that keeps sessions from moving.

Each process has its own block of `PAGES_PER_PROCESS` page numbers, and the last page takes the
highest number of all. `mode` is the router's session mode, or None if it only passes bytes through,
in which case the last page has just a count of connections.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched, count

import msgspec
from msgspec import structs

from primacy.coordination.api import Delete, Put, Store, Txn
from primacy.coordination.records import read
from primacy.errors import Corrupt, PrimacyError
from primacy.replication.records import encoded
from primacy.routing.moving.mode import Kept, SessionMode
from primacy.routing.reports import (
    BLOCKING_CODE_KEY,
    PAGES_PER_PROCESS,
    SURVEY_S_MAX,
    BlockingCode,
    Page,
    SessionReport,
    Survey,
    page_key,
)
from primacy.routing.session import SessionContext
from primacy.routing.siblings import Parcel
from primacy.telemetry import Event

PAGE_ITEMS = 40
TEXT_CHARS_MAX = 100
DETAIL_CHARS_MAX = 200
"""These keep a page within the size of a request from an application host's router."""
BLOCKING_CODE_MAX = 100
CODE_EVERY_S, BLOCKING_CODE_EVERY_S = 300.0, 10.0
"""How often the primary's router examines the stored code, without and with a finding."""


class Surveyor:
    def __init__(self, context: SessionContext, store: Store, mode: SessionMode | None) -> None:
        self._context = context
        self._store = store
        self._mode = mode
        context.siblings.handlers[Parcel.SURVEY] = self._answer_first_process
        self._has_blocking_code = False

    @property
    def _is_at_primary(self) -> bool:
        primary = self._context.view().primary
        return primary is not None and primary.node == self._context.here

    async def answer(self, requested: asyncio.Event) -> None:
        """Run until cancelled. The router sets `requested` when a survey appears in its view."""
        answered: set[str] = set()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await requested.wait()
                requested.clear()
                surveys = self._context.view().surveys
                for name in surveys.keys() - answered:
                    tasks.create_task(self._try_answering(name, surveys[name]))
                answered = set(surveys)

    async def follow_stored_code(self) -> None:
        """Run until cancelled, so that `status` has the finding without anyone having asked."""
        clock, checked_s = self._context.clock, float("-inf")
        while True:
            await clock.sleep(BLOCKING_CODE_EVERY_S)
            is_due = self._has_blocking_code or clock.now_s() - checked_s >= CODE_EVERY_S
            if not self._is_at_primary:
                checked_s = float("-inf")
            elif is_due:
                checked_s = clock.now_s()
                with suppress(OSError, PrimacyError):
                    await self._publish_blocking_code()

    async def _publish_blocking_code(self) -> None:
        code = await self._mode.blocking_code(self._context) if self._mode else []
        code = code[:BLOCKING_CODE_MAX]
        self._has_blocking_code = bool(code)
        if code != ((await read(self._store, BLOCKING_CODE_KEY, list[BlockingCode]))[0] or []):
            change = (
                Put(BLOCKING_CODE_KEY, msgspec.msgpack.encode(code))
                if code
                else Delete(BLOCKING_CODE_KEY)
            )
            await self._store.txn(Txn(then=(change,)))

    async def _try_answering(self, name: str, survey: Survey) -> None:
        try:
            with suppress(PrimacyError, OSError):  # The asker has gone, or notices the silence.
                async with asyncio.timeout(SURVEY_S_MAX):
                    await self._answer(name, survey)
        except Exception as error:  # noqa: BLE001 - a report must not stop the router.
            self._context.events(Event("router-session-failed", {"error": repr(error)}))

    async def _answer(self, name: str, survey: Survey) -> None:
        is_asked = survey.router in ("", self._context.here)
        if not is_asked or not (survey.wants_sessions or self._is_at_primary):
            return
        siblings, numbers = self._context.siblings, count()
        write = partial(self._write, name, survey)
        await write(next(numbers), Page())
        if survey.wants_sessions and self._mode:
            await self._list_sessions(name, survey, numbers)
            question = msgspec.msgpack.encode((name, survey))
            for index in range(1, siblings.count):
                if not await siblings.ask(index, Parcel.SURVEY, question):
                    return
        tables, problem = await self._examine_database(survey)
        for names in batched(tables, PAGE_ITEMS, strict=False):
            page = Page(emptied_tables=tuple(each[:DETAIL_CHARS_MAX] for each in names))
            await write(next(numbers), page)
        last = Page(
            connections=0 if self._mode else siblings.count_sessions(),
            is_tcp=not self._mode,
            problem=problem,
            is_last=True,
        )
        await write(siblings.count * PAGES_PER_PROCESS - 1, last)

    async def _answer_first_process(self, question: bytes) -> bytes:
        """In another process, write the pages of its sessions. No bytes mean that it has failed."""
        name, survey = msgspec.msgpack.decode(question, type=tuple[str, Survey])
        numbers = count(self._context.siblings.index * PAGES_PER_PROCESS)
        with suppress(PrimacyError, TimeoutError):
            async with asyncio.timeout(SURVEY_S_MAX):
                await self._list_sessions(name, survey, numbers)
                return b"done"
        return b""

    async def _list_sessions(self, name: str, survey: Survey, numbers: Iterator[int]) -> None:
        listed = list(self._mode.sessions if self._mode else ())
        if survey.ends:
            listed = [each for each in listed if each.comes_from(survey.ends)]
        for sessions in batched(listed, PAGE_ITEMS, strict=False):
            async with asyncio.TaskGroup() as tasks:
                reports = [tasks.create_task(_report(each, survey)) for each in sessions]
            page = Page(sessions=tuple(each.result() for each in reports))
            await self._write(name, survey, next(numbers), page)

    async def _write(self, name: str, survey: Survey, number: int, page: Page) -> None:
        put = Put(page_key(name, self._context.here, number), encoded(page), survey.lease)
        await self._store.txn(Txn(then=(put,)))

    async def _examine_database(self, survey: Survey) -> tuple[Sequence[str], str]:
        """Return the tables that a change of primary would empty, and the text of any error."""
        if not self._is_at_primary or survey.ends:
            return (), ""
        try:
            await self._publish_blocking_code()
            if self._mode is not None and survey.wants_sessions:
                return await self._mode.emptied_tables(self._context), ""
        except (OSError, Corrupt) as error:
            return (), f"it could not examine the database: {error}"[:DETAIL_CHARS_MAX]
        return (), ""


async def _report(session: Kept, survey: Survey) -> SessionReport:
    report = await (session.end() if survey.ends else session.describe())
    return structs.replace(
        report,
        user=report.user[:TEXT_CHARS_MAX],
        database=report.database[:TEXT_CHARS_MAX],
        application=report.application[:TEXT_CHARS_MAX],
        detail=report.detail[:DETAIL_CHARS_MAX],
    )
