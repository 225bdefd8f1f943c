"""One node's rounds of examining the cluster and sending messages.

One node is the sender. It rewrites the ledger in each round, on condition that no other node has,
and another node takes over when the ledger stops changing. A message is stored before it is sent
and removed afterwards, so it is delivered at least once. A node that cannot use the store keeps a
ledger of its own in memory.

The *ledger* has the open incidents and each channel's waiting messages; see `decisions.py`.
`observation.py` selects what the owner should hear.

An *incident* is a fault that lasts, and a *channel* is a way to reach the owner. A node's
`Readiness` says what would keep it from sending. The `Activity` is the planned work and the
automatic decisions, which the evidence lacks.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import replace

import msgspec

from primacy.cluster.control.status_reader import READ_WITHIN_S
from primacy.cluster.diagnostics import DRILLED_EPOCH_KEY
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.records import read, read_prefix
from primacy.errors import PrimacyError, Unavailable
from primacy.health.notify.channels import Channels
from primacy.health.notify.decisions import after_delivery, decide, due
from primacy.health.notify.observation import Activity, Observation, observe
from primacy.model import NodeId, Revision
from primacy.node.components import Components
from primacy.operations.adoption.records import REPORTS_PREFIX
from primacy.operations.evidence import read_evidence
from primacy.operations.notify_records import LEDGER_KEY, READINESS_PREFIX, Ledger, Readiness
from primacy.replication.records import DECISIONS_PREFIX, TASKS_PREFIX, Decision, decoded, encoded
from primacy.telemetry import Event

ROUND_S = 5.0
IDLE_ROUND_S = 10.0
BUSY_ROUND_S = 1.0
"""The pause between queued messages. Slack accepts one message a second."""
TAKE_OVER_S = 20.0
"""Longer than a delivery, and than the pause between two rounds."""
ELAPSED_MAX_S = 30.0
"""Nothing is known about a longer gap between two rounds, so no more of it counts."""
DECISIONS_EVERY_S = 60.0


class Notifier:
    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._store = store
        self._clock = parts.clock
        self._channels = Channels(parts.config, parts.node)
        self._revision = Revision(0)
        self._changed_s = self._clock.now_s()
        """When this node first saw the ledger at that revision, or last advanced it."""
        self._own = Ledger(sender=parts.node)
        """The ledger in memory, for the time in which the stored one cannot be used."""
        self._local_changed_s = self._changed_s
        self._readiness: Readiness | None = None
        self._targets: list[str] = []
        """Where the channels deliver. A change ends their back-off."""
        self._decisions: list[Decision] = []
        self._decisions_read_s = -math.inf
        self._should_retry = False

    def retry_soon(self) -> None:
        """End the back-off of failing channels, because their cause may have been removed."""
        self._should_retry = True

    async def run_round(self) -> float:
        """Run a round on the stored ledger, or on the one in memory if that fails.

        Return the seconds until the next round.
        """
        readiness, targets = await asyncio.to_thread(self._channels.inspect)
        self._should_retry |= targets != self._targets
        self._targets = targets
        try:
            await self._publish(readiness)
            pause_s = await self._shared_round()
        except PrimacyError, TimeoutError:
            await self._local_round(is_alone=True)
            return ROUND_S
        if self._own.incidents or any(each.messages for each in self._own.outboxes.values()):
            await self._local_round(is_alone=False)
        else:
            self._own.now_s += self._clock.now_s() - self._local_changed_s
            self._local_changed_s = self._clock.now_s()
        return pause_s

    async def _publish(self, readiness: Readiness) -> None:
        if readiness != self._readiness:
            put = Put(READINESS_PREFIX + self._parts.node, encoded(readiness))
            async with asyncio.timeout(READ_WITHIN_S):
                await self._store.txn(Txn(then=(put,)))
            self._readiness = readiness

    async def _shared_round(self) -> float:
        """Run a round on the stored ledger if this node is the sender, or can take over.

        Return the seconds until the next round.
        """
        ledger = await self._load()
        is_abandoned = self._clock.now_s() - self._changed_s >= TAKE_OVER_S
        if ledger.sender != self._parts.node and not is_abandoned:
            return ROUND_S
        ledger.sender = self._parts.node
        evidence = await read_evidence(self._parts.config, self._store, self._clock)
        if not evidence.has_store:
            raise Unavailable("the store cannot be read", hint="See `primacy status`.")
        observation = observe(evidence, await self._read_activity(evidence.status.epoch))
        ledger = self._advance(ledger, observation, since_s=self._changed_s)
        self._changed_s = self._clock.now_s()
        if not await self._save(ledger):
            return ROUND_S
        if due(ledger, is_healthy=observation.is_healthy):
            ledger, has_failed = await self._deliver(ledger, is_healthy=observation.is_healthy)
            if has_failed:  # The fault may be in this host's network or files.
                ledger.sender = self._successor(sorted(evidence.status.stores))
            await self._save(ledger)
        # With False, the heartbeat is left out, so this asks whether more messages are waiting.
        if due(ledger, is_healthy=False):
            return BUSY_ROUND_S
        # No incident is waiting to be announced or resolved.
        is_idle = all(each.announced and each.is_present for each in ledger.incidents)
        return IDLE_ROUND_S if is_idle else ROUND_S

    async def _local_round(self, *, is_alone: bool) -> None:
        """Run a round on the ledger in memory.

        `is_alone` means that the stored ledger cannot be used. Otherwise this node opens no new
        incidents here, and only follows those that it has announced until they end.
        """
        evidence = await read_evidence(self._parts.config, self._store, self._clock)
        observation = replace(observe(evidence, Activity()), occurrences=())
        if not is_alone:
            lasting = [each for each in observation.faults if not each.is_certain]
            observation = replace(observation, faults=lasting, is_healthy=False)
        ledger = self._advance(self._own, observation, since_s=self._local_changed_s)
        self._local_changed_s = self._clock.now_s()
        if not is_alone:
            ledger.incidents = [each for each in ledger.incidents if each.announced]
        self._own, _ = await self._deliver(ledger, is_healthy=observation.is_healthy)

    def _advance(self, ledger: Ledger, observation: Observation, *, since_s: float) -> Ledger:
        """Return the ledger after `observation`. `since_s` is when it was last advanced."""
        elapsed_s = min(self._clock.now_s() - since_s, ELAPSED_MAX_S)
        ledger = decide(ledger, observation, elapsed_s, self._parts.config.notify.channels)
        for outbox in ledger.outboxes.values():
            if outbox.failures and self._should_retry:
                outbox.due_at_s = 0.0
        self._should_retry = False
        return ledger

    async def _deliver(self, ledger: Ledger, *, is_healthy: bool) -> tuple[Ledger, bool]:
        """Return the new ledger, and whether a delivery has failed."""
        deliveries = due(ledger, is_healthy=is_healthy)
        errors = await self._channels.deliver(deliveries)
        events = self._parts.events
        for channel, error in errors.items():
            ledger = after_delivery(ledger, channel, error)
            if error:
                events(Event("notification-failed", {"channel": channel, "reason": error}))
            elif message := deliveries[channel]:
                fields = {"channel": channel, "kind": message.kind, "check": message.subject.check}
                events(Event("notification-sent", {**fields, "id": message.id}))
        return ledger, any(errors.values())

    def _successor(self, running: list[NodeId]) -> NodeId:
        """Return the next running node in the order of the names, which should try to send."""
        later = [node for node in running if node > self._parts.node]
        return (later or running or [self._parts.node])[0]

    async def _load(self) -> Ledger:
        async with asyncio.timeout(READ_WITHIN_S):
            items = (await self._store.range(LEDGER_KEY)).items
        revision = items[0].mod if items else Revision(0)
        if revision != self._revision:
            self._revision, self._changed_s = revision, self._clock.now_s()
        for item in items:
            with suppress(msgspec.DecodeError):  # Repeated messages are better than none.
                return decoded(Ledger, item.value)
        return Ledger(sender=self._parts.node)

    async def _save(self, ledger: Ledger) -> bool:
        """Return False if another node has taken over."""
        txn = Txn((unchanged(LEDGER_KEY, self._revision),), (Put(LEDGER_KEY, encoded(ledger)),))
        async with asyncio.timeout(READ_WITHIN_S):
            result = await self._store.txn(txn)
        if result.is_success:
            self._revision = result.revision
        return result.is_success

    async def _read_activity(self, epoch: int) -> Activity:
        store = self._store
        async with asyncio.timeout(READ_WITHIN_S):
            if self._clock.now_s() - self._decisions_read_s >= DECISIONS_EVERY_S:
                self._decisions = [*(await read_prefix(store, DECISIONS_PREFIX, Decision)).values()]
                self._decisions_read_s = self._clock.now_s()
            tasks = (await store.range(TASKS_PREFIX, is_prefix=True)).items
            is_adopting = epoch == 0 and (await store.range(REPORTS_PREFIX, is_prefix=True)).items
            return Activity(
                is_adopting=bool(is_adopting),
                nodes_with_tasks={each.key.removeprefix(TASKS_PREFIX) for each in tasks},
                drilled_epoch=(await read(store, DRILLED_EPOCH_KEY, int))[0],
                decisions=self._decisions,
            )
