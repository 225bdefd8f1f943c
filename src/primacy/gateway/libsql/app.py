"""The ASGI application of the gateway: routes, authentication and request limits.

A response is sent only after all its statements have finished, because some clients treat the
first row of a cursor as proof that a write was committed.

*Hrana* is libSQL's protocol of SQL over HTTP. One HTTP request has a *pipeline* of requests for one
*stream*, or database session. The response has a *baton*, which the client sends to continue that
stream (`pool.py`). A *cursor* is a batch whose results are written as lines of JSON.

The `Pool` keeps this process's streams, and the `Relay` forwards a request whose baton belongs to
another process. Each request of a pipeline has one result.
"""

import asyncio
import base64
from collections.abc import Iterator
from http import HTTPStatus

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from primacy import driver
from primacy.driver.retry import RETRYABLE
from primacy.errors import MAY_STILL_APPLY
from primacy.gateway.libsql import messages as m
from primacy.gateway.libsql.idempotency import run_once
from primacy.gateway.libsql.messages import HttpError, Json
from primacy.gateway.libsql.pool import Login, Pool
from primacy.gateway.libsql.relay import Call, Relay, Reply
from primacy.net.allowed import HINT, AllowedClients, refusal_for
from primacy.net.proxy import Ends
from primacy.net.unix_users import STATE_KEY, UNIX_USERS_HINT

BODY_BYTES_MAX = 16 << 20
UPLOAD_BYTES_MAX = 128 << 20
"""The limit for all request bodies that are being received at one time."""
BODY_WITHIN_S = 30.0
TOKEN_CHARS_MAX = 2000


class Gateway:
    """Answers Hrana requests with the connections of a pool."""

    def __init__(
        self, pool: Pool, relay: Relay | None = None, clients: AllowedClients | None = None
    ) -> None:
        self._clients = clients or AllowedClients(None)
        self._pool = pool
        self._relay = relay
        self._upload_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            reply = await self._route(Request(scope, receive))
        except (HttpError, driver.Error) as error:
            reply = _refusal(error)
        except ClientDisconnect:
            return
        except asyncio.CancelledError:  # uvicorn would answer with 500, even after a commit.
            unknown = driver.OutcomeUnknown(
                "the node stopped serving during this request",
                hint=MAY_STILL_APPLY,
            )
            await _response(_refusal(unknown))(scope, receive, send)
            raise
        await _response(reply)(scope, receive, send)

    async def _route(self, request: Request) -> Reply:
        client, server = request.scope.get("client"), request.scope.get("server")
        if client and server and not self._clients.admits(Ends(client, server)):
            raise _error(HTTPStatus.FORBIDDEN, f"{refusal_for(client[0])}. {HINT}")
        if "origin" in request.headers:  # Any web page could otherwise reach a local cluster.
            raise _error(HTTPStatus.FORBIDDEN, "Requests from web browsers are not accepted.")
        match request.method, request.scope["path"].strip("/"):
            case "GET" | "HEAD", "v2" | "v3" | "health":
                return Reply(HTTPStatus.OK, b"")
            case "POST", ("v2/pipeline" | "v3/pipeline" | "v3/cursor") as path:
                if reason := request.scope.get("state", {}).get(STATE_KEY):
                    raise _error(HTTPStatus.FORBIDDEN, f"{reason}. {UNIX_USERS_HINT}")
                call = Call(
                    is_cursor=path == "v3/cursor",
                    authorization=request.headers.get("authorization", ""),
                    idempotency_key=request.headers.get("idempotency-key"),
                    body=await self._body(request),
                )
                return await self.answer(call)
            case _:
                raise _error(HTTPStatus.NOT_FOUND, "Send SQL with POST /v3/pipeline.")

    async def answer(self, call: Call) -> Reply:
        """Run a request here, or in the process that holds its stream."""
        try:
            pipeline = _pipeline(call)
            if self._relay and (reply := await self._relay.forward(pipeline.baton or "", call)):
                return reply
            head, results = await self._run(call, pipeline)
        except (HttpError, driver.Error) as error:
            return _refusal(error)
        if call.is_cursor:
            # `_pipeline` has turned a cursor into a pipeline with one batch.
            entries = _cursor_entries(head, results[0]["response"]["result"])
            return Reply(HTTPStatus.OK, msgspec.json.Encoder().encode_lines(entries))
        return Reply(HTTPStatus.OK, msgspec.json.encode(head | {"results": results}))

    async def _body(self, request: Request) -> bytes:
        body = bytearray()
        try:
            async with asyncio.timeout(BODY_WITHIN_S):
                async for chunk in request.stream():
                    body += chunk
                    self._upload_bytes += len(chunk)
                    if len(body) > BODY_BYTES_MAX:
                        message = f"A request is limited to {BODY_BYTES_MAX >> 20} MiB."
                        raise _error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)
                    if self._upload_bytes > UPLOAD_BYTES_MAX:
                        raise driver.Unavailable("too many large requests", hint="Try again later.")
            return bytes(body)
        except TimeoutError as error:
            raise _error(HTTPStatus.REQUEST_TIMEOUT, "The body arrived too slowly.") from error
        finally:
            self._upload_bytes -= len(body)

    async def _run(self, call: Call, pipeline: m.Pipeline) -> tuple[Json, list[Json]]:
        """Return the head of the response, with the next baton, and each request's result."""
        login = _login(call.authorization)
        baton = pipeline.baton or ""
        key = call.idempotency_key
        # Python's libsql can recover from a lost stream only by a ROLLBACK that succeeds. Such a
        # request therefore gets a new stream, for which the baton is empty.
        gives_up = self._pool.has_expired(login, baton) and _is_rollback(pipeline.requests)
        stream = await self._pool.take(login, "" if gives_up else baton)
        try:
            if gives_up:
                # Give the ROLLBACK an empty transaction to end.
                await stream.connection.begin(read_only=True)
            if key is None:
                results = await stream.run(pipeline.requests)
            else:
                results = await run_once(stream, pipeline.requests, user=login.user, key=key)
        except BaseException:
            await self._pool.discard(stream.connection)
            raise
        return {"baton": await self._pool.put_back(login, stream), "base_url": None}, results


