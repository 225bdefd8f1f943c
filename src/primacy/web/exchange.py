"""Parse HTTP bodies and query parameters, encode responses, and map errors to status codes."""

import asyncio
from collections.abc import Awaitable
from contextlib import AbstractContextManager
from http import HTTPStatus

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive

from primacy.cluster.control.answers import Problem
from primacy.cluster.control.audit import acting
from primacy.cluster.control.bodies import Count, Parameter
from primacy.errors import (
    Conflict,
    NotFound,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
    Withdrawn,
)
from primacy.web.access import Access
from primacy.web.health import FILTERS, REPLICA_CHECKS, Check, Mode
from primacy.web.lag import LagMax, lag_max

BODY_BYTES_MAX = 16 * 1024
BODY_WITHIN_S = 5.0
"""How long a body may take to arrive."""

JSON = "application/json"


class Refused(HTTPException):
    """An HTTP error with a hint for the user."""

    def __init__(self, status: HTTPStatus, error: str, hint: str) -> None:
        headers = {"WWW-Authenticate": "Bearer"} if status is HTTPStatus.UNAUTHORIZED else None
        super().__init__(status, detail=error, headers=headers)
        self.hint = hint


async def read_body(request: Request) -> bytes:
    """Read the request body, enforcing the size and time limits."""
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_WITHIN_S):
            async for piece in request.stream():
                body += piece
                if len(body) > BODY_BYTES_MAX:
                    raise Refused(
                        HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                        f"the body has more than {BODY_BYTES_MAX} bytes",
                        "Send a smaller body.",
                    )
    except TimeoutError:
        raise Refused(
            HTTPStatus.REQUEST_TIMEOUT,
            f"the body did not arrive within {BODY_WITHIN_S:.0f} s",
            "Send the body right after the headers.",
        ) from None
    except ClientDisconnect:
        raise _disconnected() from None
    return bytes(body)


def _disconnected() -> Refused:
    """Return the error for a disconnected client, so that it is not logged as a bug."""
    return Refused(HTTPStatus.REQUEST_TIMEOUT, "the client disconnected", "Try again.")


async def wait_for_disconnect(receive: Receive) -> None:
    """Wait until the client disconnects, discarding the rest of the body."""
    while (await receive())["type"] != "http.disconnect":
        continue


async def cancel_on_disconnect[T](request: Request, work: Awaitable[T]) -> T:
    """Await `work`, and cancel it if the client disconnects.

    As with Ctrl-C on the command line, an abandoned request must not take effect later. Read the
    body before calling this.
    """

    async def outcome() -> T | PrimacyError:
        try:
            return await work
        except PrimacyError as error:  # Keeps it out of an ExceptionGroup.
            return error

    async with asyncio.TaskGroup() as tasks:
        working = tasks.create_task(outcome())
        disconnect = tasks.create_task(wait_for_disconnect(request.receive))
        await asyncio.wait((working, disconnect), return_when=asyncio.FIRST_COMPLETED)
        working.cancel()
        disconnect.cancel()
    if working.cancelled():
        raise _disconnected()
    result = working.result()
    if isinstance(result, PrimacyError):
        raise result
    return result


def as_response(answer: msgspec.Struct, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return Response(msgspec.json.encode(answer), status_code=status, media_type=JSON)


def of_error(_request: Request, error: Exception) -> Response:
    """Starlette's exception handler for `PrimacyError`."""
    if not isinstance(error, PrimacyError):
        raise error
    return as_response(Problem(error=error.what, hint=error.hint), _status_of(error))


def _status_of(error: PrimacyError) -> HTTPStatus:
    match error:
        case NotFound():
            return HTTPStatus.NOT_FOUND
        case Rejected():
            return HTTPStatus.BAD_REQUEST
        case Conflict() | Withdrawn():
            return HTTPStatus.CONFLICT
        case OutcomeUnknown():
            return HTTPStatus.ACCEPTED
        case Unavailable() | _:
            return HTTPStatus.SERVICE_UNAVAILABLE


def of_http_error(_request: Request, error: Exception) -> Response:
    """Starlette's exception handler for `Refused` and for its own errors, such as 404."""
    if not isinstance(error, HTTPException):
        raise error
    hint = error.hint if isinstance(error, Refused) else "See /openapi.json."
    response = as_response(Problem(error=error.detail, hint=hint), HTTPStatus(error.status_code))
    response.headers.update(error.headers or {})
    return response


def path_of(request: Request) -> str:
    """Return the path from the request line. `request.url` also depends on the Host header."""
    path: str = request.scope["path"]
    return path


def lag_of(request: Request) -> LagMax | None:
    """Return a health check's limit on the replica's lag, or None if the request sets none."""
    text = request.query_params.get("lag")
    return None if text is None else lag_max(text)


def mode_of(request: Request) -> Mode:
    """Return whether lag counts what the replica has applied or, for `write`, received."""
    match request.query_params.get("mode", "apply"):
        case "apply":
            return "apply"
        case "write":
            return "write"
        case other:
            raise Rejected(f"mode={other[:40]!r} is not valid", hint="Use apply or write.")


def check_filters(request: Request, check: Check) -> None:
    """Refuse filters that would be ignored, which would send clients to unintended nodes."""
    for name in request.query_params:
        is_tag = check is Check.HEALTH and name.startswith("tag_")
        if is_tag or (check in REPLICA_CHECKS and name not in FILTERS):
            raise Rejected(
                f"the filter {name[:40]!r} is not supported",
                hint=f"Replica checks accept {', '.join(FILTERS)}.",
            )


def wants_streaming(request: Request) -> bool:
    """Whether the request requires that the replica is receiving and applying the log."""
    state = request.query_params.get("replication_state")
    if state not in (None, "streaming"):
        raise Rejected("this replication_state is not supported", hint="Use streaming.")
    return state is not None


def query_value(request: Request, parameter: Parameter) -> int | str | None:
    """Return the value of an operation's query parameter. Raises `Rejected` if it is invalid."""
    if isinstance(parameter, Count):
        return count_of(request, parameter.name, default=parameter.default, most=parameter.maximum)
    text = request.query_params.get(parameter.name)
    if not text and parameter.hint_if_missing:
        raise Rejected(f"no {parameter.name} is given", hint=parameter.hint_if_missing)
    return text


def count_of(request: Request, name: str, *, default: int, most: int) -> int:
    text = request.query_params.get(name, str(default))
    if text.isascii() and text.isdigit() and len(text) <= len(str(most)) and 1 <= int(text) <= most:
        return int(text)
    raise Rejected(f"{name}={text[:40]!r} is not a number from 1 to {most}", hint="Correct it.")


def as_client(request: Request, access: Access, action: str) -> AbstractContextManager[None]:
    """Attribute changes to the request's client in the cluster's history."""
    who = f"HTTP client {request.client.host if request.client else 'unknown'}"
    name = access.token_name(request.headers.get("authorization"))
    return acting(f"{who} with the token {name}" if name else who, action)
