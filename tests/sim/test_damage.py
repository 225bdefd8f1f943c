"""Damaged, shortened and rolled-back disks under the simulator."""

import pytest
from tests.sim.calm import calm_cluster, wait
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DAMAGE, DURATION_S, MUTANTS

from primacy.coordination.api import Delete, Range
from primacy.model import Member
from primacy.replication.records import decoded, node_key
from primacy.replication.suspicion import (
    COPIES_PREFIX,
    SUSPECTS_PREFIX,
    CopyRecord,
    SuspectRecord,
    has_vote,
)
from primacy.sim.run import run_seed
from primacy.sim.settings import DAMAGE_SEEDS

BAD_PAGE = "a page fails its checksum"
"""What the model's own check finds."""


@pytest.mark.parametrize(
    ("seed", "engine"),
    [
        *((seed, "mariadb") for seed in DAMAGE_SEEDS[:9]),
        *((seed, "sqlite") for seed in (DAMAGE_SEEDS[0], *DAMAGE_SEEDS[9:17])),
    ],
)
@pytest.mark.soak_on(*DAMAGE_SEEDS[1:17])
def test_one_bad_disk_breaks_no_invariant(engine, seed):
    verdict = run_seed(seed, 40.0, engine=engine)
    assert verdict.broken is None, verdict
    assert verdict.counters["disk damaged"] > 0


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("mismatch-blames-replica", "intact-copy-survives"),
        ("copy-unchecked", "intact-copy-survives"),
        ("returns-uncompared", "no-acknowledged-write-lost"),
        ("restarted-seal-trusted", "no-acknowledged-write-lost"),
        ("votes-after-forgetting", "leader-completeness"),
        ("commits-the-forgotten", "durable-before-acknowledged"),
    ],
)
@pytest.mark.soak_on(*DAMAGE.keys() - {"mismatch-blames-replica", "returns-uncompared"})
def test_mutant_is_detected(mutant, invariant):
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == invariant


@pytest.mark.parametrize(("found_again", "marks_left"), [(BAD_PAGE, []), ("other", ["other"])])
def test_a_dismissed_mark_comes_back_only_for_a_finding_that_it_did_not_state(
    found_again, marks_left
):
    with calm_cluster("mariadb") as run:
        for each in run.nodes.values():  # No node can be repaired from another.
            each.engine.files.has_bad_page = True
            each.engine.damage.finding = BAD_PAGE
        wait(run, 5)
        node = run.nodes[run._primary()]  # noqa: SLF001 - the scenario drives the run.
        key = node_key(SUSPECTS_PREFIX, node.name)

        def marks():
            items = node.member.member.kv.range(Range(key)).items
            return [decoded(SuspectRecord, each.value).detail for each in items]

        assert marks() == [BAD_PAGE]
        node.engine.damage.finding = found_again
        wait(run, 5)
        node.engine.files.has_bad_page = bool(marks_left)  # The operator repairs what was shown.
        run._write(Delete(key))  # noqa: SLF001 - this is the operator's dismissal.
        wait(run, 5)
        assert marks() == marks_left


@pytest.mark.parametrize("engine", ["mariadb", "sqlite"])
def test_replica_that_overrules_a_mismatch_gives_up_its_vote(engine):
    """The same record may have hidden a wrong value of the replica's own, as it does here."""
    with calm_cluster(engine) as run:
        wrong = run._primary()  # noqa: SLF001 - the scenario drives the run.
        replicas = [node for name, node in run.nodes.items() if name != wrong]
        run.nodes[wrong].engine.files.flip = 1
        replicas[0].engine.files.flip = 2
        wait(run, 20)
        items = replicas[0].member.member.kv.range(Range(COPIES_PREFIX, is_prefix=True)).items
        copies = {each.node: each for each in (decoded(CopyRecord, it.value) for it in items)}
        for node in replicas:
            assert node.engine.files.overruled_epoch
            assert not has_vote(Member(node.name, node.engine.files.incarnation), copies, {})
