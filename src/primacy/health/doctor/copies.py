"""The check `copies`: whether the copies have been compared, and what could not be.

`primacy verify` compares the nodes' copies of the data, and the members' copies of the store. Its
last `Summary` has a result for each of the `nodes` and of the `members`. Nodes whose data differs
are reported elsewhere, with the other suspected nodes.
"""

from collections.abc import Iterator

from primacy.cluster.control.display import when
from primacy.codes import FindingCode
from primacy.health.doctor.results import DAY_S, critical, ok, unknown, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence
from primacy.verification.display import in_words, unchecked_names
from primacy.verification.records import JOB_KIND, Summary

AGE_MAX_S = 30 * DAY_S
"""The limit if nothing compares the copies in the background."""

_VERIFY = "Run `primacy verify`."
_REMOVE_CAUSE = (
    "Remove the cause if it lasts, and run `primacy verify`. The manual's \"Tables that their owner"
    ' cannot read" lists the remedies for PostgreSQL.'
)
_SCHEDULE = "Run `primacy verify`, and set verify.every_s to repeat it in the background."


def check_copies(evidence: Evidence) -> Iterator[Finding]:
    """Report stores that differ, and whether the last comparison was complete and recent."""
    summary = evidence.status.comparison
    every_s = evidence.config.verify.every_s
    if summary is not None:
        yield from _store_findings(summary)
    if len(evidence.config.data_nodes) < 2:
        yield ok("there is no second copy of the data to compare")
    elif summary is None:
        message = "the copies of the data have not been compared yet"
        if every_s:
            yield unknown(f"{message}; `primacy verify` compares them now")
        else:
            yield warning(message, _SCHEDULE)
    else:
        yield from list(_gaps(evidence, summary)) or [_agreement(summary)]


def _agreement(summary: Summary) -> Finding:
    """Describe a comparison without gaps: "ok" if all were equal, and otherwise "unknown"."""
    at = f"at {when(summary.finished_at_s)} UTC"
    others = [
        f"{node}: {in_words(each)}"
        for node, each in summary.nodes.items()
        if each.result != "equal"
    ]
    if others:
        return unknown(f"in the comparison {at}, {'; '.join(others)}; `primacy verify` repeats it")
    but = f", but {names} cannot be compared" if (names := unchecked_names(summary)) else ""
    return ok(f"all copies were equal {at}{but}")


def _gaps(evidence: Evidence, summary: Summary) -> Iterator[Finding]:
    """Report what the last comparison left out, and its age, unless another one is running."""
    config = evidence.config
    every_s = config.verify.every_s
    if any(job.kind == JOB_KIND and job.state == "running" for job in evidence.jobs):
        return
    for each in summary.unchecked:
        if not each.is_lasting:  # A lasting reason lies in the kind of table, and has no remedy.
            yield warning(f"{each.table} could not be compared: {each.reason}", _REMOVE_CAUSE)
            return
    at = f"at {when(summary.finished_at_s)} UTC"
    for node, result in summary.nodes.items():
        # The node had no data then, and the next comparison in the background will include it.
        is_on_its_way = every_s and result.incarnation is None
        if result.result == "incomplete" and not (is_on_its_way or config.node(node).delay_s):
            message = f"{node} was not compared in full {at}. The reason then was: {result.reason}"
            yield warning(message, _VERIFY)
    # With a schedule, the limit on its age is two intervals and a day.
    age_max_s = 2 * every_s + DAY_S if every_s else AGE_MAX_S
    if evidence.status.read_at_s - summary.finished_at_s > age_max_s:
        message = f"the copies were last compared at {when(summary.finished_at_s)} UTC"
        yield warning(message, _VERIFY if every_s else _SCHEDULE)


def _store_findings(summary: Summary) -> Iterator[Finding]:
    """Report the members whose copy of the store differs from the others'."""
    at = f"at revision {summary.store_revision}"
    for node, result in summary.members.items():
        if result.result == "wrong":
            yield critical(
                f"{node}: its copy of the store differed from that of the majority {at}",
                f"Stop the agent of {node}, move the directory `store` out of its state directory,"
                f" and start it again. Then run `primacy node replace {node}` and"
                " `primacy verify`.",
                is_problem=True,
                code=FindingCode.STORE_COPY_WRONG,
                node=node,
            )
    if disputed := [node for node, each in summary.members.items() if each.result == "disputed"]:
        yield critical(
            f"the store's members {', '.join(disputed)} differed {at}, and no side has a majority",
            "Start all members and run `primacy verify`. If they still differ, keep one of them"
            " with `primacy recover`.",
            is_problem=True,
            code=FindingCode.STORE_COPIES_DISPUTED,
        )
