"""`primacy shard check`: shows how an application's statements would fare on several shards.

The statements are planned against `ImaginedShards`, which pretends that the tables are spread out
and runs nothing. A *judge* gives the verdict on each statement.
"""

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, with_store
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.clock import SystemClock
from primacy.errors import Rejected
from primacy.sharding.map.storage import read_map
lazy from primacy.gateway.postgresql.judge import GatewayJudge
lazy from primacy.sharding.check.imagined import ImaginedShards
lazy from primacy.sharding.check.judge import Judge
lazy from primacy.sharding.check.report import CheckReport, check_statements
lazy from primacy.sharding.check.sources import read_statements
lazy from primacy.sharding.client.options import options_of
lazy from primacy.sharding.sessions import open_session

PROGRESS_EVERY_S = 5.0
SHOWN_CHARS_MAX = 400
_TITLES = {
    "refused": "Refused",
    "unchecked": "Not checked, because the statement fails",
    "every shard": "Sent to every shard",
}


def check(
    file: Annotated[
        Path, typer.Argument(help="A SQL script, or a PostgreSQL log with the statements.")
    ],
    *,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the statements that several shards would refuse, or that would go to all of them.

    It plans them with the declared tables, also if there is only one shard so far. It runs none
    of them, and shows none of their values. It exits with 1 if a statement would be refused.
    """
    options = options_of(database_url(url, config).render(), {})
    current = with_store(options.url, read_map)
    # A table that has been declared but not created has no columns.
    if not any(each.is_sharded and each.columns for each in current.tables.values()):
        raise Rejected(
            "no table is sharded, so every statement would go to the first shard",
            hint="Declare the tables with `primacy shard table`. With one shard, no rows move.",
        )
    first = options.url.shard_url(current.shards[current.first_shard])
    with open_session(first, timeout_s=options.timeout_s) as session:
        session.query("SELECT 1")  # A refused login is not the fault of a statement.
        shards = ImaginedShards(options, current, session)
        judge = (GatewayJudge if current.engine == "postgresql" else Judge)(shards)
        report = check_statements(read_statements(file, current.engine), judge, _Progress())
    if not report.statements:
        hint = "Give a SQL script, or a PostgreSQL log that was written with log_statement = all."
        raise Rejected(f"{file} has no statements", hint=hint)
    if as_json:
        echo_json(msgspec.to_builtins(report))
    else:
        _show(report)
    raise typer.Exit(1 if report.counts["refused"] else 0)


class _Progress:
    def __init__(self) -> None:
        self._clock = SystemClock()
        self._due_s = self._clock.now_s() + PROGRESS_EVERY_S

    def __call__(self, count: int) -> None:
        if (now_s := self._clock.now_s()) > self._due_s:
            self._due_s = now_s + PROGRESS_EVERY_S
            complain(f"checked {count:,} statements")


def _show(report: CheckReport) -> None:
    outcome = ""
    for each in report.findings:
        if each.outcome != outcome:
            echo(f"{_TITLES[outcome := each.outcome]}:\n")
        text = each.statement
        if len(text) > SHOWN_CHARS_MAX:  # The conditions are at its end.
            text = f"{text[: SHOWN_CHARS_MAX // 4]} ... {text[-SHOWN_CHARS_MAX * 3 // 4 :]}"
        echo(f"{each.count:>8,}  {printable(text)}")
        echo(f"{'':10}Line {each.first_line}: {printable(f'{each.reason}. {each.hint}'.strip())}\n")
    if report.unlisted:
        echo(f"{report.unlisted:,} further statements are counted, but not listed.")
    counts = report.counts
    echo(
        f"{report.statements:,} statements: {counts['refused']:,} refused,"
        f" {counts['unchecked']:,} not checked, {counts['every shard']:,} sent to every shard."
    )
