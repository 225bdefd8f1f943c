"""Redis locks: `SET NX PX` on the key that redis-py's `Lock` uses, and a counter for the token.

A new counter starts from the highest token of any lock, which is kept in one shared key. With the
option `expire_counters` it expires a day after its last use. That is not the default, because
release 0.2.0 does not read the shared key and would start again from 1.

Redis replicates asynchronously. A failover, an eviction, or a restart without `appendfsync always`
can lose the lock or the counter, which gives two holders or a repeated token.

The *token* is the fencing token, a number that rises with each new holder. A lock's key has the
*owner*, a text that is unique to one attempt to hold it. Its counter is the key
`primacy:token:NAME`, and the shared key is that prefix alone.
"""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from redis import exceptions
from redis.asyncio import Connection, ConnectionPool, Redis, SSLConnection

from primacy.clock import Clock
from primacy.coordination.lock_backend import (
    Busy,
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    by_name,
    value_in,
)
from primacy.coordination.url import StoreUrl
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected
from primacy.net.threads import on_first_address

REPLY_S = 5.0
COUNTER_PREFIX = "primacy:token:"
COUNTER_KEPT_MS = 86_400_000

_TEMPORARY = re.compile(
    r"\b(BUSY|NOREPLICAS|MISCONF|OOM|LOADING|MASTERDOWN|TRYAGAIN|CLUSTERDOWN)\b"
    r"|OutOfMemoryError|BusyLoadingError|MasterDownError|TryAgainError|ClusterDownError"
)
"""Error codes, and the classes that redis-py puts in their place."""
_REDIS_PY_OWNER = re.compile("[0-9a-f]{32}")
"""The value that redis-py's own `Lock` stores."""

# KEYS are the lock and its counter. ARGV are the owner, the TTL in milliseconds, and whether a new
# counter expires. A counter stays for ever if the user may not use the shared key. A client
# without that option removes an expiry, with SET because its user may lack the right to PERSIST.
_IF_OWNER = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return false end "
_KEEP_COUNTER = f"""if (tonumber(redis.pcall('pttl', KEYS[2])) or 0) > 0 then
  if ARGV[3] == 'true' then
    redis.call('pexpire', KEYS[2], {COUNTER_KEPT_MS} + ARGV[2])
  else
    redis.call('set', KEYS[2], redis.call('get', KEYS[2]))
  end
end """
# The script takes the lock if it is free, and stops unless this owner then has it. It starts a
# missing counter from the shared key, increments the counter to get the token, and raises the
# shared key to that token if it is lower. `pcall` returns an error as a table, which is how the
# script learns that the user may not read the shared key.
_ACQUIRE = f"""redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
{_IF_OWNER}
redis.call('pexpire', KEYS[1], ARGV[2])
local highest = redis.pcall('get', '{COUNTER_PREFIX}') or '0'
if type(highest) == 'table' then return redis.call('incr', KEYS[2]) end
if redis.call('set', KEYS[2], highest, 'NX') and ARGV[3] == 'true' then
  redis.call('pexpire', KEYS[2], {COUNTER_KEPT_MS})
end
{_KEEP_COUNTER}
local token = redis.call('incr', KEYS[2])
if token > tonumber(highest) then
  redis.call('set', '{COUNTER_PREFIX}', redis.call('get', KEYS[2]))
end
return token"""
_RENEW = _IF_OWNER + _KEEP_COUNTER + "return redis.call('pexpire', KEYS[1], ARGV[2])"
_RELEASE = _IF_OWNER + "return redis.call('del', KEYS[1])"


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    if not re.fullmatch("[0-9]{0,5}", url.path):
        raise Rejected("the path is not a database number", hint="Write redis://HOST:PORT/0.")
    if url.uses_tls:
        url.ssl_context()  # Report unreadable files clearly.
    tls = {
        "ssl_check_hostname": True,
        "ssl_ca_certs": url.options.get("tls_ca"),
        "ssl_certfile": url.options.get("tls_cert"),
        "ssl_keyfile": url.options.get("tls_key", url.options.get("tls_cert")),
    }
    base = SSLConnection if url.uses_tls else Connection
    pool = ConnectionPool(
        connection_class=type(base.__name__, (_Resolving, base), {}),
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
        **(tls if url.uses_tls else {}),
    )
    async with Redis.from_pool(pool) as client:
        yield _Locks(url, client, clock)


