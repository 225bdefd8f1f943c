"""Serves the etcd API as JSON over HTTP/1.1, like etcd's gRPC gateway."""

import asyncio
import json
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing

from aiohttp import web
from google.protobuf import json_format
from grpclib import GRPCError, Status

from primacy.gateway.etcd.failures import Failure, invalid, no_such_call
from primacy.gateway.etcd.messages import Message
from primacy.gateway.etcd.service import (
    REQUEST_BYTES_MAX,
    REQUEST_WITHIN_S,
    VERSION,
    Method,
    Service,
)
from primacy.net.tls_transport import identity_of

_PATH_PREFIX = re.compile(r"^/v3(alpha|beta)?/(kv/(?=lease/))?")
"""The API version, and the `kv/` that older clients put before `lease/`."""
_HTTP_STATUS = {
    Status.UNAUTHENTICATED: 401,
    Status.PERMISSION_DENIED: 403,
    Status.NOT_FOUND: 404,
    Status.FAILED_PRECONDITION: 412,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.UNIMPLEMENTED: 501,
    Status.UNAVAILABLE: 503,
}


async def handle(service: Service, request: web.BaseRequest) -> web.StreamResponse:
    """Answer one HTTP request. An error in a stream that has begun becomes its last line."""
    if request.path == "/version":
        return web.json_response({"etcdserver": VERSION, "etcdcluster": "3.4.0"})
    if request.path == "/health":
        return await _health(service)
    stream = web.StreamResponse(headers={"Content-Type": "application/json"})
    try:
        return await _call(service, request, stream)
    except GRPCError as error:
        code = error.status.value
        status = _HTTP_STATUS.get(error.status, 400)
        if not stream.prepared:
            body = {"error": error.message, "message": error.message, "code": code}
            return web.json_response(body, status=status)
        details = {"grpc_code": code, "http_code": status, "message": error.message}
        await stream.write(_line({"error": details}))
    except ConnectionError:
        pass  # The client has left.
    return stream


async def _call(
    service: Service, request: web.BaseRequest, stream: web.StreamResponse
) -> web.StreamResponse:
    """Run the method that the path names.

    A streaming method writes each response to `stream` as a line. Any other has one response, which
    becomes the body.
    """
    path = _PATH_PREFIX.sub("", request.path)
    method = next((each for each in service.methods if each.json_path == path), None)
    if method is None or request.method != "POST":
        raise no_such_call(f"{request.method} {request.path}")
    if "Origin" in request.headers or request.transport is None:
        raise Failure.DENIED.error()  # A web page must not write to a store on loopback.
    unary = web.Response(content_type="application/json")

    async def send(response: Message) -> None:
        fields = json_format.MessageToDict(response, preserving_proto_field_name=True)
        if method.is_stream:
            await stream.prepare(request)
            await stream.write(_line({"result": fields}))
        else:
            unary.body = _line(fields)

    peer = identity_of(request.transport)
    requires_leader = request.headers.get("Grpc-Metadata-Hasleader") == "true"
    async with aclosing(_requests(method, request)) as requests:
        await service.call(method, peer, requests, send, requires_leader=requires_leader)
    return stream if method.is_stream else unary


async def _requests(method: Method, request: web.BaseRequest) -> AsyncGenerator[Message]:
    """Parse the body: one JSON object or, for a stream, several in a row."""
    if request.headers.get("Expect", "").lower() == "100-continue" and request.transport:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    try:
        async with asyncio.timeout(REQUEST_WITHIN_S):
            # JSON has keys and values in base64, which makes them a third longer.
            body = await request.clone(client_max_size=REQUEST_BYTES_MAX * 4 // 3).read()
        text = body.decode().strip() or "{}"
        while text:
            fields, end = json.JSONDecoder().raw_decode(text)
            text = text[end:].lstrip()
            if not isinstance(fields, dict) or (text and not method.is_stream):
                raise invalid("the request must be one JSON object")
            yield json_format.ParseDict(fields, method.request_type(), ignore_unknown_fields=True)
    except web.HTTPRequestEntityTooLarge as error:
        raise Failure.TOO_LARGE.error() from error
    except (ValueError, TypeError, RecursionError, json_format.ParseError) as error:
        raise invalid(f"cannot parse the request: {str(error)[:200]}") from error


async def _health(service: Service) -> web.Response:
    if await service.mirror.try_sync():
        return web.json_response({"health": "true"})
    return web.json_response({"health": "false"}, status=503)


def _line(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"
