"""The dashboard's routes. Those under /dashboard/api/ serve its own pages and may change."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from primacy.clock import Clock
from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.control.history import read_history
from primacy.cluster.control.status_reader import read_answer
from primacy.cluster.diagnostics import read_drills
from primacy.coordination.api import Store
from primacy.errors import Rejected
from primacy.web.access import Access
from primacy.web.dashboard import doctor
from primacy.web.dashboard.actions import Action, ActionRunner, preview
from primacy.web.dashboard.assets import static_routes
from primacy.web.dashboard.cache import Cached
from primacy.web.dashboard.largest_tables import LargestTables
from primacy.web.dashboard.node_page import NodeInfo, node_tables
from primacy.web.dashboard.panels import PANELS, Panel, Table
from primacy.web.dashboard.samples import Sampler
from primacy.web.dashboard.verdicts import can_write, is_data_safe, safeguards
from primacy.web.exchange import JSON, Refused, as_client
from primacy.web.operations import Endpoint, Operations

API = "/dashboard/api/"
TIMELINE_EPOCHS = 50


@dataclass(frozen=True, slots=True)
class Background:
    """The state that outlives requests and changes of the node list."""

    store: Store
    sampler: Sampler
    runner: ActionRunner


@asynccontextmanager
async def background(store: Store, clock: Clock) -> AsyncIterator[Background]:
    """Take samples and run actions until the block is left."""
    async with asyncio.TaskGroup() as group:
        state = Background(store, Sampler(), ActionRunner(group))
        sampling = group.create_task(state.sampler.run(store, clock))
        yield state
        sampling.cancel()
        state.runner.cancel()


class Dashboard:
    """Serves the pages and their data, under the same access rules as the management API."""

    def __init__(
        self,
        api: Operations,
        state: Background,
        nodes: Mapping[str, NodeInfo],
        panels: Sequence[Panel] = (doctor.PANEL, *PANELS),
        largest: LargestTables | None = None,
    ) -> None:
        self._largest = largest
        self._api = api
        self._context = api.context
        self._state = state
        self._nodes = nodes
        self._panels = panels
        self._status = Cached(self._read_status, api.context.clock)

    def routes(self) -> list[Route]:
        context = self._context
        reads: dict[str, Callable[[], Awaitable[object]]] = {
            "timeline": self._timeline,
            "used": self._used_panels,
            **{f"node/{name}": partial(self._node, name) for name in self._nodes},
            **{panel.name: partial(panel.read, context) for panel in self._panels},
        }
        return [
            *static_routes(),
            Route(API + "session", self._session),
            Route(API + "overview", self._overview),
            Route(API + "preview", self._preview),
            Route(API + "actions", self._start, methods=["POST"]),
            *(Route(API + name, self._cached_endpoint(read)) for name, read in reads.items()),
        ]

    async def _session(self, request: Request) -> Response:
        """Return whether a page must ask for the token. This reveals nothing about the cluster."""
        access = self._api.access_of(request)
        if access.unix_user_refusal and access.token is None:  # There is nothing to ask for.
            self._api.admit_reader(request)
        host = request.headers.get("host")
        # A refusal consists of an HTTP status, a message and a hint.
        refusal = None if access.token else access.refusal(None, host)
        return _json(
            {
                "reads_need_token": access.read_refusal(None, host) is not None,
                "changes_need_token": access.token is not None,
                "read_only_reason": refusal and f"Actions are disabled: {refusal[1]}. {refusal[2]}",
                "panels": [
                    {"name": each.name, "title": each.title, "is_optional": bool(each.is_used)}
                    for each in self._panels
                ],
            }
        )

    async def _overview(self, request: Request) -> Response:
        self._api.admit_reader(request)
        status = await self._status.get()
        return _json(
            {
                "served_by": self._api.node,
                "at_s": self._context.clock.wall_s(),
                "engine": self._api.capabilities.name,
                "position_unit": self._api.capabilities.position_unit,
                "status": status,
                "can_write": can_write(status),
                "is_data_safe": is_data_safe(status),
                "safeguards": safeguards(status),
                "read_only_reason": read_only_reason(self._api.access, request.headers),
                "nodes": self._nodes,
                "samples": list(self._state.sampler.samples),
                "operations": list(self._state.runner.operations),
            }
        )

    async def _timeline(self) -> object:
        store = self._context.store
        history = await read_history(store, limit=TIMELINE_EPOCHS)
        return {"epochs": history.epochs, "drilled": [d.epoch for d in await read_drills(store)]}

    async def _used_panels(self) -> list[str]:
        """Return the names of the optional tabs that apply to this cluster."""
        return [
            each.name for each in self._panels if each.is_used and await each.is_used(self._context)
        ]

    async def _node(self, name: str) -> list[Table]:
        status = await self._status.get()
        *tables, events = await node_tables(self._context, status, name, self._nodes[name])
        if self._largest is not None and name in self._context.roster.data_nodes:
            tables.append(await self._largest.read(status))
        return [*tables, events]

    def _cached_endpoint(self, read: Callable[[], Awaitable[object]]) -> Endpoint:
        """Make an endpoint of `read`, whose cached result all open pages share."""
        cached = Cached(read, self._context.clock)

        async def endpoint(request: Request) -> Response:
            self._api.admit_reader(request)
            return _json(await cached.get())

        return endpoint

    async def _preview(self, request: Request) -> Response:
        self._api.admit_reader(request)
        fields = {name: value for name, value in request.query_params.items() if value}
        try:
            action = msgspec.convert(fields, Action)
        except msgspec.ValidationError as error:
            raise Rejected(f"invalid action: {error}", hint="Reload the page.") from None
        return _json(preview(action, await self._status.get(), self._context.roster))

    async def _start(self, request: Request) -> Response:
        _require_same_origin(request)
        action = await self._api.body(request, Action)
        # The action outlives this request, so it uses the store connection that does too.
        context = replace(self._context, store=self._state.store)
        status = await self._read_status()
        command = preview(action, status, context.roster).command
        with as_client(request, self._api.access, f"dashboard: {command}"):
            return _json(self._state.runner.start(context, action, status))

    async def _read_status(self) -> ClusterAnswer:
        return await read_answer(self._context)


def read_only_reason(access: Access, headers: Mapping[str, str]) -> str:
    """Why no action can succeed. A missing token is no reason, since the dialog asks for it."""
    refusal = access.refusal(headers.get("authorization"), headers.get("host"))
    # A refusal consists of an HTTP status, a message and a hint.
    if refusal is None or refusal[0] != HTTPStatus.FORBIDDEN:
        return ""
    return f"Actions are disabled: {refusal[1]}."


def _require_same_origin(request: Request) -> None:
    """Refuse a request that a page of another site has sent.

    `Sec-Fetch-Site` decides if the browser sends it, because a reverse proxy may have changed
    `Host`.
    """
    site = request.headers.get("sec-fetch-site")
    origin = request.headers.get("origin")
    origin_matches = origin is None or origin.partition("://")[2] == request.headers.get("host")
    if not (origin_matches if site is None else site == "same-origin"):
        raise Refused(
            HTTPStatus.FORBIDDEN, "the request came from another site", "Use this node's dashboard."
        )


def _json(value: object) -> Response:
    headers = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
    return Response(msgspec.json.encode(value), media_type=JSON, headers=headers)
