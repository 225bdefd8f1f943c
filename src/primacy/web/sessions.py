"""The operator request for the sessions of all routers. See `cluster.control.operations`.

The routers are asked through the store, which also reaches those on application hosts.

The question is a *survey*. Each router answers it with one or more *pages* of sessions, and marks
the last one.
"""

import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress

from msgspec import structs

from primacy.clock import Clock
from primacy.cluster.control.answers import Answer
from primacy.cluster.control.bodies import EmptyQuery
from primacy.cluster.control.operations import Operation
from primacy.cluster.control.requests import ControlContext
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read, read_prefix
from primacy.errors import PrimacyError
from primacy.replication.records import (
    APP_ROUTERS_PREFIX,
    PRIMARY_KEY,
    AppRouterRecord,
    PrimaryRecord,
    encoded,
)
from primacy.routing.remote.protocol import router_id
from primacy.routing.reports import (
    ANSWERS_PREFIX,
    SURVEY_S_MAX,
    SURVEYS_PREFIX,
    Page,
    SessionReport,
    Survey,
)

FIRST_PAGE_S = 3.0
"""A router that has not begun to answer by then counts as silent."""
NEXT_PAGE_S = 12.0
"""The longest wait for a further page, counted from the last one of any router."""
POLL_S = 0.05


class SessionAnswer(SessionReport, frozen=True, kw_only=True):
    router: str
    """A node, or `app:NAME` for a router on an application's host."""


class RouterAnswer(Answer, frozen=True, kw_only=True):
    router: str
    mode: str | None
    """`session` or `tcp`. None if the router did not answer."""
    tcp_connections: int
    """In `tcp` mode, the connections that pass through it, including those of other routers."""
    problem: str
    """Why its part of the answer is missing or incomplete."""


class SessionsAnswer(Answer, frozen=True, kw_only=True):
    """The open sessions of all routers, and what a switchover would do."""

    primary: str | None
    sessions: list[SessionAnswer]
    emptied_tables: list[str]
    """The tables whose rows a change of primary would lose. Only session mode lists them."""
    routers: list[RouterAnswer]


async def read_sessions(context: ControlContext) -> SessionsAnswer:
    store = context.store
    applications = await read_prefix(store, APP_ROUTERS_PREFIX, AppRouterRecord)
    routers = [*context.roster.members, *map(router_id, applications)]
    pages = await _survey(store, context.clock, routers, wants_sessions=True)
    primary = (await read(store, PRIMARY_KEY, PrimaryRecord))[0]
    sessions = [
        SessionAnswer(router=router, **structs.asdict(session))
        for router, router_pages in pages.items()
        for page in router_pages
        for session in page.sessions
    ]
    return SessionsAnswer(
        primary=primary.node if primary else None,
        sessions=sorted(sessions, key=lambda s: (s.router, s.user, s.database, s.client)),
        emptied_tables=sorted(
            t for router_pages in pages.values() for p in router_pages for t in p.emptied_tables
        ),
        routers=[_router_answer(router, router_pages) for router, router_pages in pages.items()],
    )


async def examine_stored_code(store: Store, clock: Clock) -> None:
    """Have the primary's router examine the database's stored code again, ignoring errors.

    The router records which of that code prevents it from moving a session to another server.
    """
    with suppress(PrimacyError):
        if primary := (await read(store, PRIMARY_KEY, PrimaryRecord))[0]:
            await _survey(store, clock, [primary.node], wants_sessions=False)


def _router_answer(router: str, pages: list[Page]) -> RouterAnswer:
    if not pages or not pages[-1].is_last:
        problem = "it stopped answering" if pages else "it did not answer"
        return RouterAnswer(router=router, mode=None, tcp_connections=0, problem=problem)
    last = pages[-1]
    mode = "tcp" if last.is_tcp else "session"
    return RouterAnswer(
        router=router, mode=mode, tcp_connections=last.connections, problem=last.problem
    )


async def _survey(
    store: Store, clock: Clock, routers: Collection[str], *, wants_sessions: bool
) -> Mapping[str, list[Page]]:
    """Return each router's pages. The request and the answers disappear with their lease."""
    name, lease = secrets.token_hex(8), await store.grant(SURVEY_S_MAX + NEXT_PAGE_S)
    try:
        request = encoded(Survey(lease=lease.lease, wants_sessions=wants_sessions))
        await store.txn(Txn(then=(Put(SURVEYS_PREFIX + name, request, lease.lease),)))
        began_s = progress_s = clock.now_s()
        count = 0
        while True:
            await clock.sleep(max(POLL_S, (clock.now_s() - began_s) / 10))
            stored = await read_prefix(store, f"{ANSWERS_PREFIX}{name}/", Page)
            pages = {
                r: [p for key, p in stored.items() if key.startswith(f"{r}/")] for r in routers
            }
            now_s = clock.now_s()
            progress_s, count = now_s if len(stored) > count else progress_s, len(stored)
            is_awaited = (
                (not router_pages[-1].is_last and now_s - progress_s < NEXT_PAGE_S)
                if router_pages
                else now_s - began_s < FIRST_PAGE_S
                for router_pages in pages.values()
            )
            if not any(is_awaited) or now_s - began_s > SURVEY_S_MAX:
                return pages
    finally:
        with suppress(PrimacyError):
            await store.revoke(lease.lease)


SESSIONS = Operation(
    name="sessions",
    method="GET",
    path="/sessions",
    summary="List the routers' sessions, and whether a switchover would move them.",
    body=EmptyQuery,
    answer=SessionsAnswer,
    run=lambda call, _: read_sessions(call.context),
    returns_user_data=True,
)
