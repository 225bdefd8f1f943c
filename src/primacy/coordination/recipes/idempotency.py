"""Runs an action at most once per key and remembers its result.

Callers with the same key take turns under a lock. A record is written before the action starts, so
an interrupted action is reported as `OutcomeUnknown` instead of being run again.

Callers also remove the expired records. Every few calls, one of them reads a small sample, which
starts at a random key, and deletes those that have expired. The more it finds, the sooner the next
sample is taken. A purge thus takes constant time and has no state to lose when it is cancelled. It
only deletes, so it works in a full store.
"""

import hashlib
import inspect
import secrets
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Delete, KeyValue, Put, Store, Txn, unchanged
from primacy.coordination.contention import line_prefix
from primacy.coordination.pagination import read_page
from primacy.coordination.recipes.keys import DEFAULT_TTL_S
from primacy.coordination.recipes.operations import CLOCK, get
from primacy.coordination.recipes.shared_locks import in_turn
from primacy.errors import OutcomeUnknown, Rejected, Unavailable
from primacy.runtime.decoding import from_msgpack
from primacy.runtime.timeofday import TimeOfDay

PURGES_PER_RETENTION = 10
SAMPLE_RECORDS = 64
SAMPLE_PAGES_MAX = 4
"""With results of a megabyte, a page has only one record."""
LIVE_RECORDS_PER_CALL = 8
"""How many unexpired records are read for each call, on average. A call adds at most one record, so
under steady use about one record in nine has expired."""


class _Record(msgspec.Struct, frozen=True):
    """The record of one key. `request` is a digest, and `result` is None until the action ends."""

    expires_s: float
    request: bytes = b""
    result: bytes | None = None


class IdempotencyStore:
    """Keeps results for at least `keep_s` seconds by the callers' wall clocks."""

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        keep_s: float = 86_400.0,
        ttl_s: float = DEFAULT_TTL_S,
        clock: Clock = CLOCK,
    ) -> None:
        if not keep_s > 0:
            raise Rejected(f"keep_s cannot be {keep_s}", hint="Use a positive number of seconds.")
        self._store = store
        self._keep_s = keep_s
        self._ttl_s = ttl_s
        self._time = TimeOfDay(clock.wall_s, clock.now_s)
        """Bounds on the time of day, which differ for a while after the wall clock has jumped."""
        self._prefix = line_prefix("idempotency", name)
        self._clock = clock
        self._calls_until_purge = 0
        self._purge_due_s = clock.now_s()

    async def run(
        self, key: str, action: Callable[[], Awaitable[bytes | None]], *, request: bytes = b""
    ) -> bytes:
        """Return the remembered result for `key`, or run `action` and remember its result.

        Raises `Rejected` if the key was used with another `request`, and `OutcomeUnknown` if an
        earlier action crashed or raised. An action that did nothing can raise `Unavailable` or
        `Rejected`, which frees the key. An error from a primacy call inside it does not.
        """
        await self._purge_if_due()
        digest = hashlib.sha256(request).digest()
        record_key = self._key("records", key)
        if (record := await self._read(key, digest)) and record.result is not None:
            return record.result
        async with in_turn(self._store, self._key("locks", key), self._ttl_s) as lock_key:
            if record := await self._read(key, digest):
                if record.result is None:
                    hint = "Check whether it took effect. forget() allows another attempt."
                    raise OutcomeUnknown(f"an earlier attempt of {key!r} did not finish", hint=hint)
                return record.result
            # `lock_key.write` succeeds only while this caller still has the lock.
            await lock_key.write(self._put(record_key, digest))
            try:
                result = await action()
            except (Unavailable, Rejected) as error:
                if not _comes_from_primacy(error):
                    await lock_key.write(Delete(record_key))
                raise
            result = _as_bytes(key, result)
            result_put = self._put(record_key, digest, result)
            try:
                await lock_key.write(result_put)
            except Rejected as error:  # The caller would take this to mean that nothing happened.
                what = f"the action of {key!r} ran, but its result was not stored: {error.what}"
                raise OutcomeUnknown(what, hint=error.hint) from error
            return result

    async def forget(self, key: str) -> None:
        """Delete the record of `key`, so that its action can run again."""
        await self._store.txn(Txn(then=(Delete(self._key("records", key)),)))

    def _key(self, kind: str, key: str) -> str:
        return f"{self._prefix}{kind}/{hashlib.sha256(key.encode()).hexdigest()}"

    def _put(self, key: str, *fields: bytes) -> Put:
        """Return the write of a record. `fields` are the request's digest, and then any result."""
        return Put(
            key, msgspec.msgpack.encode(_Record(self._time.latest_s() + self._keep_s, *fields))
        )

    async def _read(self, key: str, digest: bytes) -> _Record | None:
        if (item := await get(self._store, self._key("records", key))) is None:
            return None
        if (record := _decoded(item)).request != digest:
            raise Rejected(f"{key!r} was used for a different request", hint="Use a new key.")
        return record

    async def _purge_if_due(self) -> None:
        self._calls_until_purge -= 1
        if self._calls_until_purge > 0 and self._clock.now_s() < self._purge_due_s:
            return
        self._calls_until_purge = SAMPLE_RECORDS // LIVE_RECORDS_PER_CALL  # For concurrent calls.
        self._purge_due_s = self._clock.now_s() + self._keep_s / PURGES_PER_RETENTION
        sample = await self._sample()
        now_s = self._time.earliest_s()
        if expired := [item for item in sample if _decoded(item).expires_s <= now_s]:
            guards = tuple(unchanged(item.key, item.mod) for item in expired)
            await self._store.txn(Txn(guards, tuple(Delete(item.key) for item in expired)))
        # The fewer unexpired records the sample had, the sooner the next one is taken.
        self._calls_until_purge = (len(sample) - len(expired)) // LIVE_RECORDS_PER_CALL

    async def _sample(self) -> list[KeyValue]:
        """Read some records after a random key, wrapping around from the last to the first."""
        prefix = self._prefix + "records/"
        after = prefix + secrets.token_hex()
        sample: dict[str, KeyValue] = {}
        for _ in range(SAMPLE_PAGES_MAX):
            limit = SAMPLE_RECORDS - len(sample)
            page = await read_page(self._store, prefix, after=after, limit=limit)
            sample.update((item.key, item) for item in page.items)
            has_read_all = not after and not page.is_cut
            if has_read_all or len(sample) >= SAMPLE_RECORDS:
                break
            after = page.items[-1].key if page.is_cut else ""
        return list(sample.values())


def _as_bytes(key: str, result: Any) -> bytes:
    try:
        return b"" if result is None else bytes(memoryview(result))
    except TypeError as error:
        raise OutcomeUnknown(
            f"the action of {key!r} ran, but its result is {type(result).__name__}",
            hint="Return bytes or None. forget() allows another attempt.",
        ) from error


def _comes_from_primacy(error: Exception) -> bool:
    """Whether an action's error came out of a call to primacy, and not from the action itself.

    An error that only passes through one of primacy's `with` blocks is still the action's own.
    """
    # The first frame is that of `run`, which has caught the error.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)][1:]
    for frame in frames:
        is_primacy = frame.f_globals.get("__name__", "").partition(".")[0] == "primacy"
        is_generator = frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
        is_exit = is_generator or frame.f_code.co_name in ("__exit__", "__aexit__")
        if is_primacy and (frame is frames[-1] or not is_exit):
            return True
    return False


def _decoded(item: KeyValue) -> _Record:
    return from_msgpack(item.value, _Record)
