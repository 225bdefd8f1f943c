"""Google Cloud Storage locks: one JSON object each, written with generation preconditions.

The service allows about one write per second to an object, which sets the shortest TTL.

The locking algorithm is in `heartbeat.py`. This module supplies its reads and conditional writes.
"""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
from google.auth import default, exceptions
from google.auth.transport.requests import Request

from primacy.clock import Clock
from primacy.coordination.backends.heartbeat import HeartbeatLocks, Record
from primacy.coordination.backends.http import REPLY_S, Http, open_http
from primacy.coordination.lock_backend import Holder, LockBackend
from primacy.coordination.url import StoreUrl
from primacy.errors import Rejected, Unavailable
from primacy.net.threads import in_new_thread
from primacy.runtime.decoding import from_json

ENDPOINT = "https://storage.googleapis.com"
SCOPE = "https://www.googleapis.com/auth/devstorage.read_write"
SUFFIX = ".lock"


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    async with open_http(url, url.options.get("endpoint", ENDPOINT)) as http:
        http.use_proxy_of_environment()
        if not url.secret("token") and http.base.startswith("https:"):
            credentials = _DefaultCredentials()
            http.authorization = lambda: in_new_thread(credentials.header)
        yield _Locks(http, clock)


class _DefaultCredentials:
    """Google's application default credentials, loaded on first use. `header` blocks."""

    def __init__(self) -> None:
        self._credentials: Any = None
        self._lock = threading.Lock()
        """Concurrent requests share one refresh of the token."""

    def header(self) -> str:
        try:
            with self._lock:
                self._credentials = self._credentials or default(scopes=[SCOPE])[0]
                if not self._credentials.valid:
                    self._credentials.refresh(partial(Request(), timeout=REPLY_S))
        except exceptions.GoogleAuthError as error:
            raise (Unavailable if isinstance(error, exceptions.TransportError) else Rejected)(
                f"cannot get Google credentials: {error}",
                hint="Set GOOGLE_APPLICATION_CREDENTIALS or the option token_file.",
            ) from error
        return f"Bearer {self._credentials.token}"


class _Body(msgspec.Struct):
    """The contents of a lock's object. The owner is empty while the lock is free."""

    owner: str
    ttl_s: float
    token: int


class _Locks(HeartbeatLocks):
    ttl_min_s = 10

    def __init__(self, http: Http, clock: Clock) -> None:
        super().__init__(clock)
        self._http = http
        self._prefix = http.url.prefix
        self._objects = f"/storage/v1/b/{http.url.hosts[0].host}/o"

    async def read(self, name: str) -> Record:
        path = f"{self._objects}/{quote(self._prefix + name + SUFFIX, safe='')}"
        reply = await self._http.request("GET", path, params={"alt": "media"}, accept=[404])
        if reply.status == 404:
            return Record()
        try:
            body = from_json(reply.body, _Body)
        except msgspec.DecodeError as error:
            raise Rejected(f"{name}{SUFFIX} is not a lock", hint="Use another path.") from error
        return Record(body.owner, body.ttl_s, body.token, reply.headers["x-goog-generation"])

    async def write(self, name: str, old: Record, new: Record) -> bool:
        params = {
            "uploadType": "media",
            "name": self._prefix + name + SUFFIX,
            # Generation 0 means that the object must not exist yet.
            "ifGenerationMatch": old.version or "0",
        }
        data = msgspec.json.encode(_Body(new.owner, new.ttl_s, new.token))
        reply = await self._http.request(
            "POST", f"/upload{self._objects}", params=params, data=data, accept=[412]
        )
        return reply.status != 412

    async def holders(self) -> list[Holder]:
        """List the locks and then read them, many at once, since a listing has no contents."""
        return await self._read_together(await self._recorded_names())

    async def _recorded_names(self) -> list[str]:
        names = []
        params = {"prefix": self._prefix}
        while True:
            page = (await self._http.request("GET", self._objects, params=params)).json()
            found = (each["name"].removeprefix(self._prefix) for each in page.get("items", ()))
            names += [each.removesuffix(SUFFIX) for each in found if each.endswith(SUFFIX)]
            if "nextPageToken" not in page:
                return names
            params["pageToken"] = page["nextPageToken"]
