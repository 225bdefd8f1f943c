"""Serves the etcd API over gRPC on one connection.

grpclib is used because its connections are asyncio protocols. They can share a port with the JSON
gateway and use primacy's TLS layer, with its identities and certificate reloading.
"""

import asyncio
import struct
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError
from grpclib.const import Cardinality, Handler
from grpclib.encoding.base import CodecBase
from grpclib.protocol import H2Protocol
from grpclib.server import Server, Stream
from hyperframe.frame import GoAwayFrame

from primacy.gateway.etcd.failures import Failure, invalid, no_such_call, unsupported
from primacy.gateway.etcd.messages import Message
from primacy.gateway.etcd.service import REQUEST_BYTES_MAX, Method, Service
from primacy.net.tls import Identity

GO_AWAY = GoAwayFrame(last_stream_id=2**31 - 1).serialize()
"""The HTTP/2 frame that asks a client to use a new connection for new calls.

It is written directly to the socket, because h2 would then refuse to finish the open calls.
"""

_PREFIX = struct.Struct(">?I")
"""What precedes each gRPC message: whether it is compressed, and its length."""


class _Codec(CodecBase):
    __content_subtype__ = "proto"

    def encode(self, message: Message, _message_type: Message) -> bytes:
        return bytes(message.SerializeToString())

    def decode(self, data: bytes, message_type: Message) -> Message:
        try:
            return message_type.FromString(data)
        except DecodeError as error:
            raise invalid("the request is not a valid protobuf message") from error


class _Routes(dict[str, Handler]):
    """Answers an unknown method with an error that names it."""

    def get(self, path: str, _default: Any = None) -> Handler:
        async def refuse(_stream: object) -> None:
            raise no_such_call(path)

        return super().get(path) or Handler(refuse, Cardinality.STREAM_STREAM, None, None)


class _Protocol(H2Protocol):
    """Finishes the calls in progress after a graceful GOAWAY, and lets the client hang up.

    h2 would refuse to send anything more, and grpclib would cancel the calls.
    """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        handlers = self.connection._connection._frame_dispatch_table  # noqa: SLF001 - no hook.
        terminate = handlers[GoAwayFrame]
        # Ignore a GOAWAY without an error. The two lists are h2's frames to send and its events.
        handlers[GoAwayFrame] = lambda frame: terminate(frame) if frame.error_code else ([], [])


class GrpcConnection(Server):
    """A grpclib server for a single accepted connection."""

    def __init__(self, service: Service, peer: Identity | None) -> None:
        super().__init__([], codec=_Codec())
        self._service = service
        self._peer = peer
        self._mapping = _Routes()
        for method in service.methods:  # On the wire, a unary call is a stream of one message.
            handler = Handler(partial(self._call, method), Cardinality.STREAM_STREAM, None, None)
            self._mapping[f"/etcdserverpb.{method.rpc}"] = handler

    def protocol(self) -> asyncio.Protocol:
        made = self._protocol_factory()
        return _Protocol(made.handler, made.config, made.h2_config)

    async def _call(self, method: Method, stream: Stream[Message, Message]) -> None:
        requires_leader = stream.metadata is not None and stream.metadata.get("hasleader") == "true"
        async with aclosing(self._requests(method, stream)) as requests:
            await self._service.call(
                method, self._peer, requests, stream.send_message, requires_leader=requires_leader
            )

    async def _requests(
        self, method: Method, stream: Stream[Message, Message]
    ) -> AsyncGenerator[Message]:
        raw = stream._stream  # noqa: SLF001 - recv_message() has no size limit.
        while prefix := await raw.recv_data(_PREFIX.size):
            is_compressed, size = _PREFIX.unpack(prefix)
            if is_compressed:
                raise unsupported("compression")
            if size > REQUEST_BYTES_MAX:
                raise Failure.TOO_LARGE.error()
            yield self._codec.decode(await raw.recv_data(size), method.request_type)
