"""The operator requests that list and end sessions. See `cluster.control.operations`.

The routers are asked through the store, which also reaches those on application hosts.

The question is a *survey*. Each router answers it with one or more *pages* of sessions, and marks
the last one.
"""

import re
import secrets
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Annotated

from msgspec import Meta, Struct, structs

from primacy.clock import Clock
from primacy.cluster.control.answers import Answer
from primacy.cluster.control.bodies import EmptyQuery
from primacy.cluster.control.operations import Operation
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.features import require_level
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read, read_prefix
from primacy.errors import PrimacyError, Rejected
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
from primacy.runtime.features import Level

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


class EndBody(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """End a client's sessions. Their open transactions are rolled back."""

    client: Annotated[
        str, Meta(min_length=1, max_length=64, description="An IP address, with or without a port.")
    ]
    router: Annotated[str, Meta(max_length=64, description="Empty for all routers.")] = ""


async def end_sessions(context: ControlContext, body: EndBody) -> SessionsAnswer:
    """Return the sessions that were ended."""
    try:
        client = str(ip_address(body.client))
    except ValueError:
        if not re.fullmatch(r"([\d.]+|\[[\da-f:.]+\]):\d+", client := body.client):
            hint = "Give the client as `primacy sessions` shows it, with or without its port."
            raise Rejected(f"{client!r} is not an IP address", hint=hint) from None
    await require_level(context.store, Level.V10, "ending sessions")
    answer = await read_sessions(context, ends=client, only=body.router)
    # A router of an earlier release on an application's host lists its sessions and ends none.
    return structs.replace(answer, sessions=[s for s in answer.sessions if s.state == "ended"])


async def read_sessions(context: ControlContext, ends: str = "", only: str = "") -> SessionsAnswer:
    store = context.store
    applications = await read_prefix(store, APP_ROUTERS_PREFIX, AppRouterRecord)
    routers = [*context.roster.members, *map(router_id, applications)]
    if only and only not in routers:
        raise Rejected(f"there is no router {only!r}", hint=f"Name one of {', '.join(routers)}.")
    survey = partial(Survey, ends=ends, router=only)
    pages = await _survey(store, context.clock, [only] if only else routers, survey)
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
            await _survey(store, clock, [primary.node], partial(Survey, wants_sessions=False))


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
    store: Store, clock: Clock, routers: Collection[str], survey: Callable[..., Survey]
) -> Mapping[str, list[Page]]:
    """Return each router's pages. The request and the answers disappear with their lease."""
    name, lease = secrets.token_hex(8), await store.grant(SURVEY_S_MAX + NEXT_PAGE_S)
    try:
        request = encoded(survey(lease=lease.lease))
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
END_SESSIONS = Operation(
    name="end_sessions",
    method="POST",
    path="/sessions/end",
    summary="End a client's sessions, and list them.",
    body=EndBody,
    answer=SessionsAnswer,
    run=lambda call, body: end_sessions(call.context, body),
    duration_max_s=lambda _: SURVEY_S_MAX,
)
