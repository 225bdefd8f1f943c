"""Examines the hosts, without changing anything.

Each `session.call` runs a function on the host. The `Goal` is what the administrator asks for, and
`Needs` is what the engine requires of a host.
"""

import statistics
from collections.abc import Mapping
from pathlib import Path

import msgspec

from primacy.clock import SystemClock
from primacy.config.loader import CONFIG_NAME, HOST_DIRECTORY
from primacy.deploy import remote, remote_files, ssh
from primacy.deploy.directory import SPARE
from primacy.deploy.facts import Facts, FileState, ServerProgram
from primacy.deploy.plan import Goal
from primacy.deploy.servers import Needs, ServerVersion
from primacy.operations.config_sync import parsed


async def facts_of(goal: Goal, host: str, session: ssh.Session, release: str) -> Facts:
    """Collect a host's facts, except those of `with_server`. `release` names the installation."""
    # Paths stay relative, because the host's configuration may be in another directory.
    relative = goal.config.model_copy(update={"directory": Path()})
    fields = await session.call(
        remote.survey,
        config=str(HOST_DIRECTORY / CONFIG_NAME),
        cluster=relative.cluster.name,
        secret_file=relative.cluster.secret_file,
        release=release,
        nodes={
            node: {
                "state_dir": str(relative.state_dir(node)),
                "cert_file": relative.node_tls(node).cert_file,
            }
            for node in goal.nodes_on(host)
        },
    )
    path = Path(fields["config_path"])
    names = [path.name, *(each.name for each in goal.named_files)]
    fields["files"] = await session.call(
        remote_files.file_states, directory=str(path.parent), names=names
    )
    # This directory has copies of the administrator's logins and passwords.
    spare = str(path.with_name(SPARE))
    fields["spare_files"] = await session.call(remote_files.names_in, directory=spare)
    clock = SystemClock()
    sent_s = clock.wall_s()
    there_s = await session.call(remote.clock)
    # Assume that the host has read its clock halfway through the round trip.
    error_s = (clock.wall_s() - sent_s) / 2
    fields |= {"clock_offset_s": there_s - sent_s - error_s, "clock_error_s": error_s}
    return msgspec.convert(fields, Facts)


def with_lost_config(goal: Goal, facts: Facts) -> Facts:
    """Let this machine's file stand in for one that a host of this cluster has lost or spoiled.

    That is so only in a plain deployment, for a host with this cluster's secret and a node's state,
    whose own file is not valid.
    """
    if goal.mode != "deploy" or goal.only or facts.secret_digest != goal.secret_digest:
        return facts
    has_state = any(disk.has_state for disk in facts.disks.values())
    _, problems = parsed(facts.config_text, HOST_DIRECTORY)
    if not (has_state and problems):
        return facts
    return msgspec.structs.replace(facts, config_text=goal.text, is_config_lost=True)


async def with_server(needs: Needs, facts: Facts, session: ssh.Session) -> Facts:
    """Add the facts about the database server, which depend on the version that is needed."""
    users = [needs.user] if needs.user else []
    missing = await session.call(remote.missing, programs=needs.programs, users=users)
    server = await session.call(
        remote.server,
        # The first of the programs is the server.
        patterns=next(iter(needs.programs.values()), []),
        beside=needs.beside_server,
        user=needs.user,
    )
    return msgspec.structs.replace(
        facts, missing=tuple(missing), server=server and msgspec.convert(server, ServerProgram)
    )


def local_files(goal: Goal, directory: Path, config_name: str) -> dict[str, FileState]:
    """Describe this machine's files under the names that they have on a host."""
    names = [config_name, *(each.name for each in goal.named_files if each.is_portable)]
    states = remote_files.file_states(directory=str(directory), names=names)
    return msgspec.convert(
        {CONFIG_NAME if name == config_name else name: each for name, each in states.items()},
        dict[str, FileState],
    )


def version_of_data(facts: Mapping[str, Facts]) -> ServerVersion:
    """Return the major version that most nodes' data has. It is empty if no host tells."""
    disks = [disk for own in facts.values() for disk in own.disks.values() if disk.series]
    versions = [ServerVersion(disk.series, disk.bin_dir) for disk in disks]
    return statistics.mode(versions or [ServerVersion()])
