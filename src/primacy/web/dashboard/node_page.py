"""The dashboard's page for one node."""

from dataclasses import dataclass

from rich import filesize

from primacy.cluster.action_titles import title_of
from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.control.display import when
from primacy.cluster.control.history import read_decisions
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.diagnostics import VITALS_PREFIX, HostLoad, Vitals
from primacy.coordination.records import read
from primacy.engines.activity import LONG_S, Activity
from primacy.model import NodeId
from primacy.web.dashboard.panels import Badge, Cell, Prose, Table, Time

EVENTS_SHOWN = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeInfo:
    """What the dashboard shows of a node's configuration."""

    site: str
    address: str
    """The address of its HTTP API."""
    can_promote: bool
    read_write: str = ""
    read_only: str = ""
    """This and `read_write` are the addresses of its router, to which applications connect."""


async def node_tables(
    context: ControlContext, status: ClusterAnswer, name: str, info: NodeInfo
) -> list[Table]:
    """Return the page's tables. The last one always lists the node's recent events."""
    vitals, _ = await read(context.store, VITALS_PREFIX + name, Vitals)
    decisions = await read_decisions(context.store, context.roster, last=EVENTS_SHOWN, node=name)
    node = next(each for each in status.nodes if each.node == name)
    rows: list[list[Cell]] = [
        ["Role", node.role],
        ["Health", Badge("ok", "ok") if node.is_healthy else Prose(node.health)],
        ["Address for writes", info.read_write],
        ["Address for reads", info.read_only],
        ["HTTP API", info.address],
        *_measurements(vitals),
    ]
    events = Table(
        title="Recent events",
        columns=("Time", "Epoch", "Action", "Reason"),
        rows=[
            [Time(each.wall_s), each.epoch, title_of(each.action), Prose(each.reason)]
            for each in reversed(decisions[NodeId(name)])
        ],
        empty="The node has recorded no decision.",
        note="These are the agent's decisions, as in `primacy why`. Its log has all events.",
    )
    summary = Table(title=f"Node {name}", columns=(), rows=rows, empty="")
    if vitals and vitals.usage and vitals.usage.activity:
        return [summary, _transactions(vitals.usage.activity, vitals.usage.at_s), events]
    return [summary, events]


def _measurements(vitals: Vitals | None) -> list[list[Cell]]:
    if vitals is None:
        return []
    rows: list[list[Cell]] = []
    if usage := vitals.usage:
        rows.append(["Version", f"primacy {usage.version}"])
        if usage.activity:
            rows.append(["Database", usage.activity.version])
        if usage.occupancy:
            held = usage.occupancy
            most = f", {held.held} of them by {held.holder}" if held.held else ""
            rows.append(["Connections", f"{held.used} of {held.limit}{most}"])
        elif usage.activity:
            rows.append(["Connections", usage.activity.connections])
        if usage.data_bytes is not None:
            rows.append(["Data directory", filesize.decimal(usage.data_bytes)])
        if usage.host:
            rows += _host_rows(usage.host)
    free = f"{filesize.decimal(vitals.free_bytes)} of {filesize.decimal(vitals.total_bytes)}"
    rows.append(["Free disk space", free])
    if usage:
        rows.append(["Measured", Time(usage.at_s)])
    return rows


def _host_rows(host: HostLoad) -> list[list[Cell]]:
    busy = "not measured yet" if host.busy_fraction is None else f"{host.busy_fraction:.0%} busy"
    used, total = map(filesize.decimal, (host.memory_used_bytes, host.memory_bytes))
    return [
        ["Host's processors", f"{host.processors}, {busy}"],
        ["Host's memory", f"{used} of {total} in use"],
    ]


def _transactions(activity: Activity, at_s: float) -> Table:
    return Table(
        title="Long transactions",
        columns=("Open for", "Session", "User", "State"),
        rows=[
            [f"{each.age_s:.0f} s", each.session or "-", each.user or "-", each.state]
            for each in activity.long_transactions
        ],
        empty=f"None had been open for {LONG_S:g} s.",
        note=f"Measured at {when(at_s)} UTC.",
    )
