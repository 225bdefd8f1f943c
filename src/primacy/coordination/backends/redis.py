"""Redis locks: `SET NX PX` on the key that redis-py's `Lock` uses, and a counter for the token.

Redis replicates asynchronously. A failover, an eviction, or a restart without `appendfsync always`
can lose the lock or the counter, which gives two holders or a repeated token.
"""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from redis import exceptions
from redis.asyncio import Redis

from primacy.clock import Clock
from primacy.coordination.lock_backend import (
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    value_in,
)
from primacy.coordination.url import StoreUrl
from primacy.errors import OutcomeUnknown, Rejected

REPLY_S = 5.0
COUNTER_PREFIX = "primacy:token:"

# KEYS are the lock and its counter. ARGV are the owner and the TTL in milliseconds.
_IF_OWNER = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return false end "
_ACQUIRE = f"""redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
{_IF_OWNER}
redis.call('pexpire', KEYS[1], ARGV[2])
return redis.call('incr', KEYS[2])"""
_RENEW = _IF_OWNER + "return redis.call('pexpire', KEYS[1], ARGV[2])"
_RELEASE = _IF_OWNER + "return redis.call('del', KEYS[1])"


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    if not re.fullmatch("[0-9]{0,5}", url.path):
        raise Rejected("the path is not a database number", hint="Write redis://HOST:PORT/0.")
    if url.uses_tls:
        url.ssl_context()  # Report unreadable files clearly.
    async with Redis(
        host=url.hosts[0].host,
        port=url.hosts[0].port,
        db=int(url.path or 0),
        username=url.user or None,
        password=url.secret("password") or None,
        socket_timeout=REPLY_S,
        socket_connect_timeout=REPLY_S,
        retry=None,
        decode_responses=True,
        encoding_errors="replace",
        ssl=url.uses_tls,
        ssl_check_hostname=True,
        ssl_ca_certs=url.options.get("tls_ca"),
        ssl_certfile=url.options.get("tls_cert"),
        ssl_keyfile=url.options.get("tls_key", url.options.get("tls_cert")),
    ) as client:
        yield _Locks(url, client, clock)


class _Locks(LockBackend):
    guarantees = frozenset({LockGuarantee.SERVER_EXPIRY})

    def __init__(self, url: StoreUrl, client: Any, clock: Clock) -> None:
        self._url = url
        self._client = client
        self._clock = clock

    async def call(self, *command: str | int) -> Any:
        try:
            return await self._client.execute_command(*command)
        except (exceptions.AuthenticationError, exceptions.ResponseError) as error:
            raise Rejected(
                f"{self._url} refused the request: {error}",
                hint="Check the credentials, and that the server is a primary.",
            ) from error
        except (exceptions.RedisError, OSError) as error:
            raise OutcomeUnknown(
                f"{self._url} is unavailable: {error}", hint="Check that Redis is running."
            ) from error

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self)

    async def holder(self, name: str) -> Holder | None:
        owner, token = await self.call("MGET", name, COUNTER_PREFIX + name)
        if owner is None or token is None:
            return None  # Without a counter, the key could be any application's data.
        return Holder(name, value_in(owner), None if value_in(owner) == owner else int(token))

    async def names(self) -> list[str]:
        names, cursor = [], 0
        while True:
            pattern = f"{COUNTER_PREFIX}*"
            cursor, keys = await self.call("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            names += [key.removeprefix(COUNTER_PREFIX) for key in keys]
            if not cursor:
                return names

    async def break_lock(self, name: str) -> None:
        if await self.holder(name):
            await self.call("DEL", name)


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, locks: _Locks) -> None:
        super().__init__(request, clock)
        self._locks = locks

    async def _run(self, script: str) -> int | None:
        keys = (self.request.name, COUNTER_PREFIX + self.request.name)
        arguments = (self.request.identity, int(self.ttl_s * 1000))
        return await self._locks.call("EVAL", script, 2, *keys, *arguments) or None

    async def acquire(self) -> int | None:
        return await self._run(_ACQUIRE)

    async def renew(self) -> None:
        if not await self._run(_RENEW):
            raise self.lost()

    async def release(self) -> None:
        await self._run(_RELEASE)
