"""Serve the operator requests of `cluster.control.operations` over HTTP, and authorize them."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from primacy.cluster.control.operations import Call, Operation
from primacy.cluster.control.requests import ControlContext
from primacy.engines.api import Capabilities
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.unix_users import STATE_KEY
from primacy.telemetry import Event, Sink
from primacy.web.access import Access, Refusal
from primacy.web.exchange import (
    JSON,
    Refused,
    as_response,
    cancel_on_disconnect,
    path_of,
    query_value,
    read_body,
)

Endpoint = Callable[[Request], Awaitable[Response]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Operations:
    """Runs operator requests on behalf of one agent's HTTP clients."""

    context: ControlContext
    node: NodeId
    """The node that serves the requests."""
    capabilities: Capabilities
    access: Access
    events: Sink

    async def serve(self, operation: Operation[Any, Any], request: Request) -> Response:
        """Authorize the request, decode its input, run it and encode its answer."""
        if operation.method == "POST":
            body = await self.body(request, operation.body)
        else:
            if operation.needs_token:
                self.admit(request)
            values = {each.name: query_value(request, each) for each in operation.parameters}
            body = operation.body(**values)
        work = operation.run(Call(self.context, self.capabilities, served_by=self.node), body)
        if operation.is_withdrawn_on_disconnect:
            return as_response(await cancel_on_disconnect(request, work))
        return as_response(await work)

    # ---- Authorization

    def access_of(self, request: Request) -> Access:
        """The rules for this request's connection."""
        refusal = request.scope.get("state", {}).get(STATE_KEY, "")
        return replace(self.access, unix_user_refusal=refusal)

    def admit_reader(self, request: Request) -> None:
        """Raise `Refused` unless the client may read the cluster's state."""
        access, header = self.access_of(request), request.headers.get
        self._refuse(request, access.read_refusal(header("authorization"), header("host")))

    def admit(self, request: Request) -> None:
        """Log and raise `Refused` unless the client may change the cluster."""
        access, header = self.access_of(request), request.headers.get
        self._refuse(request, access.refusal(header("authorization"), header("host")))

    def _refuse(self, request: Request, refusal: Refusal | None) -> None:
        """Log the refusal and raise it as `Refused`. None means that the request is allowed."""
        if refusal is not None:
            status, error, hint = refusal
            self.events(Event("api-refused", {"path": path_of(request), "reason": error}))
            raise Refused(status, error, hint)

    async def body[B](self, request: Request, kind: type[B]) -> B:
        """Authorize a change and decode its JSON body."""
        self.admit(request)
        if request.headers.get("content-type", "").split(";")[0].strip().lower() != JSON:
            # A web page can send other content types to loopback without a CORS preflight.
            raise Refused(
                HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                "the body must be JSON",
                f"Send the header Content-Type: {JSON}. Use {{}} for an empty body.",
            )
        try:
            return msgspec.json.decode(await read_body(request), type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Rejected(f"the body cannot be used: {error}", hint="See /openapi.json.") from None
