"""Reads from the store everything that the doctor's checks examine."""

from collections.abc import Sequence
from dataclasses import dataclass

from primacy.backup.state import BackupState, read_state
from primacy.clock import Clock
from primacy.cluster.control.status_reader import read_snapshot
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.diagnostics import VITALS_PREFIX, Drill, Vitals, read_drills
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.daemon.store_access import roster, singles_of
from primacy.multiprimary.records import LinkStatus
from primacy.multiprimary.status import site_status
from primacy.replication.records import decoded


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    config: Config
    status: ClusterStatus
    vitals: Sequence[Vitals] = ()
    """Of the nodes that are running."""
    drills: Sequence[Drill] = ()
    backup: BackupState | None = None
    links: Sequence[LinkStatus] = ()


async def read_evidence(config: Config, store: Store, clock: Clock) -> Evidence:
    """Without a majority, only the configuration and the last known status are returned."""
    async with singles_of(config) as singles:
        status = await read_snapshot(roster(config), store, singles, clock=clock)
    if not status.has_majority:
        return Evidence(config=config, status=status)
    items = (await store.range(VITALS_PREFIX, is_prefix=True)).items
    vitals = [decoded(Vitals, item.value) for item in items]
    return Evidence(
        config=config,
        status=status,
        vitals=[each for each in vitals if each.node in status.stores],
        drills=await read_drills(store),
        backup=await read_state(store),
        links=(await site_status(store, clock.wall_s())).links,
    )
