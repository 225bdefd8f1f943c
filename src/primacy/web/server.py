"""Run the HTTP server in its own thread and event loop inside the agent's process.

The server never waits for the agent's loop: it reads the agent's latest snapshot and connects to
the store as an ordinary client. Connections, request rate, sizes and times are limited. If the
server fails or cannot listen, the failure is logged and it is restarted while the agent continues.
"""

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from http import HTTPStatus
from typing import Any, cast

import msgspec
import uvicorn
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from primacy.clock import Clock
from primacy.cluster.control.answers import Problem
from primacy.model import Address
from primacy.net.listening import BACKLOG_MAX, listen
from primacy.net.network import PLAIN, Admit, Factory, Network
from primacy.runtime import kept_listeners
from primacy.runtime.freezes import dropping_stale_input, freeze_watch
from primacy.runtime.loops import new_event_loop
from primacy.runtime.priority import share_priority
from primacy.telemetry import Event, Sink
from primacy.web.connection_limits import LimitedProtocol
from primacy.web.draining import DrainingServer
from primacy.web.exchange import as_response, wait_for_disconnect
from primacy.web.rate_limit import RateLimiter

KEEP_ALIVE_S = 15
"""An idle connection is closed after this long: longer than a load balancer's check interval."""

BROWSER_PATHS = ("/dashboard", "/lab")
BROWSER_REQUESTS_PER_S = 25.0
BROWSER_REQUESTS_MAX = 24
"""Web pages have their own queue and only part of the connections, so health checks never wait
behind them."""

HEAD_BYTES_MAX = 16 * 1024
DRAIN_WITHIN_S = 1.0
"""How long requests may go on when the agent stops. It renews its lease meanwhile.

Longer ones, such as a switchover, are then answered as still in progress.
"""
DRAIN_IDLE_S = 0.1
STOP_WITHIN_S = DRAIN_WITHIN_S + 1.0
"""How long an exiting agent waits for the HTTP thread."""

RESTART_AFTER_S = 2.0
"""The delay before restarting a server that failed or could not listen."""

Build = Callable[[], AbstractAsyncContextManager[ASGIApp]]
"""Creates and tears down the application in the HTTP thread's event loop."""


