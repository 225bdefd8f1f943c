"""Record why an epoch ended, for `primacy history`.

Only the old primary knows why it stepped down, and it may be unable to report until long after
the failover. It and its successor therefore each write a separate report, and readers join the
reports with the history. No decision depends on them.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.cluster.fault_findings import finding_of
from primacy.cluster.snapshot import SnapshotSlot
from primacy.codes import FindingCode, ReasonCode
from primacy.coordination.api import Put, Store, Txn, absent
from primacy.errors import PrimacyError
from primacy.model import Epoch, NodeId
from primacy.replication.records import CAUSES_PREFIX, EndReport, HistoryRecord, encoded, epoch_key
from primacy.telemetry import Event, Sink

REPORTS_WAITING_MAX = 100
DELAYS_KEPT = 500
RETRY_AFTER_S = 1.0
SETTLE_S = 0.06
"""A stall is logged when it ends, which can be just after the lease loss that it caused."""

DELAYS = {
    "loop-stalled": ("late_s", "the event loop stalled for {:.1f} s"),
    "store-sync-slow": ("took_s", "a disk sync of the store took {:.1f} s"),
}
"""For each event that reports a delay, the field with its duration and the text for a report."""


class CauseRecorder:
    """An event sink that passes events on and reports the end of each epoch to the store."""

    def __init__(
        self, node: NodeId, sink: Sink, *, snapshots: SnapshotSlot, clock: Clock, ttl_s: float
    ) -> None:
        self._node = node
        self._sink = sink
        self._snapshots = snapshots
        self._clock = clock
        self._ttl_s = ttl_s
        # The store's latest term, and when a new one last began. Neither concerns the epoch.
        self._term = 0
        self._elected_at_s = float("-inf")
        self._recent: deque[tuple[float, Event]] = deque(maxlen=DELAYS_KEPT)
        self._waiting: asyncio.Queue[tuple[float, EndReport]] = asyncio.Queue(REPORTS_WAITING_MAX)

    def __call__(self, event: Event) -> None:
        """Pass the event on, remember it if it shows a delay, and report it if it ends an epoch.

        A `claimed` event means that this node has been elected, so it reports on the epoch before.
        """
        self._sink(event)
        match event.name, event.fields:
            case "store-leader", {"leader": str(), "term": int(term)}:
                if term > self._term > 0:  # In the same term, this node has only reconnected.
                    self._elected_at_s = self._clock.now_s()
                self._term = term
            case "loop-stalled" | "store-sync-slow" | "store-leader", _:
                self._recent.append((self._clock.now_s(), event))
            case "claimed", {"epoch": int(epoch), "kind": "switchover"}:
                reason = "began to take over in a switchover"
                self._report(epoch - 1, reason, ReasonCode.SWITCHOVER_BEGUN)
            case "claimed", {"epoch": int(epoch)}:
                self._report(epoch - 1)
            case "gave-up", {"epoch": int(epoch), "reason": str(reason), "code": str(code)}:
                self._report(epoch, f"stepped down: {reason}", code)
            case "lease-lost", {"reason": str(reason), "code": str(code)}:
                snapshot = self._snapshots.newest
                if snapshot is not None and snapshot.view.lease is not None:
                    self._report(snapshot.view.lease.epoch, f"lost its lease: {reason}", code)
            case _:
                pass

    def _report(self, epoch: int, reason: str = "", code: str = "") -> None:
        if epoch > 0:
            report = EndReport(epoch=Epoch(epoch), node=self._node, reason=reason, code=code)
            with contextlib.suppress(asyncio.QueueFull):
                self._waiting.put_nowait((self._clock.now_s(), report))

    async def run(self, store: Store) -> None:
        """Write reports until cancelled. Only a node's first report of an epoch is kept."""
        while True:
            at_s, report = await self._waiting.get()
            await self._clock.sleep(SETTLE_S)
            # Whatever has cost a primary its lease happened within about two leases.
            delays = self._delays(since_s=at_s - 2 * self._ttl_s)
            await self._write(store, replace(report, delays=delays))
            # A report without a code is the successor's. It may also know why the old agent
            # stopped.
            if not report.code and (former := self._of_stopped_agent(report.epoch)) is not None:
                await self._write(store, former)

    async def _write(self, store: Store, report: EndReport) -> None:
        key = f"{epoch_key(CAUSES_PREFIX, report.epoch)}/{report.node}"
        while True:
            with contextlib.suppress(PrimacyError):
                await store.txn(Txn(compares=(absent(key),), then=(Put(key, encoded(report)),)))
                break
            await self._clock.sleep(RETRY_AFTER_S)

    def _of_stopped_agent(self, epoch: Epoch) -> EndReport | None:
        """Report for the epoch's primary, if its agent left the reason in its last status."""
        snapshot = self._snapshots.newest
        if snapshot is None or (branch := snapshot.view.store.branches.get(epoch)) is None:
            return None
        finding = finding_of(snapshot.view.store.nodes.get(branch.node), FindingCode.AGENT_STOPPED)
        if finding is None:
            return None
        reason = f"lost its lease: {finding.message}"
        return EndReport(
            epoch=epoch, node=branch.node, reason=reason, code=ReasonCode.AGENT_STOPPED
        )

    def _delays(self, *, since_s: float) -> tuple[str, ...]:
        """Describe the recent stalls and elections that may have cost a primary its lease."""
        recent = [event for at_s, event in self._recent if at_s >= since_s]
        delays = []
        for name, (field, text) in DELAYS.items():
            times = [float(event.fields[field] or 0) for event in recent if event.name == name]
            # Stalls follow one another, whereas several writes can wait for the same sync.
            lost_s = sum(times) if name == "loop-stalled" else max(times, default=0.0)
            # A delay of less than a tenth of the lease is not worth mentioning.
            if lost_s >= self._ttl_s / 10:
                delays.append(text.format(lost_s))
        if self._elected_at_s >= since_s:
            delays.append("the store held an election")
        elif any(event.name == "store-leader" for event in recent):
            delays.append("contact with the store's leader was lost")
        return tuple(delays)


class Cause(NamedTuple):
    """Why an epoch ended. A change that was requested has no code, since its kind says so."""

    text: str = ""
    code: str = ""


def cause_of(
    record: HistoryRecord, previous: HistoryRecord | None, reports: Iterable[EndReport]
) -> Cause:
    """Explain why the epoch before `record` ended. Empty if nothing was recorded.

    `previous` is the history record before `record`, or None if there is none.
    """
    if record.kind == "switchover":
        return Cause("a switchover was requested")
    if record.kind == "upgrade":
        return Cause("an upgrade was requested")
    if record.kind == "start":
        return Cause("all nodes were stopped and started")
    if previous is None:
        return Cause()
    relevant = [each for each in reports if previous.epoch <= each.epoch < record.epoch]
    parts = [f"{each.node} {each.reason}" for each in relevant if each.reason]
    codes = [each.code for each in relevant if each.reason and each.epoch == previous.epoch]
    # Prefer any code to `SWITCHOVER_BEGUN`, which sorts last. A primary that steps down while its
    # successor takes over has the more telling reason.
    code = min(codes, key=lambda each: each == ReasonCode.SWITCHOVER_BEGUN, default="")
    if relevant and not codes:
        code = ReasonCode.PRIMARY_VANISHED
        parts.insert(
            0,
            f"{previous.node} stopped renewing its lease without reporting a reason"
            " (its agent or host was down, frozen or unreachable)",
        )
    parts += [f"seen on {each.node}: {', '.join(each.delays)}" for each in relevant if each.delays]
    return Cause("; ".join(dict.fromkeys(parts)), code)
