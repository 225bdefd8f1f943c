"""A node of release 0.5.0 and a node of this one share the records of notifications."""

import os
import subprocess
import sys
from dataclasses import replace

import msgspec
import pytest
from msgspec.structs import replace as changed
from tests import releases
from tests.unit.cluster.situations import (
    A,
    B,
    status,
)
from tests.unit.health.notify.decisions import DECISIONS, EXPIRING, decision_in, hangs
from tests.unit.health.notify.timelines import (
    DEAD_REPLICA,
    HEALTHY,
    STARTING,
    Timeline,
)

from primacy.cluster.earlier_codes import code_of
from primacy.operations.notify_records import Ledger
from primacy.replication.records import (
    Decision,
    EndReport,
    NodeStatus,
    decoded,
    encoded,
)

pytestmark = pytest.mark.integration

# This runs in the files of release 0.5.0, so it imports from the tests of that release.
EARLIER_SENDER = """
import sys
import msgspec
from tests.unit.daemon.evidences import NOW_S, evidence, reports
from tests.unit.notify.test_what_is_sent import WITHOUT_B, Timeline
from primacy.cluster.causes import EndReport
from primacy.daemon.notify.records import Ledger
from primacy.replication.records import Decision, NodeStatus, decoded, encoded

ledger, *records = msgspec.msgpack.decode(sys.stdin.buffer.read())
decision, status, report = map(decoded, (Decision, NodeStatus, EndReport), records)
vitals = {"certificates": {"node": NOW_S + 20 * 86_400}, "restarts": list(status.findings)}
timeline = Timeline()
timeline.ledger = decoded(Ledger, ledger) if ledger else timeline.ledger
given = evidence(vitals={} if ledger else vitals, stores=WITHOUT_B)
kinds = timeline.run(given, 90, decisions=[decision])
answer = kinds, *map(encoded, (timeline.ledger, decision, status, report))
sys.stdout.buffer.write(msgspec.msgpack.encode(answer))
"""


def test_sender_of_release_0_5_0_can_take_turns_with_this_one(tmp_path):
    release = releases.unpack("0.5.0", tmp_path)
    decision = decision_in(DECISIONS[0][0])
    report = EndReport(epoch=1, node=A, reason="stepped down: it hung", code="primary-hung")
    records = [*map(encoded, (decision, status(B, findings=tuple(hangs("router"))), report))]

    def run_earlier(ledger):
        done = subprocess.run(
            [sys.executable, "-c", EARLIER_SENDER],
            input=msgspec.msgpack.encode([ledger, *records]),
            cwd=release,
            env={**os.environ, "PYTHONPATH": str(release / "src")},
            stdout=subprocess.PIPE,
            check=True,
        )
        kinds, *rewritten = msgspec.msgpack.decode(done.stdout)
        return kinds, *map(
            decoded, (Ledger, Decision, NodeStatus, EndReport), rewritten, strict=False
        )

    timeline = Timeline()
    kinds, timeline.ledger, decision, earlier_status, report = run_earlier(b"")
    assert sorted(kinds) == ["problem", "problem", "repair", "repair"]
    assert (decision.code, code_of(decision), code_of(report)) == (
        "",
        "replica-hung",
        "stepped-down",
    )

    vitals = changed(EXPIRING.vitals[1], restarts=list(earlier_status.findings))
    both = replace(DEAD_REPLICA, vitals=[vitals])
    assert timeline.run(both, 600, decisions=[decision]) == []
    assert [each.subject.node for each in timeline.ledger.incidents] == [B, B]
    assert timeline.run(replace(STARTING, vitals=[vitals]), 90, decisions=[decision]) == ["changed"]
    assert timeline.run(HEALTHY, 90, decisions=[decision]) == ["resolved"] * 2

    assert timeline.run(DEAD_REPLICA, 90, decisions=[decision]) == ["problem"]
    assert run_earlier(encoded(timeline.ledger))[0] == []
