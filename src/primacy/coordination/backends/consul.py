"""Consul: session locks on the keys that `consul lock` uses, and a `Store` in one key.

Sessions have no health checks, but Consul still ends them when their agent leaves the cluster. The
holder may be unable to find that out, so the lock delay covers its whole lease. The token is the
key's `ModifyIndex`, because `LockIndex` starts again when the key is deleted.

The *lock delay* is the time for which Consul keeps a key from being locked again after its session
has ended.
"""

from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import quote

from primacy.clock import Clock
from primacy.coordination.backends.http import Http, open_http
from primacy.coordination.backends.object_store import OBJECT_NAME, object_store
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import (
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    PathLockBackend,
    by_name,
)
from primacy.coordination.store_locks import ServiceStore
from primacy.coordination.url import StoreUrl

LOCK_FLAGS = 0x2DDCCBC058A50C18
"""Marks a key as a lock for Consul's own client."""
SUFFIX = "/.lock"
LOCK_DELAY_MAX_S = 60
"""Consul's limit, and therefore the longest lease that the lock delay can cover."""
BLOCK_S = 2
"""How long one of Consul's blocking queries waits for the key to change."""


@asynccontextmanager
async def open_store(url: StoreUrl, clock: Clock) -> AsyncIterator[DeclaredStore]:
    async with (
        open_http(url) as http,
        object_store(_Key(http, OBJECT_NAME), url.scheme, clock) as store,
    ):
        yield ServiceStore(store, _Locks(http, clock))


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    async with open_http(url) as http:
        yield _Locks(http, clock)


class _Key:
    """One key in Consul. `read` and `swap` make it a `Register` for `object_store`."""

    def __init__(self, http: Http, name: str) -> None:
        self._http = http
        self._path = f"/v1/kv/{quote(http.url.prefix + name)}"

    async def query(self, **params: str | int) -> Any:
        """Read with a quorum, and return Consul's list of entries, which may be empty."""
        reply = await self._http.request(
            "GET",
            self._path,
            params={"consistent": "", **params},
            accept=[404],
            wait_s=BLOCK_S if "wait" in params else 0,
        )
        return [] if reply.status == 404 else reply.json()

    async def get(self) -> Any:
        """Return the key's entry, or an empty dict if it does not exist."""
        return next(iter(await self.query()), {})

    async def put(self, data: bytes, **params: str | int) -> bool:
        reply = await self._http.request("PUT", self._path, params=params, data=data)
        return reply.json() is True

    async def unlock(self, session: str) -> None:
        """End a session and delete the key that it holds, without a lock delay."""
        while (entry := await self.get()).get("Session") == session:
            await self._http.request("DELETE", self._path, params={"cas": entry["ModifyIndex"]})
        await self._http.request("PUT", f"/v1/session/destroy/{session}", is_repeatable=True)

    async def read(self) -> tuple[bytes | None, str | None]:
        entry = await self.get()
        if not entry:
            return None, None
        return b64decode(entry["Value"] or ""), str(entry["ModifyIndex"])

    async def swap(self, version: str | None, data: bytes) -> bool:
        return await self.put(data, cas=version or 0)


class _Locks(PathLockBackend):
    guarantees = frozenset({LockGuarantee.SURVIVES_FAILOVER, LockGuarantee.SERVER_EXPIRY})
    ttl_min_s = 10

    def __init__(self, http: Http, clock: Clock) -> None:
        self._http = http
        self._clock = clock
        if "lock_delay_s" not in http.url.options:
            self.ttl_max_s = LOCK_DELAY_MAX_S

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self._http)

    async def holder(self, name: str) -> Holder | None:
        return _holder(name, await _Key(self._http, name + SUFFIX).get())

    async def holders(self) -> list[Holder]:
        prefix_length = len(self._http.url.prefix)
        return by_name(
            _holder(entry["Key"][prefix_length:].removesuffix(SUFFIX), entry)
            for entry in await _Key(self._http, "").query(recurse="")
            if entry["Key"].endswith(SUFFIX, prefix_length)
        )

    async def break_lock(self, name: str) -> None:
        key = _Key(self._http, name + SUFFIX)
        if session := (await key.get()).get("Session"):
            await key.unlock(session)


def _holder(name: str, entry: Any) -> Holder | None:
    if not entry.get("Session"):
        return None
    value = b64decode(entry["Value"] or "").decode(errors="replace")
    return Holder(name, value, entry["ModifyIndex"])


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, http: Http) -> None:
        super().__init__(request, clock)
        self._http = http
        self._key = _Key(http, request.name + SUFFIX)
        self._session = ""
        self._entry: Any = {}

    async def acquire(self) -> int | None:
        if not self._session or not await self._renew_session():
            body = {
                "Name": f"primacy {self.request.name}",
                "TTL": f"{self.ttl_s:g}s",
                "LockDelay": f"{self._http.url.options.get('lock_delay_s', int(self.ttl_s))}s",
                "Behavior": "delete",
                "Checks": [],
                "NodeChecks": [],
            }
            reply = await self._http.request("PUT", "/v1/session/create", json=body)
            self._session = reply.json()["ID"]
        await self._key.put(self.request.value.encode(), acquire=self._session, flags=LOCK_FLAGS)
        entry = self._entry = await self._key.get()
        return int(entry["ModifyIndex"]) if entry.get("Session") == self._session else None

    async def wait(self) -> None:
        if self._entry.get("Session"):
            await self._key.query(index=self._entry["ModifyIndex"], wait=f"{BLOCK_S}s")
        else:
            await super().wait()  # Nothing signals the end of the lock delay.

    async def renew(self) -> None:
        is_alive = await self._renew_session()
        if not is_alive or (await self._key.get()).get("Session") != self._session:
            raise self.lost()

    async def release(self) -> None:
        if self._session:
            await self._key.unlock(self._session)

    async def _renew_session(self) -> bool:
        path = f"/v1/session/renew/{self._session}"
        reply = await self._http.request("PUT", path, accept=[404], is_repeatable=True)
        return reply.status != 404
