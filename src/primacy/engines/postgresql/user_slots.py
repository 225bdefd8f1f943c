"""Describes the replication slots that users have created on one server. No I/O.

A *local object* is something that a change of primary may leave behind. A slot `is_synced` if it is
a standby's copy of one on the primary, and `is_lost` if the server has invalidated it. A *node's*
slot is one that primacy keeps for a standby.
"""

from collections.abc import Iterator, Mapping, Sequence

from primacy.codes import FindingCode
from primacy.engines.postgresql.notices import NAMES_SHOWN_MAX, listed
from primacy.engines.postgresql.slots import Slot, is_node_slot
from primacy.model import Finding, NodeId
from primacy.replication.records import FAILOVER_SLOT, LOGICAL_SLOT, PHYSICAL_SLOT, LocalObject

ARCHIVING_SLOTS = ("primacy_archive", "primacy_archive_command")
"""Each node maintains these itself, so a switchover leaves nothing behind in them."""
ABANDONED_AFTER_S = 30.0
"""How long a slot may stand still on the primary, unused or waiting for standbys, unreported."""
STALLED_AFTER_S = 300.0
"""The same if its consumer is connected. Some consumers confirm only once a minute."""


def _permanent(slots: Mapping[str, Slot]) -> dict[str, Slot]:
    """Return the slots that are neither a node's nor temporary.

    A synchronised copy is temporary until it is ready, and a promotion drops it.
    """
    return {
        name: slots[name]
        for name in sorted(slots)
        if not is_node_slot(name) and not slots[name].is_temporary
    }


def local_objects(slots: Mapping[str, Slot], *, marks_all: bool = False) -> tuple[LocalObject, ...]:
    """List the slots from which a consumer could resume if this server were the primary.

    With `marks_all`, a logical slot that is about to be marked already counts as a failover slot.
    """
    return tuple(
        LocalObject(_kind(slot, marks_all=marks_all), name, is_copy=slot.is_synced)
        for name, slot in _permanent(slots).items()
        if not slot.is_lost and name not in ARCHIVING_SLOTS
    )


def _kind(slot: Slot, *, marks_all: bool) -> str:
    if not slot.is_logical:
        return PHYSICAL_SLOT
    return FAILOVER_SLOT if slot.is_failover or marks_all else LOGICAL_SLOT


def drop_statement(names: Sequence[str]) -> str:
    """Return SQL that drops the first few of these slots.

    The names need no escaping, as they have only lower-case letters, digits and underscores.
    """
    calls = (f"pg_drop_replication_slot('{name}')" for name in sorted(names)[:NAMES_SHOWN_MAX])
    return f"SELECT {', '.join(calls)}"


def findings(
    slots: Mapping[str, Slot], still_s: Mapping[str, float], node: NodeId, *, is_standby: bool
) -> Iterator[Finding]:
    """Report lost and abandoned slots. `still_s` says for how long each has not moved."""
    lost, abandoned = [], []
    for name, slot in _permanent(slots).items():
        if is_standby and slot.is_synced:
            continue  # The server maintains it. After a promotion, it keeps this flag.
        is_unused = not slot.is_active and (is_standby or still_s.get(name, 0) >= ABANDONED_AFTER_S)
        if slot.is_lost:
            lost.append(name)
        elif slot.holds_vacuum and is_unused:
            abandoned.append(name)
    if lost:
        yield Finding(
            "database",
            "warning",
            "replication slots have lost the WAL or the rows that they need, so their consumers"
            f" cannot resume: {listed(lost)}",
            "Check max_slot_wal_keep_size. Each consumer needs a new slot and a new copy of the"
            f" data. First, on {node} run: {drop_statement(lost)}",
            is_problem=not is_standby,
            code=FindingCode.SLOTS_LOST,
        )
    if abandoned:
        resume = "Reconnect their consumers."
        if is_standby:
            resume = (
                "If a change of primary has left them behind, their consumers can resume after"
                f" `primacy switchover --to {node}`."
            )
        yield Finding(
            "database",
            "warning",
            f"unused replication slots hold back vacuum and retain WAL: {listed(abandoned)}",
            f"{resume} To discard the unread changes instead, on {node} run:"
            f" {drop_statement(abandoned)}",
        )


def stalls(
    slots: Mapping[str, Slot], still_s: Mapping[str, float], awaited: Sequence[NodeId]
) -> Iterator[Finding]:
    """Report the primary's logical slots that do not advance although a consumer is connected.

    `awaited` names the standbys that must receive a change before the consumers do.
    """
    waiting, unconfirmed = [], []
    for name, slot in _permanent(slots).items():
        if not (slot.is_logical and slot.is_active and slot.confirmed) or slot.is_lost:
            continue
        if slot.awaits_standbys and still_s[name] >= ABANDONED_AFTER_S:
            waiting.append(name)
        elif still_s[name] >= STALLED_AFTER_S:
            unconfirmed.append(name)
    if waiting:
        yield Finding(
            "database",
            "warning",
            f"logical slots are stalled until {', '.join(awaited)} can receive their changes, which"
            f" a failover could otherwise remove: {listed(waiting)}",
            "Bring the replicas back. The consumers then resume without a gap.",
        )
    if unconfirmed:
        yield Finding(
            "database",
            "warning",
            "logical slots are stalled and retain WAL, because their consumers are connected but"
            f" confirm nothing: {listed(unconfirmed)}",
            "Check the consumers. One that confirms only changes of its own tables needs a"
            " heartbeat while those are idle.",
        )
