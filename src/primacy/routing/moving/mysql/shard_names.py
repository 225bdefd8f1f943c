"""Refuses the requests that would take one shard's version of a table for the whole.

A shard's triggers refuse writes, but not queries and TRUNCATE. It therefore lists the *guarded
names* for its routers (`sharding/guards/mysql.py`). A request is refused if it has such a name
anywhere, unless the session has set `ONE_SHARD_VARIABLE`.

The list is read only while clients send requests. Whoever adds a name waits until all copies of the
list have expired.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from primacy.routing.moving.mysql.code import folded
from primacy.routing.moving.mysql.effects import Trait
from primacy.routing.moving.mysql.questions import GuardedNames
from primacy.routing.moving.mysql.sql_text import Request, Step
from primacy.sqlwire import shards

VARIABLE = shards.ONE_SHARD_VARIABLE.encode()
REFUSED = b"\xff\xd3\x04#0A000"
"""Error 1235, which the triggers raise too."""

_HINT = shards.ONE_SHARD_HINT.format(f"SET @{shards.ONE_SHARD_VARIABLE} = 1")
_WITHOUT_ROWS = frozenset(
    b"""show explain describe desc help use begin start commit rollback savepoint release xa lock
    unlock prepare deallocate flush optimize check repair kill grant revoke alter drop
    rename""".split()
)


def uses_rows(step: Step) -> bool:
    if step.kind in (b"select", b"set", b"do"):
        return len(step.effects.names) > 1 or Trait.DYNAMIC in step.effects.traits
    if step.kind in (b"create", b"analyze"):
        return b"select" in step.effects.names
    return step.kind not in _WITHOUT_ROWS


def refusal(request: Request, database: bytes, guarded: GuardedNames) -> str:
    """Return the error for a request in the default `database`, or an empty string."""
    for own_database, names in guarded.by_database.items():
        if own_database != folded(database) and own_database not in request.effects.names:
            continue
        for step in filter(uses_rows, request.steps):
            is_computed = Trait.DYNAMIC in step.effects.traits
            for name in sorted(names if is_computed else step.effects.names & names.keys()):
                is_readable, message = names[name]
                if not is_readable or step.kind == b"truncate":
                    return f"{message}. {_HINT}"
    return ""


class Listing:
    """One router process's copy of one server's guarded names."""

    def __init__(self) -> None:
        self.names = GuardedNames({})
        self._read_s = -inf
        self._reading: asyncio.Task[None] | None = None

    def is_fresh(self, now_s: float, ask: Callable[[], Awaitable[GuardedNames | None]]) -> bool:
        """Whether `names` may be used. It is renewed early, so that busy sessions do not wait."""
        limit_s = shards.GUARDED_NAMES_AGE_S if self.names.by_database else shards.NO_SHARD_AGE_S
        age_s = now_s - self._read_s
        if age_s > limit_s / 2 and (self._reading is None or self._reading.done()):
            self._reading = asyncio.create_task(self._read(now_s, ask))  # noqa: TID251 - it outlives the session that asks, and has a time limit.
        return age_s < limit_s

    async def _read(self, now_s: float, ask: Callable[[], Awaitable[GuardedNames | None]]) -> None:
        """Without an answer, the last one is kept, since no client may depend on another router."""
        self.names = await ask() or self.names
        self._read_s = now_s

    async def renewed(self) -> None:
        if self._reading is not None:
            await asyncio.shield(self._reading)
