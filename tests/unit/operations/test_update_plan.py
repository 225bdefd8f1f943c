"""The order of an automatic update, what it waits for, and what `status` says meanwhile."""

import pytest
from msgspec.structs import replace as changed
from tests.unit.cluster.situations import A, B, C
from tests.unit.operations.evidences import evidence, reports

from primacy.coordination.jobs import Job
from primacy.health.doctor.versions import check_versions
from primacy.model import Finding
from primacy.operations.upgrade.update_plan import UNDER_WAY, UPDATE_GROUP, Wait, next_step
from primacy.replication.records import (
    UNLOGGED_CONTENTS,
    Collation,
    LocalObject,
    Pause,
    Replacement,
)

OLD = {"version": "15.9", "installed_version": "15.9"}
NEW = {"version": "15.10", "installed_version": "15.10"}
DUE = OLD | {"installed_version": "15.10", "replacement": Replacement("/bin", is_settled=True)}
FRESH = DUE | {"replacement": Replacement("/bin", is_settled=False)}
CACHE = {"local_objects": (LocalObject(UNLOGGED_CONTENTS, "cache"),)}
BACKUP = Job(id="7", kind="backup", title="Back up")
COMPARISON = Job(id="9", kind="verify", title="Compare", params={"is_background": True})
OWN = Job(id="8", kind="upgrade", title="Restart b", group=UPDATE_GROUP)
BROKEN = {"start_problems": [Finding("processes", "critical", "b would not start again")]}


def cluster(a, b, c, settings=(), mode="automatic", **more):
    fields = {A: a, B: b, C: c}
    nodes = {node: changed(each, **fields[node]) for node, each in reports().items()}
    tree = {"cluster": {"engine": "postgresql", "minor_updates": mode}, **dict(settings)}
    return evidence(tree, nodes=nodes, **more)


def problems(given):
    return [each for each in check_versions(given) if each.is_problem]


@pytest.mark.parametrize(
    ("given", "node", "successor"),
    [
        (cluster(DUE, DUE, DUE), B, None),
        (cluster(DUE | CACHE, NEW, DUE), C, None),
        (cluster(OLD, OLD, DUE), C, None),
        (cluster(OLD, DUE | OLD, OLD), B, None),
        (cluster(DUE, DUE, DUE, jobs=[changed(BACKUP, state="failed")]), B, None),
        (cluster(DUE, NEW, NEW), A, B),
        (cluster(DUE, NEW, NEW, jobs=[COMPARISON]), A, B),
        (cluster(DUE, OLD, NEW), A, C),
        (cluster(DUE, NEW, NEW, {"nodes": {"c": {"priority": 500}}}), A, C),
    ],
)
def test_replicas_go_first_and_an_updated_one_takes_over(given, node, successor):
    step = next_step(given)
    assert (step.node, step.successor) == (node, successor)
    assert {each.remedy for each in problems(given)} == {UNDER_WAY}


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (cluster(DUE, DUE, DUE, pause=Pause()), "the cluster is paused"),
        (cluster(DUE, DUE, DUE, jobs=[BACKUP]), "job 7 (Back up) is running"),
        (cluster(DUE, DUE, DUE, jobs=[changed(COMPARISON, params={})]), "(Compare) is running"),
        (cluster(DUE, NEW, DUE, jobs=[changed(OWN, state="failed")]), "(Restart b) has failed"),
        (cluster(DUE, DUE, NEW | {"is_receiving": False}), "c is not healthy"),
        (cluster(DUE, DUE, NEW | {"acknowledges": False}), "c does not acknowledge yet"),
        (cluster(DUE, DUE, DUE, vitals=BROKEN), "b could not start again"),
        (cluster(DUE, DUE, DUE, {"durability": {"acks": 2}}), "would stop while b restarts"),
        (cluster(DUE, OLD, OLD), "runs version 15.10 yet"),
        (cluster(DUE | CACHE, NEW, NEW), "leave behind the contents of unlogged cache"),
    ],
)
def test_status_says_why_the_update_waits(given, reason):
    assert isinstance(next_step(given), Wait)
    assert reason in problems(given)[0].message
    assert problems(given)[0].remedy != UNDER_WAY


@pytest.mark.parametrize("given", [cluster(DUE, FRESH, NEW), cluster(DUE, DUE, DUE, jobs=[OWN])])
def test_changing_files_and_a_running_step_need_nobody(given):
    assert isinstance(next_step(given), Wait)
    assert {each.remedy for each in problems(given)} == {UNDER_WAY}


@pytest.mark.parametrize(
    ("installed", "remedy"), [("16.1", "Install version 15"), ("15.8", "restart --rolling")]
)
def test_major_versions_and_downgrades_are_left_to_the_operator(installed, remedy):
    given = cluster(OLD, DUE | {"installed_version": installed}, OLD)
    assert next_step(given) is None
    assert remedy in problems(given)[0].remedy


def test_without_the_setting_status_gives_the_command():
    [problem] = problems(cluster(OLD, DUE, OLD, mode="manual"))
    assert "`primacy upgrade --bin-dir /bin`" in problem.remedy


def test_collations_are_reindexed_only_once_the_nodes_agree():
    same, newer = (
        OLD | {"collations": (Collation("app", "default", "2.36", actual),)}
        for actual in ("2.36", "2.41")
    )
    assert next(check_versions(cluster(same, same, same))).status == "ok"
    mixed = next(check_versions(cluster(same, newer, same)))
    assert mixed.message.endswith("2.36 on a, 2.41 on b, 2.36 on c")
    assert "REINDEX" not in mixed.remedy
    assert 'REINDEX DATABASE "app"' in next(check_versions(cluster(newer, newer, newer))).remedy
