"""Both sides of `primacy notify test`, in which every node uses each of its channels once."""

import secrets
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.cluster.control.status_reader import read_statuses
from primacy.config import Config
from primacy.config.notify import Channel
from primacy.coordination.api import Store
from primacy.coordination.recipes.operations import next_change
from primacy.errors import PrimacyError, Rejected
from primacy.health.notify.channels import Channels
from primacy.model import NodeId
from primacy.node import orders
from primacy.node.components import Components
from primacy.node.store.access import singles_of, store_of
from primacy.operations.notify_records import TRIALS_PREFIX, Message, Subject, Trial
from primacy.replication.records import decoded

RETRY_S = 2.0
NOT_LOADED = "the node has not loaded this setting"


async def try_channels(config: Config) -> dict[NodeId, dict[Channel, str]]:
    """Return each node's error on each channel, or an empty string where the delivery worked."""
    if not config.notify.channels:
        raise Rejected(
            "notifications are not configured",
            hint="Add a section [notify]; see docs/manual/monitoring.md.",
        )
    async with store_of(config) as store, singles_of(config) as singles:
        trials = [Trial(id=secrets.token_hex(8), node=node) for node in config.members]
        answered = await orders.ask(store, SystemClock(), trials)
        running = await read_statuses(singles)
    results = {}
    for trial in trials:
        silence = NOT_LOADED if trial.node in running else "the node does not answer"
        errors = answered.get(trial.node, trial).errors or {}
        results[trial.node] = dict.fromkeys(config.notify.channels, silence) | errors
    return results


async def answer_trials(parts: Components, store: Store, on_answered: Callable[[], None]) -> None:
    """Run until cancelled."""
    while True:
        try:
            stored = await store.range(TRIALS_PREFIX, is_prefix=True)
            for trial in (decoded(Trial, item.value) for item in stored.items):
                if trial.node == parts.node and not trial.is_answered:
                    await _answer(parts, store, trial)
                    on_answered()
            await next_change(store, TRIALS_PREFIX, stored.revision)
        except PrimacyError, msgspec.DecodeError:
            await parts.clock.sleep(RETRY_S)


async def _answer(parts: Components, store: Store, trial: Trial) -> None:
    channels = parts.config.notify.channels
    wall_s = parts.clock.wall_s()
    text = f"node {parts.node} can send notifications"
    subject = Subject(check="notifications", node=parts.node, severity="ok", message=text)
    message = Message(
        id=trial.id,
        incident=trial.id,
        kind="test",
        subject=subject,
        since_wall_s=wall_s,
        wall_s=wall_s,
    )

    async def answered() -> Trial:
        errors = await Channels(parts.config, parts.node).deliver(dict.fromkeys(channels, message))
        return replace(trial, errors=errors)

    await orders.serve(
        store,
        parts.clock,
        answered(),
        in_progress=lambda: trial,
        failed=lambda error: replace(trial, errors=dict.fromkeys(channels, str(error))),
    )
