"""Puts the summary of a comparison into words, for `status`, `doctor` and the dashboard."""

from collections.abc import Mapping

from msgspec.structs import replace

from primacy.model import Incarnation, NodeId
from primacy.verification.records import NodeResult, Summary

_WORDS = {
    "equal": "equal",
    "wrong": "outvoted or damaged",
    "disputed": "differs, and no vote can decide",
    "incomplete": "not compared in full",
}


def as_of_now(summary: Summary, incarnations: Mapping[NodeId, Incarnation | None]) -> Summary:
    """Return a summary of these data nodes, without results for data that has been replaced.

    With fewer than two nodes there is nothing to compare, so it has no results.
    """
    if len(incarnations) < 2:
        return replace(summary, nodes={})
    nodes = {}
    for node, incarnation in incarnations.items():
        result = summary.nodes.get(node)
        if result is None:
            result = NodeResult(result="incomplete", reason="it did not take part")
        elif incarnation and result.incarnation not in (None, incarnation):
            result = NodeResult(result="incomplete", reason="its data has been replaced since")
        nodes[node] = result
    return replace(summary, nodes=nodes)


def in_words(result: NodeResult) -> str:
    words = _WORDS[result.result]
    return f"{words}, because {result.reason}" if result.result == "incomplete" else words


def unchecked_names(summary: Summary) -> str:
    """Name the first tables that could not be compared. Empty if there are none."""
    names = [each.table for each in summary.unchecked[:3]]
    more = summary.unchecked_count - len(names)
    return ", ".join(names) + (f" and {more} more" if more else "")
