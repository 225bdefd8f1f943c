"""The login of one etcd client, which all of its requests share.

Each login costs etcd a password hash. If every request logged in by itself, and again after each
timeout, the logins after a restart of etcd could keep it overloaded.
"""

import asyncio

from primacy import telemetry
from primacy.clock import Clock
from primacy.coordination.backends.http import Http
from primacy.runtime.tasks import start_task

PAUSE_MIN_S = 0.25
PAUSE_MAX_S = 2.0
"""The pause before another login starts at the minimum, and doubles with each failure."""
WAIT_PER_PAUSE = 4
"""After a failure, the time limit for etcd's reply grows by this multiple of the pause."""


class Login:
    """Logs in when a token is needed, and supplies the `Authorization` header of `http`."""

    def __init__(self, http: Http, clock: Clock) -> None:
        self._http = http
        self._clock = clock
        self._token = ""
        self._attempt: asyncio.Task[None] | None = None
        self._pause_s = 0.0
        http.authorization = self._authorization

    async def token(self) -> str:
        """Log in if the URL has a user. Cancelling the caller does not stop the login."""
        while self._http.url.user and not self._token:
            if self._attempt is None or self._attempt.done():
                self._attempt = start_task(telemetry.ignore, self._log_in())
            attempt = self._attempt
            await asyncio.wait([attempt])
            attempt.result()
        return self._token

    def discard(self, token: str) -> None:
        """Forget a token that etcd has refused, unless a newer one has replaced it."""
        if token == self._token:
            self._token = ""

    async def aclose(self) -> None:
        if self._attempt is not None and self._attempt.cancel():
            await asyncio.wait([self._attempt])

    async def _authorization(self) -> str:
        return self._token

    async def _log_in(self) -> None:
        url, pause_s = self._http.url, self._pause_s
        # Assume a failure. A success resets the pause below.
        self._pause_s = min(max(2 * pause_s, PAUSE_MIN_S), PAUSE_MAX_S)
        await self._clock.sleep(pause_s)
        reply = await self._http.request(
            "POST",
            "/v3/auth/authenticate",
            json={"name": url.user, "password": url.secret("password")},
            is_repeatable=True,
            wait_s=WAIT_PER_PAUSE * pause_s,
        )
        self._token, self._pause_s = reply.json()["token"], 0.0
