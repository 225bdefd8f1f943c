"""Finishes the transactions that a client has left prepared, and deletes old commit rows.

The outcome of a transaction across shards is one row on its *decider*, the deciding shard: a
*commit row* or an *abort row*. Only one of them can be inserted. A `Branch` is the transaction's id
with that shard's name.

One resolver is elected, but that only saves work. Any number of resolvers and clients can act on a
transaction at once, because each of them obeys the one decision row.

A client can die between the two phases of a commit, and its prepared transactions then keep their
locks. In each round, the resolver does the following:

1. It lists the prepared transactions of all shards.
2. For each that it has seen for `GRACE_S`, it tries to insert an abort row on the deciding shard,
   and commits or rolls back according to the row that is there.

Deleting a commit row too early would turn a commit into a rollback in step 2. The old rows are
therefore read first, and are deleted only if all shards answer afterwards and none has the
transaction prepared.

Rows are dated by the shard's clock, so the resolver deletes none until it has seen that clock run
for ten minutes without a step.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec

from primacy.clock import SystemClock
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock import Claim
from primacy.errors import PrimacyError
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.storage import PREFIX, read_map
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import Branch
from primacy.sharding.sessions.base import FORGET_ROWS_MAX
from primacy.sharding.sessions.group import SessionGroup
from primacy.sharding.transactions.commit import COMMIT_ROWS_KEPT_S
from primacy.telemetry import Event, Sink

ELECTION_PREFIX = f"{PREFIX}resolver/"
LEASE_TTL_S = 5.0
INTERVAL_S = 0.5
GRACE_S = 2.0
"""For how long a prepared transaction is left to its client."""
CLEANUP_INTERVAL_S = 30.0
SHARD_TIMEOUT_S = 3.0
ROUND_TIMEOUT_S = 20.0
CLOCK_STEP_MIN_S = 60.0
"""A smaller step leaves commit rows for longer than any client relies on them."""

_clock = SystemClock()


class InDoubtTransaction(msgspec.Struct, frozen=True):
    id: str
    shards: list[str]
    """The shards on which it is prepared."""
    decider: str
    age_s: float
    decision: str
    """`commit`, `abort`, `undecided`, or `unknown` if the decider did not answer."""


class InDoubtReport(msgspec.Struct, frozen=True):
    transactions: list[InDoubtTransaction]
    unreachable: list[str]


class Resolver:
    """Blocks. Use it from one thread at a time."""

    def __init__(self, shard_map: ShardMap, url: ShardedUrl, events: Sink = lambda _: None) -> None:
        self.sessions = SessionGroup(url, shard_map, SHARD_TIMEOUT_S)
        self._events = events
        self._first_seen_s: dict[Branch, float] = {}
        self._reported: set[Branch] = set()
        """The transactions whose delay has been reported, so that it is reported only once."""
        self._steady: dict[str, tuple[float, float]] = {}
        """For each shard, its clock's offset from the monotonic one, and since when it has held."""

    def close(self) -> None:
        self.sessions.close()

    def _survey(self) -> tuple[dict[Branch, list[str]], list[str]]:
        """The prepared transactions with their shards, and the shards that did not answer."""

        def ask(name: str) -> list[Branch] | None:
            with suppress(PrimacyError):
                return self.sessions[name].prepared()
            return None

        names = list(self.sessions.map.shards)
        answers = dict(zip(names, self.sessions.in_parallel(ask, names), strict=True))
        prepared: dict[Branch, list[str]] = {}
        for name, branches in answers.items():
            for branch in branches or ():
                prepared.setdefault(branch, []).append(name)
        return prepared, [name for name in names if answers[name] is None]

    def report(self) -> InDoubtReport:
        prepared, unreachable = self._survey()
        found = []
        for branch, shards in sorted(prepared.items()):
            decision = "unknown"
            with suppress(PrimacyError):
                if branch.decider not in unreachable:
                    committed = self.sessions[branch.decider].decision(branch.id)
                    decision = {True: "commit", False: "abort", None: "undecided"}[committed]
            age_s = round(max(0, _clock.wall_s() - branch.started_s), 1)
            found.append(InDoubtTransaction(branch.id, shards, branch.decider, age_s, decision))
        return InDoubtReport(found, unreachable)

    def resolve(self, grace_s: float = GRACE_S) -> None:
        """Finish the transactions that this resolver has seen prepared for `grace_s`.

        Between two calls, the map must be read again.
        """
        prepared, unreachable = self._survey()
        now_s = _clock.now_s()
        seen_before = self._first_seen_s
        self._first_seen_s = {each: self._first_seen_s.get(each, now_s) for each in prepared}
        self._reported &= prepared.keys()
        for branch, shards in prepared.items():
            if now_s - self._first_seen_s[branch] >= grace_s and branch.decider not in unreachable:
                # Only a map that is newer than the transaction shows that its decider was removed.
                is_orphan = branch in seen_before and branch.decider not in self.sessions.map.shards
                self._finish(branch, shards, is_orphan=is_orphan)

    def _finish(self, branch: Branch, shards: list[str], *, is_orphan: bool) -> None:
        """Commit or roll back a transaction on `shards`. A failure is left to the next round.

        An *orphan* is one whose decider has been removed, and is rolled back.
        """
        fields = {"transaction": branch.id, "shards": ",".join(shards)}
        try:
            # A shard is removed only after all that it decided to commit has finished.
            commit = not is_orphan and self.sessions[branch.decider].decide(branch.id)
            self.sessions.in_parallel(
                lambda name: self.sessions[name].resolve(branch, commit=commit), shards
            )
        except PrimacyError as error:
            if branch not in self._reported:
                self._reported.add(branch)
                self._events(Event("shard-transaction-delayed", {**fields, "why": error.what}))
        else:
            decision = "commit" if commit else "abort"
            self._events(Event("shard-transaction-resolved", {**fields, "decision": decision}))

    def old_commits(self, age_s: float = COMMIT_ROWS_KEPT_S) -> dict[str, set[str]]:
        """One batch of commit rows from each shard."""
        return {name: self.sessions[name].old_commits(age_s) for name in self.sessions.map.shards}

    def expired_commits(self) -> dict[str, set[str]]:
        """Like `old_commits`, but without the shards whose clock may have been set meanwhile."""
        return {name: rows for name, rows in self.old_commits().items() if self._is_steady(name)}

    def _is_steady(self, name: str) -> bool:
        """Whether the shard's clock has run without a step for `COMMIT_ROWS_KEPT_S`."""
        time_s, now_s = self.sessions[name].time_s(), _clock.now_s()
        offset_s, since_s = self._steady.setdefault(name, (time_s - now_s, now_s))
        if abs(time_s - now_s - offset_s) > CLOCK_STEP_MIN_S:
            self._steady[name] = (time_s - now_s, now_s)
            return False
        return now_s - since_s >= COMMIT_ROWS_KEPT_S

    def forget(self, commits: dict[str, set[str]]) -> int:
        """Delete those of the rows that no shard needs, and return their number.

        The map must have been read after the rows, so that it has all shards they may concern.
        """
        prepared, unreachable = self._survey()
        needed = {branch.id for branch in prepared}
        count = 0
        for name, transactions in commits.items():
            if not unreachable and (finished := transactions - needed):
                self.sessions[name].forget(finished)
                count += len(finished)
        return count


