"""Distinguishes a cluster from a copy of its disks, which has the same owner id.

Each primary records a random claim in the store before it puts that claim into its head.

A cluster that was started from copied disks must not take over the archive of the original. A
*claim* is the cluster's id and a random number, chosen once for each epoch. The copy is recognised
if its store lacks the claim in the archive's newest head (`catalog.py`), or if the archive has
commits that it lacks. A failover that has lost writes explains such commits, but not minutes of
them. A copy of a stopped cluster is recognised only by its machines
(`operations/backup/machines.py`).
"""

import math
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from primacy.backup.catalog import Catalog, Head
from primacy.backup.state import PREFIX
from primacy.coordination.api import TXN_PARTS_MAX, Delete, Put, Store, Txn, absent
from primacy.coordination.pagination import read_snapshot
from primacy.model import Epoch

CLAIMS_PREFIX = PREFIX + "claims/"
UNRECORDED_MAX_S = 120.0
"""How far a primary's archive can be ahead of what that primary has recorded in the store."""


@dataclass(frozen=True, slots=True)
class Claims:
    """What a cluster's store knows about the writers of its archive."""

    by_epoch: Mapping[Epoch, str]
    archived_s: float
    """The time of the last commit that is known to be archived, or 0."""
    lossy_epoch: float = math.inf
    """The last epoch whose election may have lost acknowledged writes, or 0 if none has."""

    def lacks_commits(self, catalog: Catalog, new: Head) -> bool:
        """Whether the archive has commits that the history of `new` lacks for no known reason.

        Only acknowledged log is archived, which a failover keeps. It may drop an unfinished record
        at the end, so the commits must be later than those of the first object that it cuts.
        """
        old = catalog.head
        is_same_history = (
            _cluster_id(old) == _cluster_id(new) and new.first_epoch <= old.first_epoch
        )
        if self.lossy_epoch > old.epoch or not is_same_history:
            return False
        cut = next((each for each in catalog.logs if not new.contains(each.last)), None)
        return cut is not None and 0 < cut.time_s < catalog.end_s

    def may_take_over(self, catalog: Catalog, new: Head) -> bool:
        """Whether a primary with the head `new` may continue the archive.

        As a rule, the store must have the claim of the current head. If that head was lost and has
        been inferred from other objects, any claim for its epoch is enough. If the archive is far
        ahead of the store, the new primary's history must also contain the archive's end.
        """
        old = catalog.head
        if catalog.is_head_rebuilt:
            return old.epoch in self.by_epoch
        if _cluster_id(old) != _cluster_id(new):
            return True  # `primacy recover` changes the id, and can lose recent keys.
        if new.first_epoch > old.first_epoch:  # A restore in place discards the log on purpose.
            return self.by_epoch.get(old.epoch) == old.claim
        if self._is_outdated(catalog) and not new.contains(catalog.end):
            return False
        return self.by_epoch.get(old.epoch) == old.claim

    def is_behind(self, catalog: Catalog) -> bool:
        """Whether the archive shows an election or minutes of log that the store has not seen."""
        return self._is_outdated(catalog) or (
            not catalog.is_head_rebuilt
            and self.by_epoch.get(catalog.head.epoch) != catalog.head.claim
        )

    def _is_outdated(self, catalog: Catalog) -> bool:
        """Whether the archive ends well after the last commit that the store knows to be in it."""
        return 0 < self.archived_s < catalog.end_s - UNRECORDED_MAX_S


def _cluster_id(head: Head) -> str:
    """Return the first half of a head's claim, which has the form `CLUSTER_ID:RANDOM`."""
    return head.claim.rpartition(":")[0]


async def claim_epoch(store: Store, cluster_id: str, epoch: Epoch) -> dict[Epoch, str]:
    """Record a claim for the epoch unless it has one, and return the claims of all epochs."""
    put = put_claim(epoch, f"{cluster_id}:{secrets.token_hex(8)}")
    await store.txn(Txn((absent(put.key),), (put,)))
    return await read_claims(store)


async def forget_claims(store: Store, claims: Claims, *, head_epoch: Epoch, kept: int) -> None:
    """Delete the claims before `head_epoch`, except the newest `kept`.

    The head of that epoch must be in the archive. Only the claim of the newest head is ever
    compared. The others serve an archive that has lost its newest objects, or to which the cluster
    returns after using another.
    """
    expired = sorted(epoch for epoch in claims.by_epoch if epoch < head_epoch)[:-kept]
    for start in range(0, len(expired), TXN_PARTS_MAX):
        batch = expired[start : start + TXN_PARTS_MAX]
        await store.txn(Txn(then=tuple(Delete(f"{CLAIMS_PREFIX}{epoch}") for epoch in batch)))


def put_claim(epoch: Epoch, claim: str) -> Put:
    return Put(f"{CLAIMS_PREFIX}{epoch}", claim.encode())


async def read_claims(store: Store) -> dict[Epoch, str]:
    items = (await read_snapshot(store, CLAIMS_PREFIX)).items
    return {Epoch(int(each.key.removeprefix(CLAIMS_PREFIX))): each.value.decode() for each in items}
