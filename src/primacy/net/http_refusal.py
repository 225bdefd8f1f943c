"""Tell a client of HTTP/1.1 or gRPC why it is refused, without a server for either."""

import asyncio
import json
from importlib.util import find_spec
from typing import cast
from urllib.parse import quote

lazy from h2 import config, connection, events, exceptions
lazy from h2.connection import H2Connection

HTTP2_START = b"PRI"
"""The start of HTTP/2's connection preface, and so of every gRPC connection."""
LINGER_S = 2.0
"""How long the connection stays open. Closing it with unread input would discard the answer."""
_PERMISSION_DENIED = 7


class HttpRefusal(asyncio.Protocol):
    """Answers requests with `message`."""

    def __init__(self, message: str) -> None:
        self._message = message
        self._is_new = True
        self._grpc: H2Connection | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(LINGER_S, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        is_new, self._is_new = self._is_new, False
        if self._grpc is not None or (is_new and data.startswith(HTTP2_START) and find_spec("h2")):
            self._answer_grpc(data)
        elif is_new:
            # Clients of etcd read `error` and `code`, and those of libSQL `message`.
            text = self._message
            body = json.dumps({"error": text, "message": text, "code": _PERMISSION_DENIED})
            head = f"Content-Type: application/json\r\nContent-Length: {len(body)}"
            answer = f"HTTP/1.1 403 Forbidden\r\n{head}\r\nConnection: close\r\n\r\n{body}"
            self._transport.write(answer.encode())

    def _answer_grpc(self, data: bytes) -> None:
        if self._grpc is None:
            self._grpc = connection.H2Connection(config.H2Configuration(client_side=False))
            self._grpc.initiate_connection()
        headers = [
            (":status", "200"),
            ("content-type", "application/grpc"),
            ("grpc-status", str(_PERMISSION_DENIED)),
            ("grpc-message", quote(self._message, safe=" ")),
        ]
        try:
            for event in self._grpc.receive_data(data):
                if isinstance(event, events.RequestReceived):
                    self._grpc.send_headers(event.stream_id, headers, end_stream=True)
        except exceptions.ProtocolError:
            self._transport.abort()
        else:
            self._transport.write(self._grpc.data_to_send())
