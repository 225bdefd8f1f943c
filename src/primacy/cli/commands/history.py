"""`primacy history` and `primacy why`: past changes of primary and recent decisions."""

from collections.abc import Iterator
from typing import Annotated

import msgspec
import typer

from primacy.cli.access import AccessOptions
from primacy.cli.format import console, echo, echo_json, table
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
    run_to_end,
)
from primacy.cluster.action_titles import verb_of
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import (
    DecisionAnswer,
    DecisionsAnswer,
    EpochAnswer,
    as_json,
)
from primacy.cluster.control.display import steps, when
from primacy.cluster.control.operations import Operation
from primacy.cluster.left_behind import named
from primacy.errors import Unavailable

WAIT = "Wait"
"""The action that is recorded while the planner has nothing to do."""

HISTORY_COLUMNS = ("epoch", "when (UTC)", "kind", "primary", "lost", "cause", "reason", "steps")
# This many columns stay columns in the table. The rest become lines of its last cell.
SHORT_COLUMNS = 4


def history(
    *,
    limit: Annotated[int, typer.Option(min=1, help="Number of recent epochs to show.")] = 20,
    changes: Annotated[
        bool, typer.Option("--changes", help="Show only who changed the cluster.")
    ] = False,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """List the changes of primary with their cause, step durations and any lost writes."""
    options = AccessOptions(config, api, token_file)
    answer = run_to_end(_read(options, operations.HISTORY, bodies.HistoryQuery(limit=limit)))
    if is_json:
        echo_json(as_json(answer)["changes" if changes else "epochs"])
        return
    if answer.epochs and not changes:
        console().print(
            table(
                (*HISTORY_COLUMNS[:SHORT_COLUMNS], "details"),
                [_folded(history_row(each), further_details(each)) for each in answer.epochs],
            )
        )
    elif not changes:
        echo("no primary has been elected yet")
    if answer.changes or changes:
        rows = [[when(each.at_s), each.who, each.action] for each in answer.changes]
        console().print(table(("when (UTC)", "who", "requested"), rows))


def why(
    *,
    node: Annotated[str | None, typer.Option(help="Show only this node.")] = None,
    last: Annotated[int, typer.Option(min=1, help="Number of decisions to show per node.")] = 1,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Show each node's latest decision and the reason for it."""
    query = bodies.DecisionsQuery(last=last, node=node)
    answer = run_to_end(_read(AccessOptions(config, api, token_file), operations.DECISIONS, query))
    if is_json:
        decided = {name: decisions for name, decisions in answer.nodes.items() if decisions}
        echo_json(as_json(DecisionsAnswer(nodes=decided))["nodes"])
        return
    for line in decision_lines(answer):
        echo(line)


async def _read[BodyT: msgspec.Struct, AnswerT: msgspec.Struct](
    options: AccessOptions, operation: Operation[BodyT, AnswerT], query: BodyT
) -> AnswerT:
    """Run a read. If the store cannot be read, report the cause that `status` finds."""
    async with options.connect() as access:
        try:
            return await access.call(operation, query)
        except Unavailable as error:
            status = await access.call(operations.STATUS, bodies.EmptyQuery())
            if status.store.has_majority:
                raise
            raise Unavailable(status.problems[0], hint="See `primacy status`.") from error


def decision_lines(answer: DecisionsAnswer) -> Iterator[str]:
    """Yield each node's decisions, with a note if its last one is from an earlier epoch.

    The store keeps a dead primary's last decision, which must not read as its present state.
    """
    newest = max(
        (each.epoch for decisions in answer.nodes.values() for each in decisions), default=0
    )
    for name, decisions in answer.nodes.items():
        yield from map(decision_line, decisions)
        if not decisions:
            yield f"{name}: nothing decided yet"
        elif decisions[-1].epoch < newest:
            yield f"{name}: nothing decided in epoch {newest}; `primacy status` shows if it is down"


def decision_line(decision: DecisionAnswer) -> str:
    prefix = f"{decision.node}: {when(decision.at_s)} epoch {decision.epoch}:"
    if decision.action == WAIT:
        return f"{prefix} no action: {decision.reason}"
    steps_s = {verb_of(action): took_s for action, took_s in decision.steps_s.items()}
    earlier_steps = f" (earlier steps: {steps(steps_s)})" if steps_s else ""
    return f"{prefix} {verb_of(decision.action)}, because {decision.reason}{earlier_steps}"


def history_row(record: EpochAnswer) -> list[str]:
    """Return the cells for one epoch, in the order of `HISTORY_COLUMNS`."""
    # A loss is counted once the transactions are saved. Otherwise an operator may have accepted it
    # by giving up nodes, or it is merely possible.
    lost = "-"
    if record.lost_count:
        lost = f"{record.lost_count} (saved: {record.lost_path})"
    elif record.accepted_loss:
        lost = f"given up: {', '.join(record.accepted_loss)}"
    elif record.may_have_lost:
        lost = f"possible: {record.may_have_lost}"
    return [
        str(record.epoch),
        when(record.at_s),
        record.kind,
        record.node,
        lost,
        record.cause or "-",
        record.reason,
        steps(record.steps_s),
    ]


def further_details(record: EpochAnswer) -> list[tuple[str, str]]:
    """Return the labelled lines that follow an epoch's row. Empty ones are not shown."""
    counts = {"sessions moved": record.sessions_moved, "sessions ended": record.sessions_ended}
    sessions = [
        (label, ", ".join(f"{count} ({reason})" for reason, count in sorted(by_reason.items())))
        for label, by_reason in counts.items()
    ]
    unopened = ", ".join(map(str, range(record.epoch - record.unopened_epochs, record.epoch)))
    return [
        # These are objects that the log does not carry, and that stayed on the former primary.
        ("left behind", named(record.left_behind)),
        ("epochs that never enabled writes", unopened),
        *sessions,
    ]


def _folded(row: list[str], more: list[tuple[str, str]]) -> list[str]:
    """Put the long cells of a row on labelled lines, so that the table fits a terminal."""
    cells = list(zip(HISTORY_COLUMNS, row, strict=True))[SHORT_COLUMNS:] + more
    details = "\n".join(f"{name}: {text}" for name, text in cells if text not in ("", "-"))
    return [*row[:SHORT_COLUMNS], details]