def _pipeline(call: Call) -> m.Pipeline:
    try:
        if not call.is_cursor:
            return msgspec.json.decode(call.body, type=m.Pipeline)
        cursor = msgspec.json.decode(call.body, type=m.CursorRequest)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise _error(HTTPStatus.BAD_REQUEST, f"Invalid request: {error}") from error
    return m.Pipeline([m.Batch(cursor.batch)], cursor.baton)


def _refusal(error: HttpError | driver.Error) -> Reply:
    if isinstance(error, HttpError):
        return Reply(error.status, msgspec.json.encode({"message": str(error), "code": error.code}))
    is_temporary = isinstance(error, RETRYABLE)
    status = HTTPStatus.SERVICE_UNAVAILABLE if is_temporary else HTTPStatus.BAD_REQUEST
    return Reply(status, msgspec.json.encode(m.encode_error(error)))


def _response(reply: Reply) -> Response:
    return Response(reply.body, reply.status, media_type="application/json" if reply.body else None)


def _login(header: str) -> Login:
    """Read `USER:PASSWORD` from an Authorization header, as a bearer token or in Basic form."""
    scheme, _, token = header.encode("latin-1").partition(b" ")
    try:
        if len(token) > TOKEN_CHARS_MAX:
            raise ValueError(f"it has more than {TOKEN_CHARS_MAX} characters")
        text = (base64.b64decode(token) if scheme.lower() == b"basic" else token).decode()
    except ValueError as error:
        raise _error(HTTPStatus.UNAUTHORIZED, f"Invalid token: {error}") from error
    user, colon, password = text.partition(":")
    return Login(user if colon else "", password)  # A bare secret must not be logged as a name.


def _is_rollback(requests: list[m.Request]) -> bool:
    """Whether the first statement of the pipeline is ROLLBACK."""
    match requests:
        case [m.Execute(first) | m.Batch(m.Steps([m.Step(first), *_])), *_]:
            return (first.sql or "").strip("; \n").upper() == "ROLLBACK"
        case _:
            return False


def _cursor_entries(head: Json, batch: Json) -> Iterator[Json]:
    yield head
    for step, result in enumerate(batch["step_results"]):
        if result is not None:
            yield {"type": "step_begin", "step": step, "cols": result.pop("cols")}
            yield from ({"type": "row", "row": row} for row in result.pop("rows"))
            yield {"type": "step_end", **result}
        elif error := batch["step_errors"][step]:
            yield {"type": "step_error", "step": step, "error": error}


def _error(status: HTTPStatus, message: str) -> HttpError:
    return HttpError(status, status.name, message)
