"""`primacy status`: print the state of the cluster as a table or as JSON.

The text has three parts: a summary (`headline`), a table of the nodes (`rows`), and the problems
with their remedies (`finding_lines`). All of it renders one `ClusterAnswer`, which comes from the
store or the HTTP API.
"""

from collections.abc import Iterator
from typing import Annotated

import msgspec
import typer
from rich.console import Group
from rich.live import Live
from rich.text import Text

from primacy.cli.access import AccessOptions, ClusterAccess
from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
    loaded,
    run_to_end,
)
from primacy.cli.shard_status import render_shards, stored_shard_status
from primacy.clock import SystemClock
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import ClusterAnswer, HopAnswer, NodeAnswer, as_json
from primacy.cluster.control.display import Json, seconds, when
from primacy.cluster.control.durability import policy_line
from primacy.cluster.control.objectives import describe
from primacy.cluster.control.status import is_note
from primacy.config import Config
from primacy.errors import Rejected
from primacy.model import ORIGIN, Role
from primacy.verification.display import unchecked_names
lazy from primacy.deploy.servers import server_of

WATCH_EVERY_S = 1.0
"""Fast enough for a reader. Each refresh costs the store's leader a round of messages."""
READINGS_PER_CONNECTION = 10
"""`--watch` then connects again, which picks up a change of nodes."""

RANGES_SHOWN_MAX = 2

# `io` and `sql` say whether a replica is receiving and applying the log. `phi` is the node's
# highest suspicion that a peer has failed.
COLUMNS = (
    "node", "role", "state", "health", "epoch", "position", "io", "sql", "behind", "heartbeat",
    "sync", "phi", "store", "doing",
)  # fmt: skip
OPTIONAL_COLUMNS = ("phi", "io", "sql", "heartbeat", "epoch", "store", "position", "state", "doing")
"""In the order in which a narrow terminal loses them."""


def status(
    *,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")] = False,
    direct_url: Annotated[
        bool,
        typer.Option(
            "--direct-url",
            help="Only print URLs that lead PostgreSQL's clients past the routers.",
        ),
    ] = False,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    as_json_: JsonOption = False,
) -> None:
    """Show each node's role, health, position and lag, and any problems.

    Exits with 0 if the cluster is healthy and with 1 if it has a problem.
    """
    if direct_url:
        if watch or api:
            raise Rejected(
                "--direct-url reads only the configuration", hint="Use it with --config."
            )
        return _print_direct_urls(loaded(config), is_json=as_json_)
    show = _watch if watch else _print_once
    is_healthy = run_to_end(show(AccessOptions(config, api, token_file), is_json=as_json_))
    raise typer.Exit(0 if is_healthy else 1)


def _print_direct_urls(config: Config, *, is_json: bool) -> None:
    urls = server_of(config).direct_urls(config)
    if not config.router.direct_clients:
        complain("note: the primary refuses other hosts until router.direct_clients lists them.")
    if is_json:
        return echo_json({f"{client}_url": url for client, url in urls.items()})
    echo(f"libpq: {urls['libpq']}\nJDBC: {urls['jdbc']}")
    return complain('note: see "Without a router" in the guide to clients for what they give up.')


async def _print_once(options: AccessOptions, *, is_json: bool) -> bool:
    """Print the status once, and return whether the cluster is healthy."""
    async with options.connect() as access:
        fields, text = await _read(access)
    if is_json:
        echo_json(fields)
    else:
        console().print(text)
    return not fields["problems"]


async def _watch(options: AccessOptions, *, is_json: bool) -> bool:
    clock = SystemClock()
    with Live(console=console(), auto_refresh=False, screen=False) as live:
        while True:  # Until Ctrl-C.
            async with options.connect() as access:
                for _ in range(READINGS_PER_CONNECTION):
                    fields, text = await _read(access)
                    if is_json:
                        echo_json(fields, is_compact=True)
                    else:
                        live.update(text, refresh=True)
                    await clock.sleep(WATCH_EVERY_S)


async def _read(access: ClusterAccess) -> tuple[dict[str, Json], Group]:
    """The status of the cluster and of its shards, as JSON and as text."""
    answer = await access.call(operations.STATUS, bodies.EmptyQuery())
    fields = as_json(answer)
    text = render(answer)
    if answer.store.has_majority and (shards := await stored_shard_status(access)):
        fields["sharding"] = msgspec.to_builtins(shards)
        text = Group(text, Text(), render_shards(shards))
    return fields, text


