"""The dashboard's tab for the recovery objectives, the doctor's findings and past drills."""

from primacy.cluster.control.display import seconds, when
from primacy.cluster.control.findings import objectives
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.status_reader import read_snapshot
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.diagnostics import REPORT_KEY, Drill, Report, read_drills
from primacy.coordination.records import read
from primacy.model import Severity
from primacy.web.dashboard.panels import Badge, Cell, Panel, Prose, Table, Time, Tone

TONES: dict[Severity, Tone] = {
    "critical": "bad",
    "warning": "warn",
    "unknown": "neutral",
    "ok": "ok",
}
"""The color of each severity. Findings are listed in this order."""


async def tables(context: ControlContext) -> list[Table]:
    drills = Table(
        title="Drills",
        columns=("Time", *map(str.capitalize, Drill.COLUMNS)),
        rows=[
            [Time(each.at_s), *each.cells()] for each in (await read_drills(context.store))[::-1]
        ],
        empty="No drill has been run. Start one with `primacy drill`.",
    )
    snapshot = await read_snapshot(
        context.roster, context.store, context.singles, clock=context.clock
    )
    return [_objectives(snapshot), await _findings(context, snapshot), drills]


def _objectives(snapshot: ClusterStatus) -> Table:
    rows: list[list[Cell]] = []
    for each in objectives(snapshot):
        state = Badge("not measured") if each.measured_s is None else Badge("met", "ok")
        state = state if each.is_met else Badge("missed", "bad")
        rows.append(
            [
                each.name.upper(),
                seconds(each.target_s),
                seconds(each.measured_s),
                state,
                each.detail,
            ]
        )
    return Table(
        title="Objectives",
        columns=("Objective", "Target", "Measured", "State", "Basis"),
        rows=rows,
        empty="No objective is set. Set `rpo_s` and `rto_s` in `[durability]`.",
    )


async def _findings(context: ControlContext, snapshot: ClusterStatus) -> Table:
    """Show the current findings, and the checks that passed when the primary last ran them."""
    report, _ = await read(context.store, REPORT_KEY, Report)
    shown = report.checks if report else []
    if context.examine is not None:
        current = await context.examine(snapshot)
        failed = {each.name for each in current}
        # In the stored report, a check without a remedy is one that passed.
        shown = [*current, *(each for each in shown if not each.remedy and each.name not in failed)]
    return Table(
        title="Findings",
        columns=("Check", "Status", "Finding", "Remedy"),
        rows=[
            [
                each.name,
                Badge(each.status, TONES[each.status]),
                Prose(each.message),
                Prose(each.remedy),
            ]
            for each in sorted(shown, key=lambda each: list(TONES).index(each.status))
        ],
        empty="No primary has run the checks yet. Run `primacy doctor`.",
        note=f"Checks without a finding were run at {when(report.at_s)} UTC." if report else "",
    )


PANEL = Panel("doctor", "Doctor", tables)
