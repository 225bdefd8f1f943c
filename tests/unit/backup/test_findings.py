"""The status, the doctor and the overview agree about backups."""

from dataclasses import replace

import msgspec
import pytest
from tests.unit.operations.evidences import NOW_S, evidence

from primacy.backup.state import ArchiveEnd, BackupState, NodeAccess
from primacy.cluster.control.status import answer_of
from primacy.health.doctor.checks import findings, results
from primacy.model import Finding
from primacy.replication.backup_proofs import Proof, Proofs
from primacy.web.dashboard.verdicts import is_data_safe

URL, DAY_S = "s3://bucket/shop", 86_400
HEALTHY = BackupState(
    url=URL,
    archived=evidence().status.nodes["a"].applied,
    current_at_s=NOW_S,
    enabled_s=NOW_S - 60,
    every_s=DAY_S,
    last_backup_s=NOW_S - 30,
    last_verified_s=NOW_S,
)
FAILED = Proofs(attempt=Proof(backup="x", node="b", failure="rows differ"))


@pytest.mark.parametrize(
    ("fields", "error_of_b", "tone", "text"),
    [
        ({}, "", "ok", ""),
        ({"error": "no primary", "failing_since_s": NOW_S - 1}, "", "ok", ""),
        ({"error": "denied", "failing_since_s": NOW_S - 9}, "", "bad", "failing: denied"),
        ({"current_at_s": NOW_S - 121}, "", "bad", "121 s behind"),
        ({"last_backup_s": None}, "", "warn", "no base backup"),
        ({"last_backup_s": None, "enabled_s": NOW_S - 3 * DAY_S}, "", "bad", "no base backup"),
        ({"last_backup_s": NOW_S - 3 * DAY_S}, "", "bad", "newest base backup"),
        ({"last_gap_s": NOW_S - 10}, "", "bad", "gap"),
        ({"last_gap_s": NOW_S - 40}, "", "warn", "gap"),
        ({"failed_verification": "x failed", "proofs": FAILED}, "", "bad", "on b: rows differ"),
        ({"faults": (Finding("", "critical", "i is wrong", is_problem=True),)}, "", "bad", "i is"),
        ({"url": "s3://bucket/old"}, "", "warn", "not started"),
        ({}, "another key", "bad", "b cannot continue the backups: another key"),
    ],
)
def test_displays_agree(fields, error_of_b, tone, text):
    access = [NodeAccess(node=n, url=URL, error=error_of_b * (n == "b")) for n in "abc"]
    state = msgspec.structs.replace(HEALTHY, **fields)
    given = replace(evidence(), backup=state, archive_access=access)
    found = findings(results(given))
    status = answer_of(given.status, found)
    assert [text in each.message for each in found] == [True] * bool(text)
    assert is_data_safe(status).tone == tone
    assert (bool(status.problems), bool(status.notes)) == (tone == "bad", tone == "warn")


@pytest.mark.parametrize(
    ("fields", "is_shown"),
    [
        ({"current_at_s": NOW_S - 397}, True),
        ({"failing": "log", "error": "taken over"}, True),
        ({}, False),
        ({"current_at_s": NOW_S - 397, "archived_s": NOW_S - 200}, False),
    ],
)
def test_newer_archive_is_the_only_finding_until_it_has_been_continued(fields, is_shown):
    newer = ArchiveEnd(HEALTHY.archived, NOW_S - 300)
    access = [NodeAccess(node=n, url=URL, newer=newer) for n in "abc"]
    state = msgspec.structs.replace(HEALTHY, **fields)
    found = findings(results(replace(evidence(), backup=state, archive_access=access)))
    assert (["newer than all nodes" in each.message for each in found] == [True]) == is_shown
