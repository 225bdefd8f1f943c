"""`primacy up` and `primacy down`: a cluster on this machine, running in the background.

The directory holds either one cluster or a *group* of them, which are linked sites or the shards of
one database. A group leaves a record there, so that later commands need no option to recognise it.
"""

import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from primacy.cli.commands.local_backup import use_archive, warn_unless_archived
from primacy.cli.commands.local_group import ARCHIVE_WITHIN_S, down_group, member_and_node, up_group
from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.isolation import IsolateOption, isolation
from primacy.cli.options import (
    AcceptDifferencesOption,
    BackupOption,
    ConsensusOption,
    ExternalStoreOption,
    JsonOption,
    SetOption,
    SourceOption,
    run_to_end,
)
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.config import CONFIG_VARIABLE, DEFAULT_ENGINE, ENGINES, path_of
from primacy.config.loader import LOCAL_DIRECTORY
from primacy.errors import Rejected
from primacy.local.cluster import TIMEOUT_S, Cluster
from primacy.local.external_store import check_store
from primacy.local.group import group_record, read_group
from primacy.local.options import ClusterOptions, merged, parse_setting
from primacy.local.processes import kill_all
from primacy.local.setup import existing, is_local, orphans, prepared
from primacy.local.shutdown import leave_local_cluster
from primacy.local.stop_record import record_stop
from primacy.multiprimary.records import Topology
from primacy.operations.links.engines import check_engine
from primacy.runtime.files import lock_directory
lazy from primacy.local.shards import restored_names

DirectoryOption = Annotated[
    Path | None,
    typer.Option(
        "--dir",
        help="Directory for the cluster's configuration, data and logs.",
        show_default=LOCAL_DIRECTORY,
        file_okay=False,
    ),
]
EngineOption = Annotated[
    str | None,
    typer.Option(help=f"Database engine: {', '.join(ENGINES)}.", show_default=DEFAULT_ENGINE),
]
NodesOption = Annotated[
    int | None,
    typer.Option(help="Number of nodes. An existing cluster grows or shrinks.", show_default="3"),
]
SitesOption = Annotated[
    int | None, typer.Option(min=2, help="Start this many linked clusters that all accept writes.")
]
TopologyOption = Annotated[
    Topology | None, typer.Option(help="How the sites are linked.", show_default="mesh")
]
TimeoutOption = Annotated[
    float, typer.Option("--timeout", min=1, max=3600, help="Seconds to wait for the cluster.")
]


def up(
    *,
    engine: EngineOption = None,
    nodes: NodesOption = None,
    sites: SitesOption = None,
    topology: TopologyOption = None,
    shards: Annotated[
        int | None, typer.Option(help="Start a sharded database of this many clusters.")
    ] = None,
    source: SourceOption = None,
    accept_differences: AcceptDifferencesOption = False,
    isolate: IsolateOption = None,
    backup: BackupOption = None,
    consensus: ConsensusOption = None,
    store: ExternalStoreOption = None,
    store_only: Annotated[
        bool, typer.Option("--store-only", help="Run only the store, for locks and keys.")
    ] = False,
    tls: Annotated[bool, typer.Option("--tls", help="Require TLS and credentials.")] = False,
    etcd_api: Annotated[bool, typer.Option("--etcd-api", help="Serve the etcd v3 API.")] = False,
    directory: DirectoryOption = None,
    settings: SetOption = None,
    timeout_s: TimeoutOption = TIMEOUT_S,
    as_json: JsonOption = False,
) -> None:
    """Start a cluster on this machine, in the background.

    Run it again to start the nodes that are down. Data and ports are kept.
    """
    options = ClusterOptions(
        engine=engine,
        nodes=nodes,
        source=source,
        accept_differences=accept_differences,
        isolate=isolation(source, isolate=isolate),
        backup=backup,
        consensus=consensus,
        store=store,
        store_only=store_only or None,
        tls=tls or None,
        settings=merged(*map(parse_setting, settings or [])),
        etcd_api=etcd_api or None,
    )
    if store is not None:
        run_to_end(check_store(store))
    root = _directory(directory)
    if topology and not sites and not read_group(root):
        raise Rejected("--topology needs --sites", hint="For example: --sites 3 --topology ring.")
    if source is not None and source.is_dir() and shards is None:
        # A directory of restored shards implies their number.
        shards = len(restored_names(source)) or None
    if shards is not None and (sites or topology):
        raise Rejected("--shards and --sites cannot be combined", hint="Choose one of them.")
    if sites or topology:
        check_engine(engine or DEFAULT_ENGINE)
        topology = topology or (None if read_group(root) else "mesh")
        linked = group_record(root, "sites", {"topology": topology} if topology else {})
        up_group(root, linked, sites, options, timeout_s=timeout_s, as_json=as_json)
    elif shards is not None:
        sharded = group_record(root, "shards", {})
        up_group(root, sharded, shards, options, timeout_s=timeout_s, as_json=as_json)
    elif record := read_group(root):
        up_group(root, record, None, options, timeout_s=timeout_s, as_json=as_json)
    else:
        _up_cluster(root, options, timeout_s=timeout_s, as_json=as_json)


