"""The check `notifications`: whether anyone would be told of a problem.

A *channel* is the webhook, the command or the heartbeat. The heartbeat calls an outside monitor's
URL for as long as the cluster has no *problem*, that is, no finding that makes `primacy status`
fail. Every node publishes which channels it could not use. One node at a time sends, and keeps the
*ledger*, which has the time of its last round and the state of each channel's deliveries.
"""

from collections.abc import Iterator

from primacy.cluster.control.display import when
from primacy.codes import FindingCode
from primacy.health.doctor.results import NO_STORE, critical, ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence
from primacy.operations.notify_records import Ledger

FAILURES_MIN = 2
"""How many deliveries in a row must fail. After a failure, another node tries, usually with
success."""
SILENT_MAX_S = 300.0

_LOAD = (
    "Run `primacy deploy`, or add [notify] to the file on each host and restart its agent. Then run"
    " `primacy notify test`."
)


def check_notifications(evidence: Evidence) -> Iterator[Finding]:
    channels = evidence.config.notify.channels
    if not channels:
        yield warning(
            "notifications are off, so nobody is told when the cluster needs help",
            "Add a section [notify]; see docs/manual/monitoring.md.",
        )
        return
    if not evidence.has_store:
        yield NO_STORE
        return
    running = sorted(evidence.status.stores)  # The nodes that have answered.
    if missing := [node for node in running if node not in evidence.notifiers]:
        yield warning(f"notifications have not started on {', '.join(missing)}", _LOAD)
    for node in (each for each in running if each not in missing):
        for channel, (obstacle, hint) in evidence.notifiers[node].obstacles.items():
            message = f"{node} cannot use the {channel} of [notify]: {obstacle}"
            yield warning(
                message,
                f"Correct this on the host of {node}. {hint}",
                is_problem=True,
                code=FindingCode.CHANNEL_UNUSABLE,
                node=node,
                item=channel,
            )
    if evidence.notifications is not None:
        yield from _deliveries(evidence.notifications, evidence.status.read_at_s)
    gap = "" if "heartbeat" in channels else "; only a heartbeat would show the loss of all hosts"
    yield ok(f"problems are reported through the {' and the '.join(channels)}{gap}")


def _deliveries(ledger: Ledger, now_s: float) -> Iterator[Finding]:
    if now_s - ledger.wall_s > SILENT_MAX_S:
        yield critical(f"no node has looked for problems since {when(ledger.wall_s)} UTC", _LOAD)
        return
    for channel, outbox in ledger.outboxes.items():
        if outbox.failures < FAILURES_MIN:
            continue
        since = when(outbox.failing_since_wall_s)
        waiting = f"; {len(outbox.messages)} message(s) are waiting" if outbox.messages else ""
        setting = "notify.command" if channel == "command" else f"the URL in notify.{channel}_file"
        yield critical(
            f"deliveries to the {channel} have failed since {since} UTC: {outbox.error}{waiting}",
            f"Check {setting} and the receiver, then run `primacy notify test`.",
            # No heartbeat is sent while there is a problem, so its own failure must not be one.
            is_problem=channel != "heartbeat",
            code=FindingCode.DELIVERIES_FAILING,
            item=channel,
        )