async def serve(store: DeclaredStore, url: ShardedUrl, events: Sink) -> None:
    """Stand for election, and act as the resolver while elected. Runs until it is cancelled."""
    while True:
        with suppress(PrimacyError, TimeoutError):
            claim = Claim(store, ELECTION_PREFIX, clock=_clock, ttl_s=LEASE_TTL_S, value=b"")
            await claim.take()
            try:
                async with claim.keeper.guarding():
                    await _lead(store, Resolver(await read_map(store), url, events))
            finally:
                await claim.give_up()
        await _clock.sleep(INTERVAL_S)


async def _lead(store: DeclaredStore, resolver: Resolver) -> None:
    thread = ThreadPoolExecutor(1, thread_name_prefix="resolver")

    async def call[T](work: Callable[[], T]) -> T:
        # A shard that hangs ends this term, and the next one starts with new connections.
        async with asyncio.timeout(ROUND_TIMEOUT_S):
            resolver.sessions.adopt(await read_map(store))
            return await asyncio.wrap_future(thread.submit(work))

    cleanup_at_s = _clock.now_s() + CLEANUP_INTERVAL_S
    try:
        while True:
            await call(resolver.resolve)
            if _clock.now_s() >= cleanup_at_s:
                with suppress(PrimacyError):
                    commits = await call(resolver.expired_commits)
                    # After a large batch there are probably more rows, so go on without a pause.
                    if await call(partial(resolver.forget, commits)) >= FORGET_ROWS_MAX // 2:
                        continue
                cleanup_at_s = _clock.now_s() + CLEANUP_INTERVAL_S
            await _clock.sleep(INTERVAL_S)
    finally:
        thread.submit(resolver.close)
        thread.shutdown(wait=False)
