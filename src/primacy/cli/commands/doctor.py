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
    kept_results = [each for each in results if each.name not in skipped]
    checks = summarise(kept_results)
    to_fix = findings(kept_results)
    statuses = [each.status for each in checks]
    is_ok = set(statuses) <= {"ok"} if strict else "critical" not in statuses
    if is_json:
        echo_json(msgspec.to_builtins({"ok": is_ok, "checks": checks, "findings": to_fix}))
    else:
        rows = [
            [each.name, each.status, each.message + (each.remedy and f"\nRemedy: {each.remedy}")]
            for check in checks
            for each in [one for one in to_fix if one.name == check.name] or [check]
        ]
        console().print(table(("check", "status", "finding"), rows))
        echo("\n" + ", ".join(f"{each}: {statuses.count(each)}" for each in sorted(set(statuses))))
    raise typer.Exit(0 if is_ok else 1)
