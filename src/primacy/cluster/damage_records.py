"""Keeps an agent's copy of the records in `replication.suspicion`. No I/O."""

from collections.abc import Mapping
from dataclasses import replace

from primacy.cluster.view import StoreView
from primacy.coordination.api import KeyValue
from primacy.model import NodeId
from primacy.replication.records import decoded
from primacy.replication.suspicion import (
    COPIES_PREFIX,
    REACHED_PREFIX,
    SUSPECTS_PREFIX,
    CopyRecord,
    Reached,
    SuspectRecord,
    current_suspects,
)

PREFIXES = (SUSPECTS_PREFIX, COPIES_PREFIX, REACHED_PREFIX)


class DamageRecords:
    """The part of `view_builder.Records` that concerns damage.

    For each node, it has the mark on its data, the origin of its last clone, and the furthest
    position that it has reported.
    """

    def __init__(self, now_s: float) -> None:
        self._suspects: dict[NodeId, SuspectRecord] = {}
        self._copies: dict[NodeId, CopyRecord] = {}
        self._reached: dict[NodeId, Reached] = {}
        self._suspects_since_s = now_s

    def keys(self) -> list[str]:
        """Return the store keys of all records that are held here."""
        held: tuple[Mapping[NodeId, object], ...] = (self._suspects, self._copies, self._reached)
        pairs = zip(PREFIXES, held, strict=True)
        return [f"{prefix}{node}" for prefix, records in pairs for node in records]

    def apply(self, key: str, after: KeyValue | None, now_s: float) -> None:
        """Apply a change to a key that starts with one of `PREFIXES`. None means a deletion."""
        # A key has the form `cluster/suspects/NODE`.
        node = NodeId(key.split("/", 2)[2])
        if key.startswith(SUSPECTS_PREFIX):
            self._suspects_since_s = now_s
            if after is None:
                self._suspects.pop(node, None)
            else:
                self._suspects[node] = decoded(SuspectRecord, after.value)
        elif key.startswith(COPIES_PREFIX):
            if after is None:
                self._copies.pop(node, None)
            else:
                self._copies[node] = decoded(CopyRecord, after.value)
        elif after is None:
            self._reached.pop(node, None)
        else:
            self._reached[node] = decoded(Reached, after.value)

    def added_to(self, store: StoreView, now_s: float) -> StoreView:
        """Return `store` with these records added.

        Marks on data that has since been replaced are left out, and so are records from before
        `first_epoch`, whose history a restore in place has discarded.
        """
        first = store.first_epoch
        incarnations = {node: status.incarnation for node, status in store.nodes.items()}
        return replace(
            store,
            suspects=current_suspects(self._suspects, incarnations),
            suspects_for_s=now_s - self._suspects_since_s,
            copies={node: each for node, each in self._copies.items() if each.epoch >= first},
            reached={
                node: each for node, each in self._reached.items() if each.position.epoch >= first
            },
        )
