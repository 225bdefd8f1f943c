"""The commands that keep running in the foreground: `run`, `router` and `demo`."""

import os
import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from primacy.cli.format import complain
from primacy.cli.options import (
    ConfigOption,
    ConsensusOption,
    ExternalStoreOption,
    JsonOption,
    NodeOption,
    loaded,
)
from primacy.config import DEFAULT_ENGINE, ENGINES, path_of, warnings
from primacy.node.preflight import check_router, check_run
from primacy.runtime.temporary import use_spare_directory
lazy from primacy.daemon.agent import run_node
lazy from primacy.daemon.router import run_router
lazy from primacy.demo.runner import DemoOptions, run_demo
lazy from primacy.local.container import run_as_init
lazy from primacy.local.volume import prepare_volume

LauncherOption = Annotated[
    Path | None,
    typer.Option(help="Socket of the host's launcher, set up by `primacy service install`."),
]
BundleOption = Annotated[
    str,
    typer.Option(
        metavar="PATH",
        help="Directory or tar archive to copy to the configuration's directory, until the node"
        " has joined.",
    ),
]


def run(
    *,
    node: NodeOption,
    config: ConfigOption = None,
    bundle: BundleOption = "",
    launcher: LauncherOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run a node's agent, which manages its database and router.

    Events are logged to standard error. Stopping the agent leaves the database and router running,
    so a restart within the lease causes no outage. `primacy stop` stops the whole node, as
    does SIGTERM when this is the first process of a container.
    """
    if bundle:
        prepare_volume(path_of(config, or_local=False).absolute(), node, Path(bundle))
        sys.orig_argv += ["--bundle", ""]  # The agent is started again with these arguments.
    if os.getpid() == 1:  # This is the first process of a container.
        path = path_of(config).absolute()
        raise typer.Exit(run_as_init(path, node, is_json=as_json, note=complain))
    cluster = loaded(config)
    # Fall back on the state directory if the usual place for temporary files is unusable.
    use_spare_directory(cluster.state_dir(node))
    check_run(cluster, node)
    for each in warnings(cluster):
        complain(f"note: {each}")
    run_node(cluster, node, path=path_of(config), launcher=launcher, is_json=as_json)


def router(*, node: NodeOption, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Run a node's connection router. `primacy run` starts it automatically."""
    cluster = loaded(config)
    check_router(cluster, node)
    run_router(cluster, node, path=path_of(config), is_json=as_json)


def demo(  # noqa: PLR0913 - one parameter per option.
    *,
    engine: Annotated[
        str, typer.Option(help=f"Database engine: {', '.join(ENGINES)}.")
    ] = DEFAULT_ENGINE,
    fault: Annotated[
        str,
        typer.Option(
            help="Comma-separated faults from docs/topics/testing.md, `all` for each in turn, or"
            " `random` for random faults and pairs of faults. `region` loses one of three regions."
        ),
    ] = "crash,host,partition,switchover",
    consensus: ConsensusOption = None,
    store: ExternalStoreOption = None,
    profile: Annotated[
        Literal["default", "fast", "wan"] | None,
        typer.Option(help="Lease length: 3 s (default), 1 s (fast) or 9 s (wan, for regions)."),
    ] = None,
    rounds: Annotated[
        int, typer.Option(min=1, help="Repetitions of each fault, or the number of random faults.")
    ] = 1,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the data and logs afterwards.")
    ] = False,
    seed: Annotated[
        int | None, typer.Option(help="Seed for the choice of faults and nodes.")
    ] = None,
    relay: Annotated[
        bool, typer.Option("--relay", help="Partition with a relay even when running as root.")
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Show every decision of every node.")
    ] = False,
    promote_laggard: Annotated[bool, typer.Option("--promote-laggard", hidden=True)] = False,
    as_json: JsonOption = False,
) -> None:
    """Inject faults into a temporary cluster and check that no write is lost."""
    options = DemoOptions(
        engine=engine,
        fault=fault,
        profile=profile or ("wan" if fault == "region" else "default"),
        rounds=rounds,
        consensus=consensus or "raft",
        store=store or "",
        is_verbose=verbose,
        is_kept=keep,
        seed=seed,
        is_relayed=relay,
        promote_laggard=promote_laggard,
        is_json=as_json,
    )
    raise typer.Exit(run_demo(options))
