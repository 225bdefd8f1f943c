"""When backups are proven, by whom, and which ones count afterwards."""

import pytest
from tests.unit.backup.given import Engine, ignore

from primacy.backup import retention
from primacy.backup.catalog import DONOR, VERIFIED
from primacy.backup.restoring import restore_target
from primacy.backup.state import BackupState
from primacy.engines.archiving import Target
from primacy.errors import Rejected
from primacy.health.notify import notifier
from primacy.operations.backup import prover
from primacy.replication.backup_proofs import Proof, Proofs

WEEK_S = 7 * 86_400
STATE = BackupState(current_at_s=0, enabled_s=5, newest_backup="new", newest_backup_node="b")


def attempt(backup="old", failures=0, **outcome):
    return Proofs(
        attempt=Proof(backup=backup, node="c", finished_s=9, **outcome), failures=failures
    )


@pytest.mark.parametrize(
    ("proofs", "expected"),
    [
        (Proofs(), (5, prover.FIRST_AFTER_S)),
        (attempt(), (9, WEEK_S)),
        (attempt(obstacle="no room"), (9, prover.RETRY_S)),
        (attempt("new", 1, failure="differs"), None),
        (attempt("old", 1, failure="differs"), (9, 30)),
        (attempt("old", 3, failure="differs"), (9, 7200)),
        (attempt("old", 900, failure="differs"), (9, WEEK_S)),
    ],
)
def test_next_proof(proofs, expected):
    assert prover.wait_s(STATE, proofs, WEEK_S) == expected


def test_failure_stays_until_the_notifier_has_looked_twice():
    _, pause_s = prover.wait_s(STATE, attempt("old", 1, failure="differs"), WEEK_S)
    assert pause_s > 2 * notifier.IDLE_ROUND_S


def test_independent_replica_goes_first_unless_its_attempt_went_wrong():
    assert prover.ranked(["b", "c"], STATE, attempt()) == ["c", "b"]
    assert prover.ranked(["b", "c"], STATE, attempt(obstacle="no room")) == ["b", "c"]


@pytest.mark.parametrize("suffix", ["", DONOR])
def test_doubted_backup_is_used_only_on_request_and_replaces_none(
    archive, primary, tmp_path, suffix
):
    [first], second = archive.catalog().bases, primary.backup()
    primary.write(2)
    archive.mark([VERIFIED + second.id + suffix])
    catalog = archive.catalog()
    assert bool(catalog.problems) == (not suffix)
    retention.prune(archive, catalog, *retention.period(catalog, 0, 1e10))
    done = restore_target(archive, archive.catalog(), Target(), Engine(), tmp_path / "a", ignore)
    assert done.base == first

    archive.storage.delete(first.name)
    arguments = (archive, archive.catalog(), Target(), Engine())
    with pytest.raises(Rejected, match=f"add --backup {second.id}"):
        restore_target(*arguments, tmp_path / "b", ignore)
    assert not list(tmp_path.glob("b.*"))
    named = restore_target(*arguments, tmp_path / "b", ignore, second.id)
    accepted = restore_target(*arguments, tmp_path / "c", ignore, accepts_loss=True)
    for done in (named, accepted):
        assert done.base == second
        assert any(second.id in each for each in done.point.warnings)

    archive.write(VERIFIED + primary.backup().id, [])
    catalog = archive.catalog()
    assert (catalog.problems, list(catalog.doubts)) == ([], [second.id])
