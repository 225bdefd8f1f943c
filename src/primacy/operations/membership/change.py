"""A requested change of nodes, and the configuration files that it leads to.

A *passive* node is in the file, but is neither promoted nor counted on for acknowledgements.
"""

import contextlib
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec
lazy import tomlkit

from primacy.config import Config, ConfigRejected
from primacy.operations.config_sync import parsed

JOB_KIND = JOB_GROUP = "node"
REMOVED_PREFIX = "cluster/membership/removed/"
"""Followed by the incarnation of a store directory that must stay out. The value is the reason."""

Table = dict[str, Any]
Action = Literal["add", "remove", "replace", "address"]


class NodeChange(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a node job."""

    action: Action
    nodes: dict[str, Table]
    """The nodes concerned, each with the keys to set in its table."""
    acks: int | str | None = None
    """A new value for `durability.acks`."""
    text: str = ""
    """The configuration file at the start."""

    @property
    def title(self) -> str:
        verb = "Change the address of" if self.action == "address" else self.action.capitalize()
        return f"{verb} {', '.join(self.nodes)}"

    def first_text(self, text: str) -> str:
        """The file while the change is under way: nodes that come or go are passive."""
        if self.action not in ("add", "remove"):
            return edited(text, self.nodes)
        tables = {name: table | {"passive": True} for name, table in self.nodes.items()}
        return edited(text, tables, self._durability if self.action == "remove" else {})

    def final_text(self, text: str) -> str:
        """The file when the change is complete, given the one from `first_text`."""
        if self.action == "remove":
            return edited(text, dict.fromkeys(self.nodes))
        return self._active_text(text, self._durability) if self.action == "add" else text

    def restored_text(self, text: str) -> str:
        """The file after a cancelled removal, given the one from `first_text`."""
        before = tomllib.loads(self.text).get("durability", {})
        return self._active_text(text, {key: before.get(key) for key in self._durability})

    def _active_text(self, text: str, durability: Table) -> str:
        return edited(text, {name: {"passive": None} for name in self.nodes}, durability)

    @property
    def _durability(self) -> Table:
        """The keys that `acks` sets. A single node has no choice, so its 0 is not confirmed."""
        if self.acks != 0:
            return {} if self.acks is None else {"acks": self.acks}
        before = checked(self.text, Path())
        if self.action == "remove" and len(set(before.active_nodes) - self.nodes.keys()) < 2:
            return {"acks": 0, "wait_s": None}
        return {"acks": 0, "wait_s": before.durability.wait_s}


def edited(text: str, nodes: Mapping[str, Table | None], durability: Table | None = None) -> str:
    """Update node tables and `[durability]`, keeping comments. None deletes a node or a key.

    `cluster.nodes_version` is raised if anything changed, so repeating an edit has no effect. The
    edit is also made to a plain dictionary, against which the text from tomlkit is checked.
    """
    document = tomlkit.parse(text)
    expected = tomllib.loads(text)
    for each in (document, expected):
        _edit(each, nodes, durability)
    if expected == tomllib.loads(text):
        return text
    version = expected["cluster"].get("nodes_version", 0) + 1
    for each in (document, expected):
        update_table(each["cluster"], {"nodes_version": version})
    with contextlib.suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(result := tomlkit.dumps(document)) == expected:
            return result
    return tomlkit.dumps(expected)  # tomlkit misplaces a new table among top-level dotted keys.


def _edit(document: Any, nodes: Mapping[str, Table | None], durability: Table | None) -> None:
    for name, table in nodes.items():
        if table is None:
            document["nodes"].pop(name, None)
        elif name not in document["nodes"]:
            document["nodes"][name] = table
        else:
            update_table(document["nodes"][name], table)
    if durability:
        update_table(document.setdefault("durability", {}), durability)


def update_table(table: Any, values: Table) -> None:
    """Set keys of a TOML table. None deletes a key."""
    for key, value in values.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value


def checked(text: str, directory: Path) -> Config:
    """Parse a changed file, or raise `ConfigRejected`."""
    config, problems = parsed(text, directory)
    if config is None or problems:
        raise ConfigRejected("the configuration after this change", tuple(problems))
    return config
