"""The list of what a change of primary would leave behind. No I/O.

Each engine publishes the objects that its log does not carry, and this module compares those of two
nodes. The planner, `status`, `switchover --check` and the history all use the result. A new kind of
object needs a row in `_KINDS` and an engine that publishes it. Unreplicated changes of the data are
known from the marks in `replication.suspicion`.

Such a `LocalObject` is, for example, a replication slot, an unlogged table's contents or a plugin.
On a replica, it `is_copy` if it can take the place of the primary's object of that name and
checksum. A *failover slot* is a logical slot that PostgreSQL copies to the replicas.
"""

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from primacy.model import NodeId
from primacy.replication.records import (
    ARCHIVE_QUEUE,
    DISPOSABLE,
    EXTENSION,
    FAILOVER_SLOT,
    GLOBAL_VARIABLE,
    LOGICAL_SLOT,
    PHYSICAL_SLOT,
    SERVER_OBJECT,
    SYSTEM_SETTING,
    UNARCHIVED_WAL,
    UNLOGGED_CONTENTS,
    LocalObject,
    NodeStatus,
)
from primacy.replication.suspicion import SuspectRecord, opponents

NAMES_SHOWN_MAX = 10
UNREPLICATED = "unreplicated changes"

Harm = Literal["destroyed", "stranded", "minor", "transient"]
"""`destroyed`: the last copy may be dropped. `stranded`: it stays on the former primary.
`minor`: it is reported, but delays only the switchover of an automatic update.
`transient`: it is only reported, because a restart would discard it too."""
SERIOUS: tuple[Harm, ...] = ("destroyed", "stranded")

_KINDS: Mapping[str, tuple[Harm, str]] = {
    FAILOVER_SLOT: (
        "destroyed",
        "A replica's copy of a failover slot becomes ready only after its consumer has advanced,"
        " so let the consumer run.",
    ),
    LOGICAL_SLOT: (
        "stranded",
        "Only PostgreSQL 17 and later can protect a slot, unless postgresql.failover_slots is"
        ' "requested". Otherwise drop the slot, and create it again on the new primary.',
    ),
    PHYSICAL_SLOT: ("minor", "Create the physical slot again on the new primary."),
    UNLOGGED_CONTENTS: (
        "destroyed",
        "Run ALTER TABLE ... SET LOGGED to keep the contents, or"
        f" COMMENT ON TABLE ... IS '{DISPOSABLE}' if they may be lost. Both work for a SEQUENCE"
        " too.",
    ),
    ARCHIVE_QUEUE: ("destroyed", "Repair archive_command, and let it catch up."),
    EXTENSION: ("minor", "Install the plugin or component on each node."),
    SERVER_OBJECT: ("minor", "Run the statement that defined it on each node."),
    SYSTEM_SETTING: ("minor", "Put the setting in primacy.toml, and run `primacy config apply`."),
    GLOBAL_VARIABLE: (
        "transient",
        "To keep a variable, put it in primacy.toml and run `primacy config apply`.",
    ),
}
"""For each kind of object, the harm of leaving it behind and the remedy."""


class LeftBehind(NamedTuple):
    """Something that the primary has and a successor lacks."""

    what: str
    harm: Harm
    remedy: str

    @property
    def is_being_copied(self) -> bool:
        """Whether it is a failover slot, whose copy on a replica may still become ready."""
        return self.what.startswith(FAILOVER_SLOT)


def left_behind(
    nodes: Mapping[NodeId, NodeStatus],
    suspects: Mapping[NodeId, SuspectRecord],
    primary: NodeId,
    target: NodeId,
) -> list[LeftBehind]:
    """List what `primary` last reported and `target` has no ready copy of."""
    if primary == target or primary not in nodes:
        return []
    target_objects = nodes[target].local_objects if target in nodes else ()
    ready_copies = {(str(each), each.checksum) for each in target_objects if each.is_copy}
    items = [
        LeftBehind(str(each), *_KINDS.get(each.kind, ("minor", "")))
        for each in nodes[primary].local_objects
        if (str(each), each.checksum) not in ready_copies and each.kind != UNARCHIVED_WAL
    ]
    if target in nodes:
        items += _sort_orders(nodes[primary], nodes[target])
    mark = suspects.get(primary)
    # The primary has changes that clients have seen and that were not replicated to the target.
    if mark is not None and mark.is_origin and target in opponents(mark, suspects):
        what = f"{UNREPLICATED} ({mark.detail})"
        items.append(LeftBehind(what, "stranded", "Copy the replicas again with `primacy reinit`."))
    return items


def refused(items: Iterable[LeftBehind], *, refuses_stranding: bool) -> list[LeftBehind]:
    """Return the items for which a switchover is refused unless it is forced."""
    harms = SERIOUS if refuses_stranding else ("destroyed",)
    return [each for each in items if each.harm in harms]


def has_unlogged_data(objects: Iterable[LocalObject]) -> bool:
    return any(each.kind == UNLOGGED_CONTENTS for each in objects)


def _sort_orders(primary: NodeStatus, target: NodeStatus) -> list[LeftBehind]:
    """List the collations whose indexes work on the primary, and could miss rows on `target`."""
    changed = {(it.database, it.name) for it in primary.collations if it.actual != it.recorded}
    remedy = (
        "The hosts have different releases of the C library or of ICU. If you are upgrading them,"
        " force the switchover, and at once rebuild the indexes as `primacy doctor` says."
    )
    return [
        LeftBehind(
            f"version {it.recorded} of collation {it.name} in {it.database}", "destroyed", remedy
        )
        for it in target.collations
        if it.actual != it.recorded and (it.database, it.name) not in changed
    ]


def slot_name(description: str) -> str:
    """Return the name in a description such as "logical slot orders", or "" if it is no slot."""
    kind, _, name = description.rpartition(" ")
    return name if kind in (FAILOVER_SLOT, LOGICAL_SLOT, PHYSICAL_SLOT) else ""


def slots_of(status: NodeStatus) -> dict[str, LocalObject]:
    return {each.name: each for each in status.local_objects if slot_name(str(each))}


def own_slots(
    nodes: Mapping[NodeId, NodeStatus], primary: NodeId, target: NodeId
) -> tuple[str, ...]:
    """Name the slots of `target` that are not copies of those that `primary` last reported."""
    if primary == target or target not in nodes:
        return ()
    originals = slots_of(nodes[primary]) if primary in nodes else {}
    return tuple(
        name
        for name, slot in slots_of(nodes[target]).items()
        if not slot.is_copy or name not in originals
    )


def lasting(items: Iterable[LeftBehind]) -> list[LeftBehind]:
    """Return the items that are not transient, which an automatic update must not leave behind."""
    return [each for each in items if each.harm != "transient"]


def named(descriptions: Iterable[str]) -> str:
    """Join descriptions for a message of bounded length."""
    ordered = sorted(descriptions)
    more = len(ordered) - NAMES_SHOWN_MAX
    return ", ".join(ordered[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def remedies(items: Iterable[LeftBehind]) -> str:
    return " ".join(dict.fromkeys(each.remedy for each in items))
