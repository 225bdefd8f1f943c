"""Runs a statement that affects its session, its transaction or a source of ids.

The planner's `Effects` say what a statement does besides reading and writing rows. On its own, that
would reach only the shard that runs it, so each kind needs a further step:

- A changed setting or variable is read back and passed to the other shards' sessions.
- A notification is held back until the commit, because PostgreSQL cannot prepare it.
- A new password of the connection's own user is kept for later logins.
- `setval()` runs on the first shard, which has the sequences.
- The id counters of a table start again if the statement has left it empty.

With `executor.begins_at_write`, the first write opens a transaction, as in the DB-API. A `Step("",
...)` has no SQL of its own, and only carries something that is to happen at the commit.
"""

from contextlib import nullcontext, suppress
from functools import partial

from primacy.driver.exceptions import Error
from primacy.sharding.client.interface import Connection
from primacy.sharding.client.state import SessionState
from primacy.sharding.query import ids
from primacy.sharding.query.context import Run
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.router import Statement
from primacy.sharding.query.sql.lexer import postgresql_literal
from primacy.sharding.query.writes.effects import Effects
from primacy.sharding.query.writes.notifications import Notification
from primacy.sharding.query.writes.passwords import HASHED, NewPassword
from primacy.sharding.query.writes.sequences import adopt_sequence, make_durable, sequence_refusal
from primacy.sharding.sessions.results import Parameters, Result
from primacy.sharding.transactions.coordinator import Step


def run_with_effects(
    executor: Connection,
    state: SessionState,
    statement: Statement,
    effects: Effects,
    parameters: Parameters,
) -> Result:
    """Run a statement, and take the further steps that its `effects` need."""
    run = Run(statement.context, executor, statement.template.values(parameters))
    transaction = executor.transaction
    if effects.password:
        result = executor.run_plan(statement, parameters)
        _use_password(executor, run, effects.password)
        return result
    if effects.notification and (transaction.is_open or executor.begins_at_write):
        transaction.is_open = True
        return _hold_back(executor, run, effects.notification)
    if effects.notification and effects.notification.has_rows:  # They may be on any shard.
        with executor.atomic():
            return _hold_back(executor, run, effects.notification)
    transaction.may_notify = effects.may_notify
    try:
        return _run(executor, state, statement, effects, parameters)
    finally:
        transaction.may_notify = False


def _use_password(executor: Connection, run: Run, change: NewPassword) -> None:
    """If the connection's own user has a new plain-text password, use it from the commit on."""
    password = change.value.value(run.values)
    # An empty name stands for the current user.
    is_own = executor.user() and change.user in ("", executor.user())
    if is_own and isinstance(password, str) and not HASHED.fullmatch(password):
        keep = partial(executor.change_password, password)
        if executor.transaction.is_open:
            executor.transaction.add_step(Step("", on_commit=keep))
        else:
            keep()


def _hold_back(executor: Connection, run: Run, notification: Notification) -> Result:
    """Let a server check the notification and undo it. The commit sends it again."""
    sql = notification.statement
    # For pg_notify(), the statement yields channels and payloads, which become constants.
    if notification.column:
        rows = list(run.collect([run.execute(sql)]))
        lists = (", ".join(postgresql_literal(row[n] or "") for row in rows) for n in (0, 1))
        arguments = (f"pg_catalog.unnest(ARRAY[{each}]::pg_catalog.text[])" for each in lists)
        sql = f"SELECT pg_catalog.pg_notify({', '.join(arguments)}) AS {notification.column}"
    transaction = executor.transaction
    # Use a shard that is already in the transaction, if there is one.
    shard = next(iter(transaction.participants), run.context.map.first_shard)
    # The empty name is that of primacy's own savepoints.
    transaction.savepoint("")
    try:
        with executor.bookkeeping():
            result = executor.on_shard(shard, sql, None, write=False)
    finally:
        with suppress(Error):  # The whole transaction has then been rolled back.
            transaction.roll_back_to("")
            transaction.release("")
    transaction.add_step(Step("", notification=sql))
    return result


def _run(
    executor: Connection,
    state: SessionState,
    statement: Statement,
    effects: Effects,
    parameters: Parameters,
) -> Result:
    """Run a statement that changes settings, variables, locks, sequences or id counters."""
    template = statement.template
    run = Run(statement.context, executor, template.values(parameters))
    if effects.restarted:
        return _restarting_counters(executor, statement, run, effects.restarted)
    shard = statement.context.plan(template.text).single_shard(run.values)
    check_effects(state, effects, run, shard)
    for relation, column in effects.columns:
        adopt_sequence(run, relation, column)
    writes = statement.writes or effects.writes
    if (writes or effects.needs_transaction) and executor.begins_at_write:
        executor.transaction.is_open = True
    if effects.setval:
        return _set_sequence(executor, run, *effects.setval)
    if shard is None:
        return executor.run_plan(statement, parameters)
    run.needs_views_expanded(statement.plan, shard, can_expand=False)
    # In a transaction, a lost connection is an error and cannot go unnoticed between the steps.
    with nullcontext() if executor.transaction.is_open else executor.atomic():
        result = executor.on_shard(*run.request(shard, template.text), write=writes)
        state.spread(effects, run.values, shard)
        if effects.uses_sequence:
            make_durable(run)
    return result


def check_effects(state: SessionState, effects: Effects, run: Run, shard: str | None) -> None:
    """Refuse effects that cannot be passed on to the other shards.

    `shard` is the one that can run the whole statement, or None if it needs several.
    """
    if shard is None and effects.needs_one_shard:
        raise refused(
            "a statement that runs on several shards cannot change settings, variables or locks",
            "Change them in a statement of its own.",
        )
    state.check(effects, run.values)


def _set_sequence(executor: Connection, run: Run, query: str, name: str) -> Result:
    """Compute the arguments of setval() over all shards, and call it on the first."""
    rows = list(run.collect([run.execute(query)]))
    if len(rows) != 1:
        raise sequence_refusal("setval() for several rows")
    sql = f"SELECT pg_catalog.setval({', '.join(map(run.bind, rows[0]))}) AS {name}"
    with executor.atomic():
        result = executor.on_shard(*run.request(run.context.map.first_shard, sql), write=False)
        make_durable(run)
    return result


def _restarting_counters(
    executor: Connection, statement: Statement, run: Run, tables: list[str]
) -> Result:
    """Run a schema change, and restart the id counters of those `tables` that it leaves empty.

    Once the change has ended, no client can use a block of ids that it reserved before.
    """
    counters = [executor.with_store(partial(ids.counters_of, table=each)) for each in tables]
    result = executor.run_plan(statement, None)
    for table, keys in zip(tables, counters, strict=True):
        # Planning any statement loads the new catalog, from which the table may be gone.
        if keys and executor.plan("SELECT 1", None).context.catalog.find("", table):
            query = f"SELECT 1 FROM {run.context.quote(table)} LIMIT 1"
            if not list(executor.execute(query, None, stream=False).rows):
                executor.with_store(partial(ids.restart, counters=keys))
    return result
