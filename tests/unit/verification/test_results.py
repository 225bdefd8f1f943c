"""The results that follow from a comparison, and when the next one is due."""

from dataclasses import replace

import pytest

from primacy.model import Member
from primacy.operations.verify.schedule import AGAIN_AFTER_S, FIRST_AFTER_S, Situation, is_due
from primacy.verification.differences import Difference
from primacy.verification.display import as_of_now
from primacy.verification.progress import Progress, equal_groups, member_results, node_results
from primacy.verification.records import NodeResult, StoreDigest, Summary, Unchecked

DAY_S = 86_400
INCARNATIONS = {"a": "a1", "b": "b1", "c": "c1"}


def results_of(earlier=None, **fields):
    progress = Progress(started_at_s=0, incarnations=INCARNATIONS, **fields)
    results = node_results(progress, "abc", earlier, 50.0)
    return results, equal_groups(progress, results)


def summary_of(results, at_s=10.0):
    return Summary(started_at_s=at_s, finished_at_s=at_s, nodes=results)


def test_without_a_majority_only_nodes_of_the_same_side_agree():
    difference = Difference(table="t", range="", groups=(("a", "c"), ("b",)), wrong=())
    results, groups = results_of(differences=[difference])
    assert {each.result for each in results.values()} == {"disputed"}
    assert groups == [["a", "c"]]


def test_a_node_that_missed_a_range_keeps_its_earlier_time_and_does_not_agree():
    earlier = summary_of({"b": NodeResult(result="equal", incarnation="b1", compared_at_s=10.0)})
    results, groups = results_of(earlier, missed={"b": "it does not answer"})
    assert [each.compared_at_s for each in results.values()] == [50.0, 10.0, 50.0]
    assert groups == [["a", "c"]]
    assert not summary_of(results).is_equal


@pytest.mark.parametrize("is_lasting", [True, False])
def test_only_a_table_that_can_never_be_compared_leaves_the_result_complete(is_lasting):
    entry = Unchecked(table="t", reason="why", is_lasting=is_lasting)
    results, groups = results_of(unchecked=[entry])
    assert summary_of(results).is_equal == bool(groups) == is_lasting


def test_a_result_does_not_outlive_the_data_that_it_is_about():
    current = as_of_now(summary_of(results_of()[0]), {"a": "a1", "b": "b2", "d": "d1"})
    assert {node: each.compared_at_s for node, each in current.nodes.items()} == {
        "a": 50.0,
        "b": None,
        "d": None,
    }


@pytest.mark.parametrize(
    ("hashes", "expected"),
    [
        ("xxx", "equal equal equal"),
        ("yxx", "wrong equal equal"),
        ("xy-", "disputed disputed incomplete"),
        ("x--", "incomplete incomplete incomplete"),
        ("xxy--", "disputed disputed disputed incomplete incomplete"),
    ],
)
def test_a_majority_of_all_members_decides(hashes, expected):
    digests = {
        node: None if each == "-" else StoreDigest(revision=1, items=1, hash=each)
        for node, each in zip("abcde", hashes, strict=False)
    }
    assert [each.result for each in member_results(digests, None, 0).values()] == expected.split()


COMPARED = Situation(
    every_s=DAY_S, summary=summary_of(results_of()[0]), wall_s=100.0, steady_for_s=60.0
)
MISSED = summary_of(results_of(missed={"b": "it does not answer"})[0])


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, False),
        ({"wall_s": DAY_S + 10}, True),
        ({"wall_s": DAY_S + 10, "every_s": 0}, False),
        ({"has_new_dispute": True, "every_s": 0}, True),
        ({"summary": None}, False),
        ({"summary": None, "steady_for_s": FIRST_AFTER_S}, True),
        ({"voteless": [Member("b", "b2")]}, True),
        ({"voteless": [Member("b", "b1")]}, False),
        ({"summary": MISSED}, False),
        ({"summary": MISSED, "wall_s": AGAIN_AFTER_S + 10}, True),
        ({"summary": summary_of({}, at_s=400 * DAY_S)}, True),
    ],
)
def test_when_a_comparison_is_due(changes, expected):
    assert is_due(replace(COMPARED, **changes)) == expected
