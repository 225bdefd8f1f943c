"""Redis locks: `SET NX PX` on the key that redis-py's `Lock` uses, and a counter for the token.

A new counter starts from the highest token of any lock, which is kept in one shared key. It
expires a day after its last use, unless the option `expire_counters` is false.

Redis can forget a lock whose holder still relies on it, in three ways:

- In a restart. No lock lasts longer than `TTL_MAX_S` without a renewal, and none is granted until
  the server has run for that long. By then, every forgotten holder has passed its deadline. Tokens
  are at least the server's time in microseconds, so they also rise if the counter was lost.
- By eviction. A server that may evict keys is refused. If it has evicted any, the same wait applies
  from when a client first sees that count of evictions.
- In a failover, since replication is asynchronous. A server that takes part in replication is
  refused. So is a promoted replica: its old primary may still renew locks, so no wait is enough.

The script that takes the lock makes these checks, so no restart can come between the two. The
option `accept_lost_leases` turns off the checks, the waits and the limit of the TTL.

The *token* is the fencing token, a number that rises with each new holder. A lock's key has the
*owner*, a text that is unique to one attempt to hold it. Its counter is the key
`primacy:token:NAME`, and the shared key is that prefix alone.
"""

import logging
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
from primacy.coordination.url import ACCEPT_HINT, StoreUrl
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected
from primacy.net.threads import on_first_address

REPLY_S = 5.0
TTL_MAX_S = 30
"""The longest TTL, and therefore the wait after a restart. All clients must agree on it."""
COUNTER_PREFIX = "primacy:token:"
COUNTER_KEPT_MS = 86_400_000

_TEMPORARY = re.compile(
    r"\b(BUSY|NOREPLICAS|MISCONF|OOM|LOADING|MASTERDOWN)\b|(OutOfMemory|BusyLoading|MasterDown)Error"
)
"""Error codes, and the classes that redis-py puts in their place."""
_CLUSTER = re.compile("(ClusterCrossSlot|ClusterDown|Moved|Ask|TryAgain)Error|in cluster mode")
_FORBIDDEN = re.compile("NoPermissionError|user executing the script|ACL failure")
_REDIS_PY_OWNER = re.compile("[0-9a-f]{32}")
"""The value that redis-py's own `Lock` stores."""

_REFUSALS = {
    "denied": ("does not let this user run INFO and TIME", "Allow both commands."),
    "evicts": ("can evict a lock that is held", "Set its maxmemory-policy to noeviction."),
    "replicates": (
        "takes part in replication, and a failover can lose a lock",
        "Use a server without replicas, or another backend.",
    ),
    "promoted": (
        "was promoted from a replica, and its old primary may still have locks",
        "Stop that primary. Then restart this server, or wait for its repl-backlog-ttl, an hour"
        " by default.",
    ),
}

