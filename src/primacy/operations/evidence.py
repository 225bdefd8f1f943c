"""Reads from the store everything that the doctor's checks examine."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import msgspec

from primacy.backup.state import BackupState, NodeAccess, read_access, read_state
from primacy.clock import Clock
from primacy.cluster.control.status_reader import READ_WITHIN_S, read_snapshot
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.diagnostics import LEASE_RAISED_KEY, VITALS_PREFIX, Drill, Vitals, read_drills
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.jobs import Job, unfinished_jobs
from primacy.coordination.records import read, read_prefix
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.model import NodeId
from primacy.multiprimary.records import LinkStatus
from primacy.multiprimary.status import site_status
from primacy.net import names
from primacy.node.store.access import hosts_of, roster, singles_of
from primacy.operations.membership.records import files_seen
from primacy.operations.notify_records import LEDGER_KEY, READINESS_PREFIX, Ledger, Readiness
from primacy.replication.records import ConfigSeen
from primacy.routing.reports import BLOCKING_CODE_KEY, HELD_REPLIES_KEY, BlockingCode
from primacy.security.inspection import admin_expiry_s
from primacy.sharding.restore.state import PointState, read_point_state


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    config: Config
    status: ClusterStatus
    is_complete: bool = True
    """False if the store did not answer, so that the remaining fields are empty."""
    vitals: Sequence[Vitals] = ()
    """The measurements of the nodes that are running."""
    drills: Sequence[Drill] = ()
    lease_raised_s: float = 0.0
    """The Unix time at which `config apply` last raised the lease, or 0."""
    backup: BackupState | None = None
    archive_access: Sequence[NodeAccess] = ()
    """Each data node's last attempt to read and write the archive."""
    restore_point: PointState | None = None
    """The latest common restore point of all shards, if this cluster has a shard map."""
    files: Mapping[NodeId, ConfigSeen] = field(default_factory=dict)
    """Which configuration file each node has."""
    links: Sequence[LinkStatus] = ()
    withheld_rows: int = 0
    """The rows that have been set aside after conflicts between linked sites."""
    notifications: Ledger | None = None
    """What has been sent to the cluster's owner, and what is waiting."""
    notifiers: Mapping[str, Readiness] = field(default_factory=dict)
    """By node, what would keep it from sending a notification."""
    jobs: Sequence[Job] = ()
    """The jobs that are running or have failed."""
    blocking_code: Sequence[BlockingCode] = ()
    """Stored code that keeps sessions from moving to a new primary."""
    held_replies: str = ""
    """Why the primary's router holds its replies, if it does."""
    admin_expires_s: float = 0.0
    """When the administrator's certificate expires, if this machine has one."""
    name_problems: Sequence[str] = ()
    """This process's look-ups of the cluster's host names that fail or are slow."""

    @property
    def has_store(self) -> bool:
        return self.status.has_majority and self.is_complete


async def read_evidence(config: Config, store: Store, clock: Clock) -> Evidence:
    """Read all evidence, or without a majority only the configuration and the last known status."""
    # `singles` has one client for each member of the store, which is asked directly.
    async with singles_of(config) as singles:
        status = await read_snapshot(roster(config), store, singles, clock=clock)
    return await evidence_for(config, store, status)


async def evidence_for(config: Config, store: Store, status: ClusterStatus) -> Evidence:
    """Read the records that `status` lacks. If the store has failed since, leave them out."""
    evidence = Evidence(config=config, status=status, is_complete=False)
    if status.has_majority:
        with suppress(Unavailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(READ_WITHIN_S):
                evidence = await _read(config, store, status)
    return replace(evidence, name_problems=names.problems(hosts_of(config)))


async def _read(config: Config, store: Store, status: ClusterStatus) -> Evidence:
    vitals = list((await read_prefix(store, VITALS_PREFIX, Vitals)).values())
    blocking_code, _ = await read(store, BLOCKING_CODE_KEY, list[BlockingCode])
    may_hold = config.cluster.engine != "sqlite"
    held_replies = (await store.range(HELD_REPLIES_KEY)).items if may_hold else ()
    site_state = await site_status(store, status.read_at_s)
    notifications, notifiers = None, {}
    if config.notify.channels:
        notifiers = await read_prefix(store, READINESS_PREFIX, Readiness)
        with suppress(msgspec.DecodeError):  # The sender replaces such a record.
            notifications, _ = await read(store, LEDGER_KEY, Ledger)
    return Evidence(
        config=config,
        status=status,
        vitals=[each for each in vitals if each.node in status.stores],
        admin_expires_s=await asyncio.to_thread(admin_expiry_s, config),
        drills=await read_drills(store),
        lease_raised_s=(await read(store, LEASE_RAISED_KEY, float))[0] or 0.0,
        backup=await read_state(store) if config.backup.url else None,
        archive_access=await read_access(store) if config.backup.url else (),
        restore_point=await read_point_state(store) if config.backup.url else None,
        files=await files_seen(store),
        notifications=notifications,
        notifiers=notifiers,
        held_replies=held_replies[0].value.decode(errors="replace") if held_replies else "",
        links=site_state.links,
        withheld_rows=site_state.withheld or 0,
        jobs=await unfinished_jobs(store),
        blocking_code=(blocking_code or ()) if config.router.mode == "session" else (),
    )
