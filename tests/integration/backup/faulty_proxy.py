"""An HTTP proxy on loopback that delays, refuses, cuts off or holds requests to an object store."""

import http.client
import threading
import time
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote


class Proxy(ThreadingHTTPServer):
    """`fault(method, path)` returns a status, "hang", "drop", "cut", "lose-reply" or None."""

    request_queue_size = 128

    def __init__(self, upstream):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream, self.delay_s, self.fault = upstream, 0.0, lambda method, path: None
        self.requests, self.is_closing = [], threading.Event()

    def handle_error(self, request, client_address):
        """Clients hang up on purpose."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def relay(self):
        proxy, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        proxy.requests.append((self.command, unquote(self.path)))
        time.sleep(proxy.delay_s)
        fault = proxy.fault(self.command, unquote(self.path))
        if isinstance(fault, int):
            error = b"<Error><Code>SlowDown</Code></Error>"
            return self.reply(fault, [("Content-Length", len(error))], error)
        if fault in ("hang", "drop"):
            proxy.is_closing.wait(None if fault == "hang" else 0)
            self.close_connection = True
            return None
        with closing(http.client.HTTPConnection(proxy.upstream, timeout=60)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            data = response.read()
        headers = dict(response.getheaders())
        if headers.pop("Transfer-Encoding", None):
            headers["Content-Length"] = len(data)
        self.close_connection = fault is not None
        if fault != "lose-reply":
            self.reply(response.status, headers.items(), data[: len(data) // 2] if fault else data)
        return None

    def reply(self, status, headers, data):
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        with suppress(OSError):
            self.end_headers()
            self.wfile.write(data * (self.command != "HEAD"))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815 - the base class fixes them.


@contextmanager
def proxied(url):
    """Yield the proxy, and `url` with the proxy as its endpoint."""
    prefix, _, upstream = url.partition("endpoint=http://")
    with Proxy(upstream) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield proxy, f"{prefix}endpoint=http://127.0.0.1:{proxy.server_port}"
        finally:
            proxy.is_closing.set()
            proxy.shutdown()