# KEYS are the lock and its counter. ARGV are the owner, the TTL in milliseconds, whether a new
# counter expires, and the uptime in seconds that the server must exceed, or 0 for no checks.
# A counter stays for ever if the user may not use the shared key. A client that turns
# `expire_counters` off removes an expiry, with SET because its user may lack the right to PERSIST.
_IF_OWNER = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return false end "
_KEEP_COUNTER = f"""if (tonumber(redis.pcall('pttl', KEYS[2])) or 0) > 0 then
  if ARGV[3] == 'true' then
    redis.call('pexpire', KEYS[2], {COUNTER_KEPT_MS} + ARGV[2])
  else
    redis.call('set', KEYS[2], redis.call('get', KEYS[2]))
  end
end """
# This returns a key of `_REFUSALS`, or a reason to wait and the seconds. `pcall` returns an error
# as a table with the field `err`. A backup is listed as a replica that has no port and acknowledges
# nothing. Redis keeps `second_repl_offset` for `repl-backlog-ttl` after a promotion, but also sets
# it when it loads a snapshot. The record of evictions has a key that no lock's name can produce.
_CHECK_SERVER = r"""local time = redis.pcall('time')
if ARGV[4] ~= '0' then
  local info = ''
  for _, section in ipairs({'server', 'memory', 'stats', 'replication', 'commandstats'}) do
    local text = redis.pcall('info', section)
    if type(text) == 'table' or time.err then return 'denied' end
    info = info .. text
  end
  local function field(name) return info:match('\n' .. name .. ':(%S+)') end
  if field('maxmemory') ~= '0' and field('maxmemory_policy') ~= 'noeviction' then
    return 'evicts'
  end
  local without_backups = info:gsub('\nslave%d+:[^,]*,port=0,[^,]*,offset=0,', '')
  if field('role') ~= 'master' or without_backups:find('\nslave%d') then return 'replicates' end
  if field('second_repl_offset') ~= '-1'
    and (field('cmdstat_replicaof') or field('cmdstat_slaveof')) then return 'promoted' end
  local wait = ARGV[4] + 1 - field('uptime_in_seconds')
  if wait > 0 then return {'has just started', wait} end
  if field('evicted_keys') ~= '0' then
    local key, count = 'primacy:token:\tevicted', field('run_id') .. field('evicted_keys')
    local seen = (redis.call('get', key) or ''):match('^' .. count .. ' (%d+)')
    if not seen then redis.call('set', key, count .. ' ' .. time[1]) end
    wait = ARGV[4] + 1 + (seen or time[1]) - time[1]
    if wait > 0 then return {'has evicted keys', wait} end
  end
end
"""
# The script takes the lock if it is free, and stops unless this owner then has it. It starts a
# missing counter from the shared key, raises the counter to the time, increments it to get the
# token, and raises the shared key to that token if it is lower.
_ACQUIRE = f"""{_CHECK_SERVER}redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
{_IF_OWNER}
redis.call('pexpire', KEYS[1], ARGV[2])
local highest = redis.pcall('get', '{COUNTER_PREFIX}') or '0'
local is_shared = type(highest) ~= 'table'
if is_shared and redis.call('set', KEYS[2], highest, 'NX') and ARGV[3] == 'true' then
  redis.call('pexpire', KEYS[2], {COUNTER_KEPT_MS})
end
{_KEEP_COUNTER}
local now = time.err and '0' or time[1] .. string.format('%06d', time[2])
if tonumber(now) > (tonumber(redis.call('get', KEYS[2])) or 0) then
  redis.call('set', KEYS[2], now, 'KEEPTTL')
end
local token = redis.call('incr', KEYS[2])
if is_shared and token > tonumber(highest) then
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
        self.url = url
        if not url.accepts_lost_leases:
            self.ttl_max_s = TTL_MAX_S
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
                raise Busy(f"{self.url} has become a replica", hint="Retry.") from error
            raise self._translated(error) from error
        self._was_primary |= command[0] == "EVAL"
        return reply

    def _translated(self, error: Exception) -> PrimacyError:
        text = f"{type(error).__name__} {error}"
        if _CLUSTER.search(text):
            what = f"{self.url} is part of a Redis Cluster, which is not supported"
            return Rejected(what, hint="Use a single server, or another backend.")
        if _FORBIDDEN.search(text):
            return Rejected(
                f"{self.url} does not let this user run a command or use a key: {error}",
                hint="Allow SELECT, EVAL, GET, MGET, SET, DEL, INCR, PEXPIRE, PTTL, SCAN, INFO and"
                f" TIME, with the lock's name and {COUNTER_PREFIX}* as keys.",
            )
        if _TEMPORARY.search(text):
            return Busy(f"{self.url} cannot serve requests now: {error}", hint="Retry.")
        if "WRONGTYPE" in str(error):
            return Rejected(
                f"the lock's name is a key of {self.url} that holds other data",
                hint="Choose another name.",
            )
        if isinstance(error, exceptions.AuthenticationError | exceptions.ResponseError):
            return Rejected(
                f"{self.url} refused the request: {error}",
                hint="Check the credentials, and that the server is a primary.",
            )
        return OutcomeUnknown(
            f"{self.url} is unavailable: {error}", hint="Check that Redis is running."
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
                holders += map(_holder, names, values, values[len(names) :], strict=False)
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
        self._is_waiting = False
        self._refusal: str | None = None

    async def _run(self, script: str) -> Any:
        """Run a script on this lock. Return its result, or None if this is not the lock's owner."""
        url = self._locks.url
        keys = (self.request.name, COUNTER_PREFIX + self.request.name)
        arguments = (
            self.request.identity,
            int(self.ttl_s * 1000),
            url.options.get("expire_counters", "true"),
            0 if url.accepts_lost_leases else TTL_MAX_S,
        )
        return await self._locks.call("EVAL", script, 2, *keys, *arguments) or None

    async def acquire(self) -> int | None:
        """Make one attempt, and return the token, or None if another process holds the lock."""
        url = self._locks.url
        result: str | list[Any] | int | None = await self._run(_ACQUIRE)
        if isinstance(result, str):
            problem, remedy = _REFUSALS[result]
            error = Rejected(f"{url} {problem}", hint=f"{remedy} {ACCEPT_HINT}")
            if not self._is_waiting:
                raise error
            if result != self._refusal:  # A standby must still be there once the server is fixed.
                logging.getLogger("primacy").warning("%s must wait: %s", self.request.name, error)
            self._refusal = result
            return None
        self._is_waiting, self._refusal = True, None
        if isinstance(result, list):
            reason, wait_s = result
            what = f"{url} {reason}, and grants no lock for another {wait_s} s"
            raise Busy(f"{what}, while those that it may have lost expire", hint="Retry.")
        return result

    async def renew(self) -> None:
        if not await self._run(_RENEW):
            raise self.lost()

    async def release(self) -> None:
        await self._run(_RELEASE)