def render(answer: ClusterAnswer) -> Group:
    """Render the status for a terminal."""
    parts: list[Text] = [Text(line) for line in headline(answer)]
    notes = list(finding_lines(answer))
    nodes = table(COLUMNS, rows(answer), optional=OPTIONAL_COLUMNS)
    return Group(*parts, Text(), nodes, *([Text()] if notes else []), *notes)


def finding_lines(answer: ClusterAnswer) -> Iterator[Text]:
    """Render the problems and notes with their remedies, and name the doctor's other findings."""
    remedies = {each.message: each.remedy for each in answer.findings}
    for label, style, messages in (
        ("!", "bold yellow", answer.problems),
        ("note:", "", [*answer.notes, *cascades(answer)]),
    ):
        for message in messages:
            yield Text(f"{label} {printable(message)}", style=style)
            if remedy := remedies.get(message):
                yield Text(f"  Remedy: {printable(remedy)}")
    other_checks = [each.name for each in answer.findings if not (each.is_problem or is_note(each))]
    if other_checks:
        yield Text(f"`primacy doctor` has advice on: {', '.join(dict.fromkeys(other_checks))}")


def headline(answer: ClusterAnswer) -> list[str]:
    """Return the cluster-wide summary that precedes the table."""
    durability = answer.durability
    store = answer.store
    change = answer.last_change
    primary = "no primary" if answer.primary is None else f"primary {answer.primary}"
    lines = [
        f"cluster {answer.cluster}: {primary}, epoch {answer.epoch},"
        f" lease left {seconds(answer.lease_left_s)}"
    ]
    if not store.has_majority:
        last_primary = f"; the last known primary is {answer.primary}" if answer.primary else ""
        lines = [f"cluster {answer.cluster}: state unknown{last_primary}"]
    if durability is not None and durability.acks:
        members = ", ".join(durability.members) or "none"
        lines.append(f"durability: {durability.acks} of {{{members}}} must hold a write")
    elif durability is not None:
        # "degraded" is the fallback after replicas have timed out, and "lossy" is the policy.
        kind = "degraded" if durability.is_degraded else "lossy"
        lines.append(f"durability: writes wait for no replica ({kind})")
    if answer.policy is not None:
        lines.append(policy_line(answer.policy))
    reachable_count = sum(each.is_reachable for each in store.members)
    lines.append(
        f"store: {store.external}, {reachable_count} of {len(store.members)} agents are connected"
        if store.external
        else f"store: leader {store.leader or 'unknown'},"
        f" {reachable_count} of {len(store.members)} members answer"
    )
    if proof := answer.backup_proof:
        lines.append(f"last proven restore: {when(proof.finished_s)} UTC, {proof.outcome}")
    if change is not None:
        # Only the agent that claimed the epoch knows whether its promotion allowed a loss.
        is_loss_known = change.kind in ("failover", "start") and "claiming" in change.steps_s
        is_safe = is_loss_known and not (change.may_have_lost or change.accepted_loss)
        fate = "set aside before the replicas acknowledged them" if is_safe else "lost"
        loss = f"; {change.lost_count} transactions {fate}" if change.lost_count else ""
        lines.append(f"last change: {when(change.at_s)} UTC, {change.kind} to {change.node}{loss}")
        if change.cause and answer.primary is not None:  # It does not explain a present outage.
            lines.append(f"cause: {change.cause}")
    lines += [*versions(answer), *comparison(answer), *map(describe, answer.objectives)]
    lines += [printable(f"{it.node}: {it.unchecked}") for it in answer.nodes if it.unchecked]
    return [*lines, *placements(answer), *logical_slots(answer)]


def logical_slots(answer: ClusterAnswer) -> list[str]:
    by_state: dict[str, list[str]] = {}
    for slot in answer.logical_slots:
        state = "protected" if slot.is_protected else f"not protected ({slot.reason})"
        by_state.setdefault(state, []).append(slot.name)
    return [
        printable(f"logical slots, {state}: {', '.join(by_state[state])}") for state in by_state
    ]


def comparison(answer: ClusterAnswer) -> list[str]:
    """Say when each copy was last compared in full, and which tables could not be."""
    summary = answer.comparison
    if summary is None or not summary.nodes:
        has_copies = sum(each.role != Role.WITNESS.value for each in answer.nodes) > 1
        return ["last compared: never"] if has_copies and answer.store.has_majority else []
    delayed = {each.node for each in answer.nodes if each.delay_s}
    nodes_by_time: dict[str, list[str]] = {}
    for node, result in summary.nodes.items():
        if node in delayed and not result.compared_at_s:
            continue  # It is named among what was left out.
        time = f"at {when(result.compared_at_s)} UTC" if result.compared_at_s else "not yet"
        time += "" if result.result in ("equal", "incomplete") else f" ({result.result})"
        nodes_by_time.setdefault(time, []).append(node)
    times = "; ".join(f"{', '.join(names)} {time}" for time, names in nodes_by_time.items())
    left_out = f"; left out: {names}" if (names := unchecked_names(summary)) else ""
    return [printable(f"last compared: {times}{left_out}")]


