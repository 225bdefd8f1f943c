"""Create the directory of a local cluster, or check an existing one against the options.

A *local cluster* runs all its nodes on this machine, as for `primacy up`. A *seed* is data that
`--from` imports for the first primary. It is *staged* beside the configuration, and *confirmed*
once the cluster exists, so that an interrupted import can be recognised.
"""

import random
import warnings
from pathlib import Path

from primacy.clock import SystemClock
from primacy.config import CONFIG_NAME, Config, ConfigRejected, load, parse
from primacy.config.loader import LOCAL_DIRECTORY
from primacy.engines.programs import server_owner
from primacy.engines.seed import Report
from primacy.errors import NotFound, Rejected
from primacy.local.external_store import StoreRelayNetwork
from primacy.local.nodes import LocalCluster
from primacy.local.options import ClusterOptions, Settings, merged
from primacy.local.processes import processes_under
from primacy.local.relay_network import RelayNetwork
from primacy.node.adapter import adapter_for, new_host_problems
from primacy.node.seeding import confirm_seed, stage, unconfirmed_seed
from primacy.runtime.files import make_open_folder, replace_file
from primacy.runtime.processes import ProcessName
lazy from primacy.engines.mariadb.installation import check_access
lazy from primacy.operations.backup.access import check_unused
lazy from primacy.security import bundles

MARKER = "local-cluster"
"""The file that distinguishes a local cluster's directory from a real deployment's."""
GROUP_MARKER = "local-group.json"
"""The file that marks a directory with several local clusters."""


def is_local(directory: Path) -> bool:
    """Whether `directory` holds a local cluster."""
    return (directory / MARKER).exists() and (directory / CONFIG_NAME).exists()


def orphans(directory: Path) -> list[ProcessName]:
    """Return the processes of a cluster whose configuration was deleted or broken while it ran."""
    is_ours = directory.name == LOCAL_DIRECTORY or not directory.exists()
    return processes_under(directory) if is_ours or (directory / MARKER).exists() else []


def existing(directory: Path) -> LocalCluster:
    """Open the local cluster in `directory`, or raise `NotFound`."""
    if not is_local(directory):
        raise NotFound(
            f"there is no local cluster in {directory}",
            hint="Start one with `primacy up`, or give its directory with --dir.",
        )
    return LocalCluster(directory, clock=SystemClock())


def prepared(
    directory: Path,
    options: ClusterOptions,
    *,
    partitions: bool,
    progress: Report = lambda _: None,
    warn: Report = warnings.warn,
) -> LocalCluster:
    """Open or create the cluster's files, without starting any node.

    With `partitions`, the nodes' traffic passes through a relay that can cut it.
    """
    is_new = not is_local(directory)
    config = _create(directory, options, progress, warn) if is_new else _reopen(directory, options)
    relay = _relay(config) if partitions else None
    if relay is not None and config.tls.mode != "off":
        relay.certify(config)
    cluster = LocalCluster(
        directory,
        clock=SystemClock(),
        names=config.members if is_new else (),
        settings=options.initial() if is_new else {},
        network=relay,
    )
    confirm_seed(directory)
    return cluster


def _relay(config: Config) -> RelayNetwork:
    if config.store.url:
        return StoreRelayNetwork(config.members, config.store.url)
    return RelayNetwork(config.members, random.Random())


def planned_config(directory: Path, options: ClusterOptions) -> Config:
    """Return the validated configuration of a new cluster, with placeholder ports."""
    placeholders = {
        name: {"host": "127.0.0.1", "base_port": 10_000 + 100 * index}
        for index, name in enumerate(options.names)
    }
    config, problems = parse(merged({"nodes": placeholders}, options.initial()), directory)
    if config is not None and not problems:
        problems += new_host_problems(config)
    if config is None or problems:
        raise ConfigRejected("the local cluster's configuration", tuple(problems))
    return config


def _check_free(directory: Path, options: ClusterOptions) -> None:
    """Raise `Rejected` if the directory has old processes, foreign files or a partial import."""
    if orphans(directory):
        raise Rejected(
            f"processes of a deleted cluster are still running in {directory}",
            hint="Stop them with `primacy down` first.",
        )
    for name in (CONFIG_NAME, GROUP_MARKER, *options.names):
        path = directory / name
        is_empty = path.is_dir() and all(each.name == "lost+found" for each in path.iterdir())
        if path.exists() and not (is_empty and name in options.names):
            raise Rejected(
                f"{path} exists and does not belong to a local cluster",
                hint="Choose another directory.",
            )
    if options.source is None and (seed := unconfirmed_seed(directory)):
        raise Rejected(
            f"an import into {directory} was interrupted",
            hint=f"Repeat the command with --from, or remove {seed} to start an empty cluster.",
        )


def _create(directory: Path, options: ClusterOptions, progress: Report, warn: Report) -> Config:
    """Validate the options, then write every file except the configuration and the secret."""
    _check_free(directory, options)
    config = planned_config(directory, options)
    if config.backup.url:
        check_unused(config)
    if not directory.exists():
        make_open_folder(directory)
        replace_file(directory / ".gitignore", [b"*\n"], mode=None)
    adapter = adapter_for(config)
    # A security profile such as AppArmor's may keep the server out of this directory.
    if server := adapter.confined_program(config):
        check_access(server, directory, server_owner(adapter.unix_user(config)), advised=directory)
    if options.source is not None:
        for warning in stage(
            config,
            Path(options.source),
            progress,
            accept_differences=options.accept_differences,
            isolate=options.isolate,
        ):
            warn(warning)
    if config.tls.mode != "off":
        bundles.create_certificates(config)
        bundles.create_secret(directory / bundles.TOKEN_FILE)
    usage = b"Start with `primacy up` and stop with `primacy down`.\n"
    replace_file(directory / MARKER, [usage], mode=None)
    return config


def _reopen(directory: Path, options: ClusterOptions) -> Config:
    """Load an existing cluster's configuration, and refuse options that contradict it."""
    if options.source is not None:
        raise Rejected(
            f"the cluster in {directory} already exists, and its data is never replaced",
            hint="Leave --from out to start it, or create another cluster with --dir.",
        )
    config = load(directory / CONFIG_NAME)
    differences = _differences(config.model_dump(), options.requested())
    if differences:
        raise Rejected(
            f"the cluster in {directory} already exists with {', '.join(differences)}",
            hint="Leave the option out, or create another cluster with --dir.",
        )
    return config


def _differences(actual: Settings, wanted: Settings) -> list[str]:
    """Return `key = actual value` for each of the wanted settings that differs."""
    differences = []
    for key, value in wanted.items():
        if isinstance(value, dict) and isinstance(actual.get(key), dict):
            differences += [f"{key}.{each}" for each in _differences(actual[key], value)]
        elif actual.get(key) != value:
            differences.append(f"{key} = {actual.get(key)!r}")
    return differences
