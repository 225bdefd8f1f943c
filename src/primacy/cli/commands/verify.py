"""`primacy verify`: compare all copies of the data, and the members of the store."""

from collections.abc import Iterator, Sequence
from typing import Annotated

import msgspec
import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.cli.progress import progress_printer
from primacy.config.verify import MB_S_MIN
from primacy.coordination.jobs import Job
from primacy.operations.verify.request import compare_now
from primacy.verification.differences import Difference, explain
from primacy.verification.display import in_words
from primacy.verification.records import Summary


def verify(
    *,
    mb_s: Annotated[
        float,
        typer.Option(
            "--mb-s",
            min=0,
            max=100_000,
            help="The most MiB per second to read on each node, or 0 for no limit.",
        ),
    ] = 0,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Compare the rows and definitions of all copies while writes continue.

    The cluster replaces a copy that the majority outvotes. On MariaDB and MySQL, you decide if that
    copy has recently been primary. After Ctrl-C the comparison goes on; `primacy jobs` shows it.
    Exits with 0 if all copies are equal, and with 1 if one differs or could not be compared.
    """
    if not (mb_s == 0 or mb_s >= MB_S_MIN):
        raise typer.BadParameter(f"it must be 0, or at least {MB_S_MIN}", param_hint="--mb-s")
    show = progress_printer()

    def report(job: Job) -> None:
        if job.progress:
            show(printable(job.progress))

    summary, differences = run_to_end(compare_now(current_config(config), report, mb_s=mb_s))
    if is_json:
        listed = [msgspec.to_builtins(each) | {"details": explain(each)} for each in differences]
        echo_json({"ok": summary.is_equal, **msgspec.to_builtins(summary), "differences": listed})
    else:
        for line in (*_difference_lines(summary, differences), *_summary_lines(summary)):
            echo(printable(line))
    raise typer.Exit(0 if summary.is_equal else 1)


def _difference_lines(summary: Summary, differences: Sequence[Difference]) -> Iterator[str]:
    for each in differences:
        # `wrong` are the nodes that were outvoted or damaged. If there are none, the `groups` of
        # nodes that agree with each other are shown, and the operator has to decide.
        if each.wrong:
            verdict = f"{' and '.join(each.wrong)} {'is' if len(each.wrong) == 1 else 'are'} wrong"
        else:
            sides = " against ".join(" and ".join(group) for group in each.groups)
            has_majority = 2 * max(map(len, each.groups), default=0) > len(summary.nodes)
            verdict = f"{sides}, {'which you must decide' if has_majority else 'with no majority'}"
        yield f"{each.table}, {each.range}: {verdict}"
        yield from (f"  {line}" for line in explain(each))
    if (more := summary.difference_count - len(differences)) > 0:
        yield f"{more} more ranges differ."
    if differences:
        yield ""


def _summary_lines(summary: Summary) -> Iterator[str]:
    if summary.nodes:
        tables = f"{summary.table_count} table{'' if summary.table_count == 1 else 's'}"
        size = f"{summary.compared_bytes / (1 << 20):.1f} MiB"
        took_s = max(0.0, summary.finished_at_s - summary.started_at_s)
        yield f"Compared {tables} and the definitions ({size}) in {took_s:.1f} s."
        yield from (f"  {node}: {in_words(result)}" for node, result in summary.nodes.items())
    else:
        yield "There is no second copy of the data to compare."
    for each in summary.unchecked:
        yield f"Not compared: {each.table}: {each.reason}"
    if (more := summary.unchecked_count - len(summary.unchecked)) > 0:
        yield f"Not compared: {more} more tables"
    if summary.members:
        yield f"Compared the store's members at revision {summary.store_revision}."
        yield from (f"  {node}: {in_words(result)}" for node, result in summary.members.items())
    results = (*summary.nodes.values(), *summary.members.values())
    if any(each.result in ("wrong", "disputed") for each in results):
        yield "`primacy status` shows what the cluster does about it, and what is left to you."
    elif not summary.is_equal:
        yield "No difference was found, but the comparison is incomplete."
    elif summary.nodes:
        yield "All copies are equal."
