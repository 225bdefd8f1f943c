"""ASGI and WSGI middleware that lets a visitor read their own writes from any replica.

The driver's read-your-writes tokens travel in a cookie, or in the `Primacy-Token` header. They are
signed, because an invented token would make reads wait for a transaction that never comes.
"""

import base64
import hmac
import json
import re
from collections.abc import Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from primacy.clock import Clock, SystemClock
from primacy.driver.scope import token_scope

COOKIE = "primacy_token"
HEADER = "Primacy-Token"
MAX_AGE_S = 60
"""How long a token lasts. By then, a replica that still lacks the write gets no reads."""

_COOKIE = re.compile(rf"(?:^|[;,]\s*){COOKIE}=([^;,]*)")


class _Signer:
    """Encodes the tokens, by cluster, as `PAYLOAD.SIGNATURE`. The payload is JSON in base64."""

    def __init__(self, secret: str, clock: Clock | None) -> None:
        if not secret:
            raise ValueError("the middleware needs a secret that all application servers share")
        self._secret = secret.encode()
        self._clock = clock or SystemClock()

    def read(self, header: str, cookies: str) -> dict[str, str]:
        """Return the tokens of a request. Invalid and expired ones are ignored."""
        payload, _, signature = (header or "".join(_COOKIE.findall(cookies)[:1])).partition(".")
        if not hmac.compare_digest(signature.encode(), self._sign(payload).encode()):
            return {}
        expires_s, tokens = json.loads(base64.urlsafe_b64decode(payload + "=="))
        return tokens if self._clock.wall_s() < expires_s else {}

    def headers(self, before: dict[str, str], after: dict[str, str]) -> list[tuple[str, str]]:
        """Return the headers that give the client its new tokens, or none if they are unchanged."""
        if after == before:
            return []
        content = json.dumps([int(self._clock.wall_s()) + MAX_AGE_S, after])
        payload = base64.urlsafe_b64encode(content.encode()).decode().rstrip("=")
        value = f"{payload}.{self._sign(payload)}"
        cookie = f"{COOKIE}={value}; Max-Age={MAX_AGE_S}; Path=/; HttpOnly; SameSite=Lax"
        return [(HEADER, value), ("Set-Cookie", cookie)]

    def _sign(self, payload: str) -> str:
        return hmac.digest(self._secret, f"{COOKIE}:{payload}".encode(), "sha256").hex()[:32]


class ReadYourWritesASGI:
    """Wraps an ASGI application. It covers writes committed before the response begins."""

    def __init__(self, app: ASGIApp, secret: str, *, clock: Clock | None = None) -> None:
        self._app, self._signer = app, _Signer(secret, clock)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        header, cookies = (
            b"; ".join(value for key, value in scope["headers"] if key == name).decode("latin-1")
            for name in (HEADER.lower().encode(), b"cookie")
        )
        request_tokens = self._signer.read(header, cookies)

        async def send_with_token(message: Message) -> None:
            if message["type"] == "http.response.start":
                token_headers = self._signer.headers(request_tokens, tokens_in_use.tokens())
                encoded = [(name.lower().encode(), value.encode()) for name, value in token_headers]
                message = {**message, "headers": [*message.get("headers", ()), *encoded]}
            await send(message)

        with token_scope(request_tokens) as tokens_in_use:
            await self._app(scope, receive, send_with_token)


class ReadYourWritesWSGI:
    """Wraps a WSGI application. Queries made while a response body streams are not covered."""

    def __init__(self, app: WSGIApplication, secret: str, *, clock: Clock | None = None) -> None:
        self._app, self._signer = app, _Signer(secret, clock)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        header = environ.get("HTTP_PRIMACY_TOKEN", "")
        cookies = environ.get("HTTP_COOKIE", "")
        request_tokens = self._signer.read(header, cookies)

        def start_with_token(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
            token_headers = self._signer.headers(request_tokens, tokens_in_use.tokens())
            return start_response(status, [*headers, *token_headers], *error)

        with token_scope(request_tokens) as tokens_in_use:
            return self._app(environ, start_with_token)
