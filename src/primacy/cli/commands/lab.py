"""`primacy lab` and `primacy compare`: explore the election algorithms without a cluster."""

import re
import socket
from typing import Annotated

import msgspec
import typer

from primacy.cli.format import complain, console, echo, echo_json, table
from primacy.cli.options import JsonOption
from primacy.errors import Rejected
lazy from primacy.sim.lab import comparison
lazy from primacy.sim.lab.detectors import compare_detectors
lazy from primacy.web.lab.routes import serve

SIZE_MIN = 3
SIZE_MAX = 65


def lab(
    *,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Loopback port to listen on; 0 picks a free one.")
    ] = 0,
    as_json: JsonOption = False,
) -> None:
    """Serve the election lab: step through Raft, Paxos, Bully and Ring in a browser."""
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise Rejected(f"cannot listen: {error.strerror}", hint="Choose another --port.") from error
    with listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/lab/"
        if as_json:
            echo_json({"url": url}, is_compact=True)
        else:
            echo(f"The election lab is at {url} (press Ctrl+C to stop)")
        serve(listener)


def compare(
    *,
    nodes: Annotated[
        str, typer.Option(help=f"Comma-separated cluster sizes, from {SIZE_MIN} to {SIZE_MAX}.")
    ] = "3,5,9,33",
    seeds: Annotated[int, typer.Option(min=1, max=100, help="Runs for each row.")] = 5,
    detectors: Annotated[
        bool, typer.Option("--detectors", help="Compare only the failure detectors.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Compare Raft, Paxos, Bully and Ring under the same simulated faults.

    A second table compares fixed timeouts with the adaptive failure detector. With --json, that
    comparison is printed only by --detectors.
    """
    sizes = _parse_sizes(nodes)
    if not detectors:
        _print_elections(sizes, seeds, as_json=as_json)
    if detectors or not as_json:
        _print_detectors(seeds, as_json=as_json)


def _parse_sizes(text: str) -> list[int]:
    items = [item.strip() for item in text.split(",")]
    for item in items:
        if not re.fullmatch("[0-9]{1,3}", item) or not SIZE_MIN <= int(item) <= SIZE_MAX:
            raise Rejected(
                f"--nodes: {item[:20]!r} is not a number from {SIZE_MIN} to {SIZE_MAX}",
                hint="For example: --nodes 3,5,9",
            )
    return sorted(set(map(int, items)))


def _print_elections(sizes: list[int], seeds: int, *, as_json: bool) -> None:
    rows: list[comparison.Row] = []
    for size in sizes:
        complain(f"simulating {size} nodes")
        rows += comparison.compare([size], seeds)
    if as_json:
        echo_json(msgspec.to_builtins(rows))
        return
    columns = ["n", "scenario", "algorithm", "messages", "theory", "time", "leaders"]
    cells = [
        [
            str(r.nodes),
            r.scenario,
            r.algorithm,
            str(r.messages),
            r.theory,
            f"{r.time_to_leader_s:.2f} s",
            str(r.max_leaders),
        ]
        for r in rows
    ]
    console().print(table(columns, cells))
    echo(
        "\ntime: from the fault to a new leader. leaders: the most able to act at once.\n"
        "crash-lowest, crash-highest: the leader crashes, and the survivor with the lowest or\n"
        "the highest id notices first. For Bully, these are the worst and the best case.\n"
        "The theory omits Ring's acknowledgement of each hop, and the pre-vote and first\n"
        "log entry of Raft and Paxos. --json counts each kind of message.\n"
    )


def _print_detectors(seeds: int, *, as_json: bool) -> None:
    rows = list(compare_detectors(seeds))
    if as_json:
        echo_json(msgspec.to_builtins(rows))
        return
    cells = [
        [r.scenario, r.detector, f"{r.false_alarms_per_hour:.1f}", f"{r.time_to_detect_s:.2f} s"]
        for r in rows
    ]
    console().print(table(["scenario", "detector", "false alarms per hour", "detection"], cells))