class ApiServer:
    """Supervises the HTTP thread. Call `run` in one of the agent's tasks."""

    def __init__(
        self, listen: Address, build: Build, *, clock: Clock, events: Sink, network: Network = PLAIN
    ) -> None:
        self._network = network
        self._listen = listen
        self._build = build
        self._clock = clock
        self._events = events

    async def run(self, listener: socket.socket | None = None) -> None:
        """Serve until cancelled, restarting the server after each failure.

        The first run uses and closes `listener`, if the caller has already opened the port.
        """
        while True:
            reason = await self._serve_once(listener)
            # The agent may keep a copy of the listening socket, to hand it on when it restarts by
            # `exec`. That copy would block the port, so the next run uses it.
            listener = kept_listeners.take("api")
            self._events(Event("api-stopped", {"listen": str(self._listen), "reason": reason}))
            await self._clock.sleep(RESTART_AFTER_S)

    async def _serve_once(self, listener: socket.socket | None) -> str:
        """Run the server in a new thread, and return why it has ended."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[str] = loop.create_future()

        def on_end(reason: str) -> None:
            if not ended.done():
                ended.set_result(reason)

        instance = _ServerInstance(
            self._listen, self._build, clock=self._clock, events=self._events, network=self._network
        )
        thread = threading.Thread(
            target=lambda: instance.run(
                lambda why: loop.call_soon_threadsafe(on_end, why), listener
            ),
            name="http",
            daemon=True,  # It holds nothing that must be saved.
        )
        thread.start()
        try:
            return await ended
        finally:
            instance.stop()
            await asyncio.to_thread(thread.join, STOP_WITHIN_S)


class _ServerInstance:
    """One run of the HTTP server. `run` blocks its thread until the server stops."""

    def __init__(
        self, listen: Address, build: Build, *, clock: Clock, events: Sink, network: Network = PLAIN
    ) -> None:
        self._network = network
        self._listen = listen
        self._build = build
        self._clock = clock
        self._events = events
        self._server: DrainingServer | None = None
        self._is_stopped = False
        self._protocol_factory: Factory | None = None

    def run(self, on_end: Callable[[str], object], listener: socket.socket | None) -> None:
        share_priority()
        reason = "it was stopped"
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(self._serve(listener or listen(self._listen)))
        except Exception as error:  # noqa: BLE001 - reported to the agent.
            reason = f"{type(error).__name__}: {error}"
        finally:
            on_end(reason)

    def stop(self) -> None:
        """Ask the server to drain its connections and exit. Any thread may call this."""
        self._is_stopped = True
        if self._server is not None:
            self._server.stop(within_s=DRAIN_WITHIN_S, idle_s=DRAIN_IDLE_S)

    def _protocol(self, **arguments: Any) -> asyncio.Protocol:  # Any: uvicorn's own arguments.
        """Create a connection's protocol: HTTP, inside TLS if configured, inside a filter.

        The filter drops the requests that arrived while this process was frozen. uvicorn always
        passes the same arguments, so the factory is built once.
        """
        if self._protocol_factory is None:
            http = partial(LimitedProtocol, unix_users=self._network.unix_users, **arguments)
            secured = self._network.secured(http, admit=Admit.CLIENTS, events=self._events)
            self._protocol_factory = dropping_stale_input(secured, self._events)
        return self._protocol_factory()

    async def _serve(self, listener: socket.socket) -> None:
        freeze_watch()  # Start to detect freezes of this process before the first connection.
        with listener:
            async with self._build() as app:
                self._server = DrainingServer(_settings(RateLimited(app, self._clock)))
                self._server.config.http = cast(type[asyncio.Protocol], self._protocol)
                # `stop` may have been called before the server existed.
                self._server.should_exit = self._is_stopped
                self._events(Event("api-open", {"listen": str(self._listen)}))
                await self._server.serve(sockets=[listener])


class RateLimited:
    """Middleware that limits the request rate and answers pending requests when the agent stops.

    A queued read is dropped if its client disconnects. Otherwise a load balancer that times out and
    retries would wait behind its own abandoned requests.
    """

    def __init__(self, app: ASGIApp, clock: Clock) -> None:
        self._app = app
        self._limiter = RateLimiter(clock)
        self._browser_limiter = RateLimiter(clock, per_s=BROWSER_REQUESTS_PER_S)
        self._browser_requests = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on in its turn, unless it is refused or its client has gone."""
        has_responded = False

        async def send_and_note(message: Message) -> None:
            nonlocal has_responded
            has_responded = True
            await send(message)

        is_browser = scope["path"].startswith(BROWSER_PATHS)
        if is_browser and self._browser_requests >= BROWSER_REQUESTS_MAX:
            await _refusal(HTTPStatus.TOO_MANY_REQUESTS, "Close some pages.")(scope, receive, send)
            return
        limiter = self._browser_limiter if is_browser else self._limiter
        self._browser_requests += is_browser
        try:
            # Only a read that has to queue is watched for a disconnect. Watching consumes the
            # request's input, which a change needs for its body.
            if not (limiter.has_waiters and _is_read(scope)):
                await limiter.turn()
            elif not await self._wait_for_turn(limiter, receive):
                return
            await (_oversized(scope) or self._app)(scope, receive, send_and_note)
        except asyncio.CancelledError:
            if not has_responded:
                await _shutdown_response(scope)(scope, receive, send)
            raise
        finally:
            self._browser_requests -= is_browser

    async def _wait_for_turn(self, limiter: RateLimiter, receive: Receive) -> bool:
        """Wait for the request's turn. Return False if the client disconnects first."""
        async with asyncio.TaskGroup() as tasks:
            turn = tasks.create_task(limiter.turn())
            disconnect = tasks.create_task(wait_for_disconnect(receive))
            await asyncio.wait((turn, disconnect), return_when=asyncio.FIRST_COMPLETED)
            turn.cancel()
            disconnect.cancel()
        return not turn.cancelled()


def _oversized(scope: Scope) -> Response | None:
    """Return a refusal if the URL and the headers are too long.

    h11 limits only incomplete request heads, and accepts any that arrives in one read.
    """
    size = len(scope["raw_path"]) + len(scope["query_string"])
    size += sum(len(name) + len(value) + len(": \r\n") for name, value in scope["headers"])
    if size <= HEAD_BYTES_MAX:
        return None
    hint = f"The URL and headers are limited to {HEAD_BYTES_MAX} bytes."
    return _refusal(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, hint)


def _refusal(status: HTTPStatus, hint: str) -> Response:
    return as_response(Problem(error=status.phrase.lower(), hint=hint), status)


def _is_read(scope: Scope) -> bool:
    return scope["method"] in ("GET", "HEAD", "OPTIONS")


def _shutdown_response(scope: Scope) -> Response:
    """Respond during shutdown: 503 to a read, and 202 to a change, whose outcome is unknown."""
    problem = Problem(
        error="this agent is stopping", hint="Use another node, or see `primacy history`."
    )
    return Response(
        msgspec.json.encode(problem),
        status_code=HTTPStatus.SERVICE_UNAVAILABLE if _is_read(scope) else HTTPStatus.ACCEPTED,
        media_type="application/json",
    )


def _settings(app: ASGIApp) -> uvicorn.Config:
    return uvicorn.Config(
        app,
        http=LimitedProtocol,
        ws="none",
        loop="none",
        lifespan="off",
        log_config=None,
        log_level="critical",  # Failures are logged as events instead.
        access_log=False,
        server_header=False,
        proxy_headers=False,
        backlog=BACKLOG_MAX,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=0,
        h11_max_incomplete_event_size=HEAD_BYTES_MAX,
    )
