"""What `primacy up` reports while it waits."""

from types import SimpleNamespace

from primacy.cluster.backoff import NOT_FAILING
from primacy.local.readiness import primary_problems
from primacy.replication.records import NodeStatus


def test_failing_action_is_named_while_there_is_no_primary():
    failure = NOT_FAILING.again("the disk is full", 0).explain("Initialise", "bootstrap")
    nodes = {
        "a": NodeStatus(node="a", doing="waiting"),
        "b": NodeStatus(node="b", doing=failure, doing_code="action-failed"),
    }
    problems = primary_problems(SimpleNamespace(primary=None, nodes=nodes), ["a", "b", "c"], 0)
    assert problems == ["no primary has been elected", f"b: {failure}"]
