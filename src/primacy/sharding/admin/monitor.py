"""The background work of a sharded database, which one agent at a time does under a lock.

`monitor` runs two loops:

- `_publish` asks each shard for its size, its fence and its prepared transactions, and stores these
  *observations* for the status displays. It also reopens a shard that an interrupted move has left
  closed (see `Control.switch`), and deletes old abort rows (see `transactions/commit.py`).
- `_keep_protected` brings the guards (`guards/`) up to date when the schema, the tables' shards or
  the feature level have changed.

A shard's *fence* is the lowest map version that it serves.

An *abort row* records on a shard that a transaction across shards must never commit. A *guard*
makes a shard refuse a client that takes its version of a table for the whole. The schema
has *drifted* if the shards' catalogs differ. `operate` runs a function with a `Control` in a
thread.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Put, Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock import Claim
from primacy.errors import PrimacyError
from primacy.sharding.admin.admission import NO_SESSION_MODE, SET_SESSION_MODE, differing_passwords
from primacy.sharding.admin.catalogs import compare_catalogs
from primacy.sharding.admin.schema import protect
from primacy.sharding.control import Control, operate
from primacy.sharding.guards import NEEDS_OWNER, unguarded
from primacy.sharding.map.model import Shard
from primacy.sharding.map.storage import PREFIX, level_of_store, read_map, reopen
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.query.ddl.journal import is_locked, read_pending
from primacy.sharding.sessions.base import FORGET_ROWS_MAX
from primacy.sharding.status import OBSERVATIONS_KEY, InDoubt, Observations, ShardState

OBSERVE_EVERY_S = 5.0
ANSWER_WITHIN_S = 5.0
LOCK_TTL_S = 15.0
THREADS_MAX = 16
IN_DOUBT_SHOWN_MAX = 500
FORGET_EVERY_S = 600.0
ABORTS_KEPT = 10_000
"""Deleting abort rows pauses a shard for a moment, which is not worth it for fewer."""
ABORTS_AT_ONCE_MAX = 200_000


def observe(control: Control, *, count_rows: bool = False, drift: bool = False) -> Observations:
    """Ask all shards at once. A shard that fails is reported with its error.

    `count_rows` also counts the rows of every table, and `drift` checks catalogs and guards.
    """
    current = control.map
    in_doubt = list[InDoubt]()

    def one(shard: Shard) -> ShardState:
        state = ShardState(url=shard.short_url)
        name = shard.name
        try:
            rows = rows_of(session := control.connect(shard, ANSWER_WITHIN_S))
            state.fence = session.fence()
            state.size_bytes = rows.size_bytes()
            in_doubt.extend(InDoubt(b.id, name, b.decider, b.started_s) for b in session.prepared())
            if drift and len(current.shards) > 1:
                state.unguarded = _unguarded(control, name)
            if count_rows:
                rows = rows_of(control.connect(shard))
                with suppress(PrimacyError):  # A move has just ended, or the schema has drifted.
                    state.rows = {
                        # The hidden keys are those of rows that a move has left on a shard that
                        # does not own them.
                        table.name: rows.count(table, current.hidden_keys(name, table))
                        if name in current.shards_of(table)
                        else 0
                        for table in current.tables.values()
                        if table.columns
                    }
        except PrimacyError as error:
            state.error = error.what
        return state

    with ThreadPoolExecutor(THREADS_MAX) as pool:
        states = dict(zip(current.shards, pool.map(one, current.shards.values()), strict=True))
    oldest = sorted(in_doubt, key=lambda each: (each.id, each.shard))[:IN_DOUBT_SHOWN_MAX]
    observations = Observations(states, oldest)
    if not any(each.error for each in states.values()):
        observations.other_passwords = differing_passwords(control.url, current)
    if drift:
        reached = [name for name, each in states.items() if not each.error]
        try:
            observations.drift, observations.notes = compare_catalogs(control, reached)
        except PrimacyError as error:
            observations.notes = [f"the catalogs were not compared: {error.what}"]
    return observations


def _unguarded(control: Control, shard: str) -> list[str]:
    """Say what the shard's own URL fails to refuse. A running job changes the guards."""
    tables = [] if control.map.job else unguarded(control, shard)
    remedy = f"{NEEDS_OWNER} Then run `primacy shard schema --resume`."
    problems = [f"its own URL does not refuse {name}. {remedy}" for name in tables]
    is_routed = control.session(shard).refuses_reads()
    return problems if is_routed else [*problems, f"{NO_SESSION_MODE}. {SET_SESSION_MODE}"]


def forget_aborts(control: Control) -> None:
    """Delete the abort rows of shards that have many. A busy shard is left for the next time.

    An abort row stops a transaction that was open on its shard before the row was written.
    Raising the fence waits for all of those to end, after which none of them can commit.
    """
    for name in control.map.shards:
        with suppress(PrimacyError):
            session = control.connect(control.map.shard(name), ANSWER_WITHIN_S)
            aborts = session.aborts(ABORTS_AT_ONCE_MAX)
            if len(aborts) > ABORTS_KEPT:
                # Raise the shard's fence, and store the same map under the next version.
                control.switch([name], lambda old: old)
                for start in range(0, len(aborts), FORGET_ROWS_MAX):
                    session.forget(aborts[start : start + FORGET_ROWS_MAX])


async def monitor(store: DeclaredStore, url: ShardedUrl, clock: Clock) -> None:
    """Keep the stored observations current until cancelled. One process at a time does so."""
    while True:
        with suppress(PrimacyError):
            claim = Claim(store, f"{PREFIX}monitor/", clock=clock, ttl_s=LOCK_TTL_S, value=b"")
            await claim.take()
            try:
                async with claim.keeper.guarding(), asyncio.TaskGroup() as tasks:
                    protecting = tasks.create_task(_keep_protected(store, url, clock))
                    with suppress(PrimacyError):
                        await _publish(store, url, clock, claim)
                    protecting.cancel()
            finally:
                await claim.give_up()
        await clock.sleep(OBSERVE_EVERY_S)


async def _keep_protected(store: DeclaredStore, url: ShardedUrl, clock: Clock) -> None:
    """Create the guards after an upgrade, and follow the schema changes of routers of 0.8.0."""
    # The state for which the guards were last updated.
    protected_state: object = None
    while True:
        await clock.sleep(OBSERVE_EVERY_S)
        with suppress(PrimacyError):
            current = await read_map(store)
            pending = await read_pending(store)
            owners = [list(current.shards), *(each.shards for each in current.keyspaces.values())]
            state = current.schema_version, owners, pending, await level_of_store(store)
            is_due = state != protected_state and not current.job
            if is_due and not await is_locked(store):
                await operate(store, url, protect)
                protected_state = state
            elif current.job:
                protected_state = None


async def _publish(store: DeclaredStore, url: ShardedUrl, clock: Clock, claim: Claim) -> None:
    """Store the observations whenever they change, under the lease of the monitor's lock."""
    published = None
    forgot_s = clock.now_s()
    while True:
        if clock.now_s() - forgot_s > FORGET_EVERY_S:
            await operate(store, url, forget_aborts)
            forgot_s = clock.now_s()
        if (seen := await operate(store, url, observe)) != published:
            put = Put(OBSERVATIONS_KEY, msgspec.json.encode(seen), claim.keeper.lease)
            await store.txn(Txn(then=(put,)))
            published = seen
        await clock.sleep(OBSERVE_EVERY_S)
        # A fence that is still above the map's version after this pause has lost its mover.
        await reopen(store, max(each.fence or 0 for each in seen.shards.values()))
