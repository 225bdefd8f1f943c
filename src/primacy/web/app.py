"""The ASGI application that serves health checks, metrics and operator requests.

The requests are defined in `cluster.control.operations`. docs/reference/api.md lists all routes.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from primacy.cluster.control.answers import Problem
from primacy.cluster.control.requests import ControlContext
from primacy.engines.api import Capabilities
from primacy.errors import PrimacyError
from primacy.telemetry import Event, Sink
from primacy.web import metrics
from primacy.web.access import Access
from primacy.web.collector import FactCollector
from primacy.web.exchange import (
    JSON,
    as_client,
    as_response,
    check_filters,
    lag_of,
    mode_of,
    of_error,
    of_http_error,
    path_of,
    wants_streaming,
)
from primacy.web.facts import Facts
from primacy.web.health import PATHS, REPLICA_CHECKS, Check, evaluate
from primacy.web.lab.routes import lab_routes
from primacy.web.logs import LOGS, LogReader, served_from
from primacy.web.openapi import SERVED_OPERATIONS, document
from primacy.web.operations import Endpoint, Operations

METRICS_KEPT_S = 0.25
"""How long metrics are cached. It is much shorter than any usual scrape interval."""

CHECK_METHODS = ("GET", "HEAD", "OPTIONS")


class Api:
    """The endpoints of one agent."""

    def __init__(
        self,
        *,
        context: ControlContext,
        collector: FactCollector,
        capabilities: Capabilities,
        access: Access,
        events: Sink,
        logs: LogReader | None = None,
    ) -> None:
        # Without a reader, the request for logs answers that this server keeps none.
        self._logs = LOGS if logs is None else served_from(logs)
        self._context = context
        self._collector = collector
        self.operations = Operations(
            context=context,
            node=collector.node,
            capabilities=capabilities,
            access=access,
            events=events,
        )
        self._events = events
        self._document = msgspec.json.encode(document())
        self._metrics_lock = asyncio.Lock()
        self._metrics = b""
        self._metrics_until_s = float("-inf")

    def application(self, pages: Sequence[Route] = ()) -> Starlette:
        application = Starlette(
            routes=[
                Route(path, endpoint, methods=list(methods))
                for path, (methods, endpoint) in self.routes().items()
            ]
            + list(pages),
            exception_handlers={
                PrimacyError: of_error,
                HTTPException: of_http_error,
                Exception: self._handle_bug,
            },
        )
        application.router.routes += lab_routes(self.operations.admit_reader)
        application.router.redirect_slashes = False  # A redirect would trust the Host header.
        return application

    def routes(self) -> dict[str, tuple[Sequence[str], Endpoint]]:
        """Return the methods and the endpoint of each path."""
        routes: dict[str, tuple[Sequence[str], Endpoint]] = {
            **dict.fromkeys(PATHS, (CHECK_METHODS, self.health)),
            "/metrics": (("GET",), self.guarded(self.metrics)),
            "/openapi.json": (("GET",), self.guarded(self.openapi)),
        }
        for operation in SERVED_OPERATIONS:
            served = self._logs if operation is LOGS else operation
            endpoint = partial(self.operations.serve, served)
            routes[operation.path] = ((operation.method,), self.guarded(endpoint))
        return routes

    def guarded(self, endpoint: Endpoint) -> Endpoint:
        """Require the token if reads are protected, and name the caller in the history."""

        async def handle(request: Request) -> Response:
            self.operations.admit_reader(request)
            with as_client(request, self.operations.access, f"{request.method} {path_of(request)}"):
                return await endpoint(request)

        return handle

    # ---- Health checks and monitoring

    async def health(self, request: Request) -> Response:
        check = PATHS[path_of(request)]
        check_filters(request, check)
        streaming = check in REPLICA_CHECKS and wants_streaming(request)
        lag = lag_of(request)
        mode = mode_of(request)
        verdict = evaluate(
            check,
            await self._facts_for(check),
            lag=lag,
            mode=mode,
            streaming=streaming,
            tag=request.query_params.get("tag", ""),
        )
        status = HTTPStatus.OK if verdict.is_ok else HTTPStatus.SERVICE_UNAVAILABLE
        if request.method != "GET":
            return Response(status_code=status)
        return as_response(verdict, status)

    async def _facts_for(self, check: Check) -> Facts:
        """Collect the node's state, asking the router or the store only if `check` needs it."""
        if check is Check.ROUTER:
            return await self._collector.facts_with_router()
        if check is Check.READINESS or (check is Check.LIVENESS and self._collector.is_witness):
            return await self._collector.facts_with_member()
        return self._collector.facts()

    async def metrics(self, _request: Request) -> Response:
        """Serve the metrics, cached because rendering them holds the GIL for milliseconds.

        Requests wait for a refresh in progress, since the previous result may be arbitrarily old.
        """
        clock = self._context.clock
        async with self._metrics_lock:
            if clock.now_s() >= self._metrics_until_s:
                facts = await self._collector.all_facts()
                count = len(self._context.roster.data_nodes)
                self._metrics = metrics.exposition(replace(facts, data_node_count=count))
                self._metrics_until_s = clock.now_s() + METRICS_KEPT_S
            return Response(self._metrics, headers={"Content-Type": metrics.CONTENT_TYPE})

    async def openapi(self, _request: Request) -> Response:
        return Response(self._document, media_type=JSON)

    def _handle_bug(self, request: Request, error: Exception) -> Response:
        """Log an unexpected exception, and answer with status 500."""
        self._events(Event("api-failed", {"path": path_of(request), "reason": repr(error)}))
        problem = Problem(
            error=f"this is a bug in primacy: {type(error).__name__}: {error}",
            hint="The agent's log has an api-failed event for it.",
        )
        return as_response(problem, HTTPStatus.INTERNAL_SERVER_ERROR)
