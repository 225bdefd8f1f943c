"""Compares the administrator's configuration file with the one that the hosts have.

The administrator's file is what the cluster should become. `cluster.nodes_version` belongs to the
cluster, so its value in that file is ignored. A file that was last modified before the hosts' is
outdated, and must not undo what another administrator has changed since.
"""

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import tomlkit

from primacy.config import Config
from primacy.config.changes import Changed, changes, refusals
from primacy.config.loader import CONFIG_NAME
from primacy.deploy.facts import Facts, FileState
from primacy.deploy.files import is_newer
from primacy.operations.config_apply import effect_of
from primacy.operations.config_sync import parsed
from primacy.operations.membership.change import NodeChange, update_table

OUTDATED = (
    "its configuration file differs from the one here, and was changed later",
    f"`primacy config fetch` updates the one here. To deploy it as it is, touch {CONFIG_NAME}.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Differences:
    text: str
    """The administrator's file with the cluster's `nodes_version`, as the hosts will have it."""
    hosts: tuple[str, ...] = ()
    """The hosts that have another file, beginning with the one whose file is the newest."""
    present_text: str = ""
    """That host's file."""
    changed: list[Changed] = field(default_factory=list)
    """The settings that differ, other than those of added and removed nodes."""
    node_changes: list[NodeChange] = field(default_factory=list)
    """Additions come first, so that the cluster does not shrink in between."""
    refused: list[tuple[str, str]] = field(default_factory=list)
    """Why the file cannot be deployed, each with its remedy."""

    def nodes(self, action: str) -> list[str]:
        return [node for each in self.node_changes if each.action == action for node in each.nodes]

    def lines(self, config: Config) -> list[str]:
        """Describe each change, with what it restarts."""
        return [
            *(f"add the node {node} (no restart)" for node in self.nodes("add")),
            *(
                f"remove the node {it} (a switchover if it is the primary)"
                for it in self.nodes("remove")
            ),
            *(f"{each} ({effect_of(each, config)})" for each in self.changed),
        ]


def compare(
    ours: Config, text: str, own_file: FileState | None, facts: Mapping[str, Facts]
) -> Differences:
    """Compare `ours`, which was read from `text`, with the files of the cluster's hosts."""
    configs = dict(_member_files(ours, facts))
    if not configs:
        return Differences(text=text)
    version = max(each.cluster.nodes_version for each in configs.values())
    text = _with_nodes_version(text, version)
    # A node with an older list of nodes takes the newer file by itself when it runs.
    hosts = [
        host
        for host, each in configs.items()
        if each.cluster.nodes_version == version and facts[host].config_text != text
    ]
    if not hosts:
        return Differences(text=text)
    hosts.sort(key=lambda host: -_file_of(facts[host]).modified_s)
    theirs, newest = configs[hosts[0]], facts[hosts[0]]
    # A passive node is still being added or removed, and repeating that change completes it.
    kept = {name: it for name, it in theirs.nodes.items() if name in ours.nodes and not it.passive}
    cluster = theirs.cluster.model_copy(update={"nodes_version": ours.cluster.nodes_version})
    before = theirs.model_copy(update={"cluster": cluster, "nodes": ours.nodes | kept})
    acks = None if theirs.durability.acks == ours.durability.acks else ours.durability.acks
    tables = tomllib.loads(text)["nodes"]
    additions = NodeChange(
        action="add", nodes={it: tables[it] for it in ours.members if it not in kept}, acks=acks
    )
    removals = NodeChange(
        action="remove", nodes={it: {} for it in theirs.members if it not in ours.nodes}, acks=acks
    )
    changed = changes(before, ours)
    refused = [
        (str(each), "Or restore the value in the file here.")
        for each in refusals(before, ours, is_approved=True)
    ]
    is_outdated = own_file is not None and not is_newer(own_file, _file_of(newest), newest)
    return Differences(
        text=text,
        hosts=tuple(hosts),
        present_text=newest.config_text,
        changed=changed,
        node_changes=[each for each in (additions, removals) if each.nodes],
        refused=[OUTDATED]
        if is_outdated and (changed or additions.nodes or removals.nodes)
        else refused,
    )


def _member_files(ours: Config, facts: Mapping[str, Facts]) -> Iterator[tuple[str, Config]]:
    """Yield the valid files, except that of a host which was only prepared to join."""
    for host, each in facts.items():
        if (config := parsed(each.config_text, ours.directory)[0]) is not None:
            nodes = [node for node in config.nodes.values() if node.host == host]
            if not (nodes and all(node.passive for node in nodes)):
                yield host, config


def _file_of(facts: Facts) -> FileState:
    return facts.files.get(Path(facts.config_path).name, FileState("", 0))


def _with_nodes_version(text: str, version: int) -> str:
    document = tomlkit.parse(text)
    if document["cluster"].get("nodes_version", 0) == version:
        return text
    update_table(document["cluster"], {"nodes_version": version or None})
    return tomlkit.dumps(document)