class _Resolving:
    """Makes a redis-py connection look its host up without the event loop's executor."""

    host: str

    async def _connect(self) -> None:
        connect = super()._connect  # type: ignore[misc]  # It is a mixin.

        async def connect_to(address: str) -> None:
            self._address = address
            await connect()

        await on_first_address(self.host, connect_to)

    def _connection_arguments(self) -> dict[str, object]:
        arguments = dict(super()._connection_arguments())  # type: ignore[misc]  # It is a mixin.
        if "ssl" in arguments:
            arguments["server_hostname"] = self.host
        return arguments | {"host": self._address}


class _Locks(LockBackend):
    guarantees = frozenset({LockGuarantee.SERVER_EXPIRY})

    def __init__(self, url: StoreUrl, client: Any, clock: Clock) -> None:
        self.expire_counters = url.options.get("expire_counters", "false")
        self._url = url
        self._client = client
        self._clock = clock
        self._was_primary = False
        """Whether the server has run a script, after which a read-only error means a failover."""

    async def call(self, *command: str | int) -> Any:
        try:
            reply = await self._client.execute_command(*command)
        except (exceptions.RedisError, OSError) as error:
            if self._was_primary and isinstance(error, exceptions.ReadOnlyError):
                await self._client.connection_pool.disconnect()  # The name may lead elsewhere now.
                raise Busy(f"{self._url} has become a replica", hint="Retry.") from error
            raise self._translated(error) from error
        self._was_primary |= command[0] == "EVAL"
        return reply

    def _translated(self, error: Exception) -> PrimacyError:
        if _TEMPORARY.search(f"{type(error).__name__} {error}"):
            return Busy(f"{self._url} cannot serve requests now: {error}", hint="Retry.")
        if "WRONGTYPE" in str(error):
            return Rejected(
                f"the lock's name is a key of {self._url} that holds other data",
                hint="Choose another name.",
            )
        if isinstance(error, exceptions.AuthenticationError | exceptions.ResponseError):
            return Rejected(
                f"{self._url} refused the request: {error}",
                hint="Check the credentials, and that the server is a primary.",
            )
        return OutcomeUnknown(
            f"{self._url} is unavailable: {error}", hint="Check that Redis is running."
        )

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self)

    async def holder(self, name: str) -> Holder | None:
        owner, token = await self.call("MGET", name, COUNTER_PREFIX + name)
        return _holder(name, owner, token)

    async def holders(self) -> list[Holder]:
        holders: list[Holder | None] = []
        cursor = 0
        while True:
            pattern = f"{COUNTER_PREFIX}*"
            cursor, keys = await self.call("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            if keys := [key for key in keys if key != COUNTER_PREFIX]:
                names = [key.removeprefix(COUNTER_PREFIX) for key in keys]
                values = await self.call("MGET", *names, *keys)
                # The first half of `values` has the owners, and the second half the counters.
                holders += map(_holder, names, values, values[len(names) :])
            if not cursor:
                return by_name(holders)

    async def break_lock(self, name: str) -> None:
        if await self.holder(name):
            await self.call("DEL", name)


def _holder(name: str, owner: str | None, token: str | None) -> Holder | None:
    if owner is None:
        return None
    if token is None:  # Without a counter, the key could be any application's data.
        return Holder(name, owner, None) if _REDIS_PY_OWNER.fullmatch(owner) else None
    # An owner without primacy's suffix is another library's, so the counter is not its token.
    return Holder(name, value_in(owner), None if value_in(owner) == owner else int(token))


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, locks: _Locks) -> None:
        super().__init__(request, clock)
        self._locks = locks

    async def _run(self, script: str) -> int | None:
        """Run a script on this lock. Return its result, or None if this is not the lock's owner."""
        keys = (self.request.name, COUNTER_PREFIX + self.request.name)
        arguments = (self.request.identity, int(self.ttl_s * 1000), self._locks.expire_counters)
        return await self._locks.call("EVAL", script, 2, *keys, *arguments) or None

    async def acquire(self) -> int | None:
        """Make one attempt, and return the token, or None if another process holds the lock."""
        return await self._run(_ACQUIRE)

    async def renew(self) -> None:
        if not await self._run(_RENEW):
            raise self.lost()

    async def release(self) -> None:
        await self._run(_RELEASE)
