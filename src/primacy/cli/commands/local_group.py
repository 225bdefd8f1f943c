"""`primacy up` and `primacy down` for a directory that holds several clusters.

Such a *group* consists of linked sites or of the shards of one database, and each cluster is a
*member*. Shards with an archive record a common restore point after they start and before they
stop.
"""

import shlex
from pathlib import Path

from primacy.cli.commands.local_backup import warn_unless_archived
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import run_to_end
from primacy.cli.progress import progress_printer
from primacy.config import CONFIG_VARIABLE, path_of
from primacy.errors import NotFound, OutcomeUnknown, Unavailable
from primacy.local.group import Group, GroupRecord
from primacy.local.options import ClusterOptions
from primacy.local.stop_record import record_stop
lazy from primacy.operations.restore_points import request_point

ARCHIVE_WITHIN_S = 8.0
POINT_WITHIN_S = 15.0


def up_group(
    root: Path,
    record: GroupRecord,
    count: int | None,
    options: ClusterOptions,
    *,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Create the members that are missing, start them all, and describe the group.

    `count` is the wanted number of members, or None to keep it. If the start fails, the group is
    stopped again only if nothing was running before.
    """
    group = Group(root, record, timeout_s=timeout_s, progress=progress_printer("waiting: "))
    group.prepare(count, options, warn=complain)
    was_running = bool(_running(group))
    if not as_json:
        echo(f"Starting the {record.kind} {', '.join(group.members)} in {root} ...")
    try:
        group.start(options.nodes)
    except BaseException:
        if not was_running:
            group.close()
        raise
    for member in group.members.values():
        warn_unless_archived(member, timeout_s)
    _record_restore_point(group, timeout_s)
    if as_json:
        echo_json(group.describe())
    else:
        _print_introduction(group)


def down_group(root: Path, record: GroupRecord, *, kill: bool, as_json: bool) -> None:
    """Stop all members. Without `kill`, each first gets time to archive its log."""
    group = Group(root, record)
    group.open()
    running = _running(group)
    if not kill:
        members = [each.processes for each in group.members.values()]
        if all(any(map(each.is_agent_alive, each.nodes)) for each in members):
            _record_restore_point(group, POINT_WITHIN_S)
        for member in reversed(group.members.values()):
            if any(map(member.processes.is_agent_alive, member.processes.nodes)):
                warn_unless_archived(member, member.config.backup.log_every_s + ARCHIVE_WITHIN_S)
                run_to_end(record_stop(member.config))
            run_to_end(member.processes.shut_down(member.processes.nodes))
    # This kills whatever still runs.
    group.close()
    if as_json:
        echo_json({"stopped": list(running), "config": str(group.first.config_path)})
    elif running:
        echo(f"{'Killed' if kill else 'Stopped'} {', '.join(running)}. The data is kept.")
    else:
        echo(f"The {record.kind} are not running.")


def _record_restore_point(group: Group, timeout_s: float) -> None:
    """Record a point to which all shards can be restored together. A failure only warns."""
    if group.record.kind != "shards" or not group.first.config.backup.url:
        return
    try:
        run_to_end(request_point(group.first.config, timeout_s, progress_printer("waiting: ")))
    except (Unavailable, OutcomeUnknown) as error:
        complain(f"warning: {error.what}")


def member_and_node(root: Path, record: GroupRecord, text: str) -> tuple[Path, str | None]:
    """Parse MEMBER or MEMBER/NODE into the member's directory and the node."""
    member, _, node = text.partition("/")
    if member not in record.members:
        raise NotFound(
            f"{member!r} is not one of the {record.kind} {', '.join(record.members)}",
            hint=f"Name one of them, or a node as in --node {record.members[0]}/a.",
        )
    return root / member, node or None


def _running(group: Group) -> list[str]:
    """List the nodes that have any live process, as MEMBER/NODE."""
    return [
        f"{name}/{node}"
        for name, member in group.members.items()
        for node in member.processes.nodes
        if member.processes.all_of(node)
    ]


def _print_introduction(group: Group) -> None:
    facts = group.describe()
    members = facts.pop(group.record.kind)
    echo(f"The {group.record.kind} are ready.\n")
    for key, value in facts.items():
        echo(f"  {key:<13}  {value}")
    for name, member in members.items():
        echo(f"\n  {name}: {member['url']}\n  {'':<{len(name)}}  {member['config']}")
    echo("\nTry next:")
    if path_of(None).resolve() != group.first.config_path:
        echo(f"  export {CONFIG_VARIABLE}={shlex.quote(str(group.first.config_path))}")
    steps = {**group.kind.NEXT_STEPS, "primacy down": "stop everything and keep the data"}
    for command, purpose in steps.items():
        echo(f"  {command:<{max(map(len, steps))}}  # {purpose}")