def _up_cluster(root: Path, options: ClusterOptions, *, timeout_s: float, as_json: bool) -> None:
    """Create the cluster if needed, and start its stopped nodes.

    If that fails, the cluster is stopped again only if no node was running before.
    """
    # An existing cluster gets a new archive only once it runs, from `use_archive`.
    setup_options = replace(options, backup=None) if is_local(root) else options
    processes = prepared(
        root, setup_options, partitions=False, progress=progress_printer(), warn=complain
    )
    cluster = Cluster(processes, timeout_s=timeout_s, progress=progress_printer("waiting: "))
    lock = lock_directory(cluster.directory)  # A second `up` would start each agent twice.
    stopped_nodes = [name for name in processes.nodes if not processes.is_agent_alive(name)]
    if stopped_nodes and not as_json:
        echo(f"Starting {', '.join(stopped_nodes)} in {cluster.directory} ...")
    try:
        cluster.start()
    except BaseException:
        if stopped_nodes == cluster.nodes:
            cluster.close()
        raise
    finally:
        os.close(lock)
    cluster.resize(options.nodes)
    use_archive(cluster, options.backup)
    with ThreadPoolExecutor(1) as thread:
        facts = thread.submit(cluster.describe)  # This may have to start the forwarder.
        warn_unless_archived(cluster, timeout_s)
    if as_json:
        echo_json(facts.result())
    else:
        _print_introduction(cluster, facts.result())


def down(
    *,
    directory: DirectoryOption = None,
    node: Annotated[
        str | None,
        typer.Option(
            "--node", "-n", help="Stop only this node; with shards or sites, NAME or NAME/NODE."
        ),
    ] = None,
    kill: Annotated[
        bool, typer.Option("--kill", help="Crash instead of shutting down, to try a failover.")
    ] = False,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Stop the cluster that `primacy up` started, or one of its nodes. Data is kept."""
    root = _directory(directory)
    record = read_group(root)
    if record is None:
        _down_cluster(root, node, kill=kill, force=force, as_json=as_json)
    elif node is None:
        down_group(root, record, kill=kill, as_json=as_json)
    else:
        member, node = member_and_node(root, record, node)
        _down_cluster(
            member, node, kill=kill, force=force, as_json=as_json, prefix=f"{member.name}/"
        )


def _down_cluster(
    root: Path, node: str | None, *, kill: bool, force: bool, as_json: bool, prefix: str = ""
) -> None:
    """Stop `node`, or else the whole cluster.

    Without `kill`, a single node hands over the primary role first, and a whole cluster waits for
    its archive. `prefix` names the shard or site in messages, since each has nodes of the same
    names.
    """
    try:
        processes = existing(root)
    except Rejected:
        # Orphans are processes that still run in a directory whose configuration is unusable.
        if node is not None or not orphans(root):
            raise
        run_to_end(kill_all(lambda: orphans(root), SystemClock()))
        complain(f"the configuration is missing or invalid; killed the processes in {root}")
        if as_json:
            echo_json({"stopped": [], "config": None})
        return
    cluster = Cluster(processes)
    # `all_of` lists a node's live processes.
    running_nodes = [
        name for name in processes.nodes if node in (None, name) and processes.all_of(name)
    ]
    if node is not None:
        if running_nodes and not kill:
            run_to_end(leave_local_cluster(cluster.config, node, force=force, note=complain))
        (cluster.kill if kill else cluster.stop)(node)
    elif running_nodes and not kill:
        warn_unless_archived(cluster, cluster.config.backup.log_every_s + ARCHIVE_WITHIN_S)
        run_to_end(record_stop(cluster.config))
        run_to_end(processes.shut_down(running_nodes))
    if node is None or not any(map(processes.all_of, processes.nodes)):
        cluster.close()
    if as_json:
        echo_json({"stopped": list(running_nodes), "config": str(cluster.config_path)})
    elif running_nodes:
        names = ", ".join(prefix + name for name in running_nodes)
        echo(f"{'Killed' if kill else 'Stopped'} {names}. The data is kept.")
    else:
        echo(f"{'The cluster' if node is None else f'Node {prefix}{node}'} is not running.")


def _directory(given: Path | None) -> Path:
    """Default to the local cluster that the other commands would use.

    If that cluster belongs to a group, the default is the group's directory.
    """
    current = path_of(None).parent
    if given is None and is_local(current) and read_group(current.resolve().parent):
        return current.resolve().parent
    return (given or (current if is_local(current) else Path(LOCAL_DIRECTORY))).resolve()


def _print_introduction(cluster: Cluster, facts: dict[str, Any]) -> None:
    """Print how to reach the cluster, and some commands to try."""
    facts |= {f"{tag} url": url for tag, url in facts.pop("tag_urls", {}).items()}
    echo("The cluster is ready.\n")
    width = max(map(len, facts))
    for key, value in facts.items():
        echo(f"  {key:<{width}}  {', '.join(value) if isinstance(value, list) else value}")
    echo("\nTry next:")
    if path_of(None).resolve() != cluster.config_path:
        echo(f"  export {CONFIG_VARIABLE}={shlex.quote(str(cluster.config_path))}")
    if cluster.config.store.only:
        echo("  primacy lock nightly -- date\n  primacy kv put greeting hello\n  primacy down")
        return
    steps = {
        "primacy sql": "open a SQL shell",
        "primacy status": "show roles and replication lag",
    }
    if len(cluster.nodes) >= 3:
        steps[f"primacy down --node {facts['primary']} --kill"] = "crash the primary"
        steps["primacy up"] = "bring it back as a replica"
        steps["primacy switchover"] = "move the primary role"
    steps["primacy down"] = "stop the cluster and keep its data"
    for command, purpose in steps.items():
        echo(f"  {command:<30} # {purpose}")