def versions(answer: ClusterAnswer) -> list[str]:
    nodes_by_version: dict[str, list[str]] = {}
    for node in answer.nodes:
        if node.version:
            nodes_by_version.setdefault(node.version, []).append(node.node)
    text = "; ".join(
        f"{version} on {', '.join(names)}" for version, names in nodes_by_version.items()
    )
    return [f"server version: {printable(text)}"] if nodes_by_version else []


def placements(answer: ClusterAnswer) -> list[str]:
    """One line for the sites, one for each replica with a purpose, and one for each delay."""
    sites: dict[str, list[str]] = {}
    for node in answer.nodes:
        if node.site:
            name = f"{node.site} (disaster recovery)" if node.is_dr else node.site
            sites.setdefault(name, []).append(node.node)
    text = "; ".join(f"{', '.join(nodes)} in {site}" for site, nodes in sites.items())
    lines = [f"sites: {text}"] if sites else []
    for node in answer.nodes:
        if node.purpose:
            delay = f", delay {node.delay_s} s" if node.delay_s else ""
            lines.append(f"tag {node.purpose}: {node.node} at {node.tag_address}{delay}")
        if node.delay_s and node.behind_s and node.reported_at_s:
            limit = when(node.reported_at_s - node.behind_s)
            lines.append(f"{node.node} has applied nothing that was committed after {limit} UTC")
    return lines


def cascades(answer: ClusterAnswer) -> list[str]:
    """Describe the replication path of each cascading replica."""
    return [
        f"{node.node} replicates from {node.upstream}: "
        + " > ".join([node.path[0].node, *map(_hop, node.path[1:])])
        for node in answer.nodes
        if node.path
    ]


def _hop(hop: HopAnswer) -> str:
    if not hop.behind_transactions:
        return hop.node
    size = f"{hop.behind_transactions} transactions, {hop.behind_bytes} B"
    return f"{hop.node} ({size}, {hop.behind_s:.1f} s behind)"


def rows(answer: ClusterAnswer) -> list[list[str]]:
    """One row per node, in the order of `COLUMNS`."""
    reachable = {each.node for each in answer.store.members if each.is_reachable}
    return [_row(answer, node, is_reachable=node.node in reachable) for node in answer.nodes]


def _row(answer: ClusterAnswer, node: NodeAnswer, *, is_reachable: bool) -> list[str]:
    # Without a report of its replication, a node is not shown as a replica.
    is_replica = node.role == Role.REPLICA.value and node.io_thread is not None
    store = (answer.store.external or "follower") if is_reachable else "-"
    return [
        node.node,
        "-" if node.role == Role.REPLICA.value and not is_replica else node.role,
        node.state or "-",
        node.health,
        str(node.epoch),
        _position(node),
        _yes_or_no(node.io_thread) if is_replica else "-",
        _yes_or_no(node.sql_thread) if is_replica else "-",
        _behind(node),
        seconds(node.heartbeat_age_s) if is_replica else "-",
        "yes" if node.is_in_sync_set else "-",
        f"{max(node.suspicion.values()):.1f}" if node.suspicion else "-",
        "leader" if answer.store.leader == node.node else store,
        node.doing,
    ]


def _position(node: NodeAnswer) -> str:
    """Shorten a position to its newest ranges, since each epoch adds one. `--json` has all."""
    if node.delay_s and node.applied:
        return f"applied {node.applied}"
    # `ORIGIN` is the position of an empty log.
    if node.applied == str(ORIGIN) != node.received:  # Its server does not answer.
        return f"at least {node.received}"
    ranges = (node.position or "-").split(",")
    ellipsis = [] if len(ranges) <= RANGES_SHOWN_MAX else [".."]
    return ",".join([*ellipsis, *ranges[-RANGES_SHOWN_MAX:]])


def _behind(node: NodeAnswer) -> str:
    """Format the lag: the number of transactions, and the bytes if they are known."""
    if node.behind_transactions is None:
        return "-" if node.behind_bytes is None else f"{node.behind_bytes} B"
    size = f", {node.behind_bytes} B" if node.behind_bytes else ""
    return f"{node.behind_transactions}{size}"


def _yes_or_no(value: bool | None) -> str:  # noqa: FBT001 - the only argument.
    return "yes" if value else "no"
