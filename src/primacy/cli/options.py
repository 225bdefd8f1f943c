"""The options that many commands share, and how their coroutines are run."""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from primacy.cli.reach import reach
from primacy.config import Config, load, path_of

ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        "-c",
        help="Configuration file, or its directory. Defaults to $PRIMACY_CONFIG,"
        " then ./primacy.toml, then the cluster of `primacy up`, then /etc/primacy/primacy.toml.",
    ),
]
ConsensusOption = Annotated[
    Literal["raft", "paxos"] | None,
    typer.Option(help="Consensus algorithm of the embedded store.", show_default="raft"),
]
SourceOption = Annotated[
    Path | None,
    typer.Option(
        "--from", help="Start from a copy of this SQLite file or stopped server's data directory."
    ),
]
AcceptDifferencesOption = Annotated[
    bool,
    typer.Option(
        "--accept-differences",
        help="With --from, accept that the data would give other results or admit more clients.",
    ),
]
BackupOption = Annotated[
    str | None,
    typer.Option(metavar="URL", help="Back up to this directory, or s3://, gs:// or az:// URL."),
]
ExternalStoreOption = Annotated[
    str | None,
    typer.Option(
        "--store",
        metavar="URL",
        help="Use etcd, ZooKeeper, Consul or Kubernetes instead of the embedded store.",
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="A setting for a new cluster, such as durability.acks=2. May be repeated.",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
ApiOption = Annotated[
    str | None,
    typer.Option("--api", help="Use an agent's HTTP API, such as http://10.0.0.1:7104."),
]
TokenFileOption = Annotated[
    Path | None,
    typer.Option("--token-file", help="File containing the token for --api."),
]
StepTimeoutOption = Annotated[
    float, typer.Option("--timeout", help="Seconds to wait for each step on each node.")
]
NodeOption = Annotated[
    str, typer.Option("--node", "-n", help="Name of this node in the configuration.")
]


def loaded(config: Path | None) -> Config:
    """Load the given or default file, and open SSH tunnels to its nodes if they are needed.

    Raises `ConfigRejected`.
    """
    cluster = load(path_of(config))
    reach(cluster)
    return cluster


def run_to_end[R](work: Coroutine[Any, Any, R]) -> R:
    """Run a command's coroutine on the standard event loop. Only daemons use uvloop."""
    return asyncio.run(work)
