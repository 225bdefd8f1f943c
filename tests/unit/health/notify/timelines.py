"""Evidence of a cluster's states, and the messages that it causes as time passes."""

from dataclasses import replace

from msgspec.structs import replace as changed
from tests.unit.cluster.situations import A, B, C
from tests.unit.operations.evidences import evidence, failover, reports
from tests.unit.web.given import member

from primacy.health.notify.decisions import after_delivery, decide, due
from primacy.health.notify.observation import Activity, observe
from primacy.operations.notify_records import Ledger
from primacy.replication.records import decoded, encoded

HEALTHY = evidence()
WITHOUT_B = {A: member(A), C: member(C)}
DEAD_REPLICA = evidence(stores=WITHOUT_B)
STARTING = evidence(nodes=reports(state="starting"))
NO_MAJORITY = evidence(has_majority=False, stores={A: member(A)})
FIRST = changed(failover(1), kind="bootstrap", node=B)


def with_backup(**state):
    return replace(HEALTHY, backup=changed(HEALTHY.backup, **state))


def with_history(*changes, **more):
    return evidence(history=(FIRST, *changes), last=changes[-1], **more)


FAILING_ARCHIVE = with_backup(error="no space", failing="log")


class Timeline:
    def __init__(self, first=HEALTHY):
        self.ledger = Ledger(sender=A)
        self.sent, self.attempts_s, self.heartbeats, self.error = [], [], 0, ""
        self.run(first, 5)

    def run(self, given, duration_s, *, step_s=5, **activity):
        """Return the kinds of the messages that are delivered meanwhile."""
        observation, before = observe(given, Activity(**activity)), len(self.sent)
        for _ in range(int(duration_s // step_s)):
            ledger = decide(self.ledger, observation, step_s, ("webhook", "heartbeat"))
            for channel, message in due(ledger, is_healthy=observation.is_healthy).items():
                ledger = after_delivery(ledger, channel, self.error)
                self.heartbeats += message is None
                if message is not None:
                    self.attempts_s.append(ledger.now_s)
                    self.sent += [] if self.error else [message]
            self.ledger = decoded(Ledger, encoded(ledger))
        return [each.kind for each in self.sent[before:]]
