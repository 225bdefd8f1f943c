"""`primacy doctor`: check a cluster for risks and suggest remedies."""

from typing import Annotated

import msgspec
import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import console, echo, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.errors import Rejected
from primacy.health.doctor.checks import CHECKS, findings, summarise
from primacy.health.doctor.run import run_checks


def doctor(
    *,
    skip: Annotated[
        list[str] | None, typer.Option(metavar="CHECK", help="Leave out a check. May be repeated.")
    ] = None,
    strict: Annotated[
        bool, typer.Option("--strict", help="Fail unless every check is ok.")
    ] = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Check the cluster for risks to its data and availability, and suggest remedies.

    Changes nothing. Exits with 1 if a finding is critical.
    """
    names = [check.name for check in CHECKS]
    skipped = set(skip or ())
    if unknown := skipped.difference(names):
        raise Rejected(f"there is no check {min(unknown)!r}", hint=f"Checks: {', '.join(names)}.")
    results = run_to_end(run_checks(current_config(config)))
    kept_results = [entry for entry in results if entry.name not in skipped]
    checks = summarise(kept_results)
    to_fix = findings(kept_results)
    statuses = [entry.status for entry in checks]
    is_ok = set(statuses) <= {"ok"} if strict else "critical" not in statuses
    if is_json:
        echo_json(msgspec.to_builtins({"ok": is_ok, "checks": checks, "findings": to_fix}))
    else:
        # Each check gets a row for each of its findings, or one row of its own if it has none.
        rows = [
            [
                entry.name,
                entry.status,
                entry.message + (entry.remedy and f"\nRemedy: {entry.remedy}"),
            ]
            for check in checks
            for entry in [finding for finding in to_fix if finding.name == check.name] or [check]
        ]
        console().print(table(("check", "status", "finding"), rows))
        echo(
            "\n" + ", ".join(f"{entry}: {statuses.count(entry)}" for entry in sorted(set(statuses)))
        )
    raise typer.Exit(0 if is_ok else 1)
