"""The store records of `primacy doctor` and `primacy drill`. No failover depends on them."""

import re
from typing import ClassVar, Literal

import msgspec

from primacy.coordination.api import Store
from primacy.coordination.records import read
from primacy.engines.activity import Activity
from primacy.engines.occupancy import Occupancy
from primacy.model import Finding, NodeId

VITALS_PREFIX = "cluster/vitals/"
REPORT_KEY = "cluster/doctor"
DRILL_REQUEST_KEY = "cluster/drill-request"
DRILLED_EPOCH_KEY = "cluster/drilled-epoch"
"""The epoch that a running drill ends, so that its failover causes no notification."""
DRILLS_KEY = "cluster/drills"
LEASE_RAISED_KEY = "cluster/lease-raised"
"""When `config apply` last raised the lease, in seconds since 1970."""

DRILL_TABLE = re.compile(r"(.*\.)?\W?drill_[0-9a-f]{8}\W?")
"""The table of a drill's test writes, such as `drill_0a1b2c3d` or `"app"."drill_0a1b2c3d"`."""

DrillFault = Literal["host", "crash", "switchover"]


class HostLoad(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of the whole host, including programs that are not part of the node."""

    processors: int
    busy_fraction: float | None
    """The mean over all processors since the previous measurement, if there was one."""
    memory_bytes: int
    memory_used_bytes: int
    """Without the caches that the kernel can drop."""


class Usage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The figures of a node's page in the dashboard."""

    at_s: float
    version: str
    data_bytes: int | None = None
    """The size of the data directory. None on a witness."""
    activity: Activity | None = None
    """None if the database did not answer."""
    occupancy: Occupancy | None = None
    host: HostLoad | None = None
    """Written by data nodes."""


SHARD_CLIENT = "sharded driver or gateway on"
"""With a host after it, the `process` of an `Outdated` client of the node."""


class Outdated(msgspec.Struct, frozen=True, kw_only=True):
    """A process that does not run the release that is installed on its host."""

    process: str
    pid: int = 0
    release: str = ""
    """Empty for a release that does not tell."""


class Vitals(msgspec.Struct, frozen=True, kw_only=True):
    """What an agent has recently measured on its host."""

    node: NodeId
    free_bytes: int
    total_bytes: int
    round_trip_s: float
    """The median time of a linearizable read of the store."""
    stall_s: float = 0.0
    """The longest pause of the event loop or of the store's disk."""
    clock_offset_s: float | None = None
    """How far this clock is ahead of the primary's, give or take one round trip."""
    store_elections: int = 0
    """In the last hour."""
    usage: Usage | None = None
    certificates: dict[str, float] = {}
    """When the certificates of the "node" and the "ca" expire; 0 for an unreadable file."""
    tls_error: str = ""
    """Why its TLS files cannot be loaded. A running node keeps what it loaded before."""
    shares_key: bool = False
    """Whether its database's Unix user has, or may have kept, a key that opens the store."""
    untrusted_code: list[str] = []
    """The configured SQL functions that root loads, although another user can change them."""
    outdated: list[Outdated] = []
    failed_tasks: list[str] = []
    """The agent's background tasks that have met an unexpected error, with that error."""
    impaired: list[tuple[int, str]] = []
    """The same for the node's other processes, each with the process ID."""
    restarts: list[Finding] = []
    """About its processes that have hung or that fail to start."""
    start_problems: list[Finding] = []
    """Why the node would not start again."""
    saturated_router: tuple[int, int] | None = None
    """The router's processes and usable cores, if one has been saturated within the last day."""
    name_problems: list[str] = []
    """Its look-ups of the cluster's host names that fail or are slow."""


class Report(msgspec.Struct, frozen=True):
    """The findings that the primary's agent publishes for the dashboard."""

    at_s: float
    checks: list[Finding]


class DrillRequest(msgspec.Struct, frozen=True, kw_only=True):
    node: NodeId
    primary_mod: int
    """The revision of the primary record. The request is void once that record has changed."""
    fault: DrillFault


class Drill(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a drill. A value that was not measured is null."""

    at_s: float
    fault: DrillFault
    old_primary: str
    new_primary: str | None = None
    epoch: int | None = None
    outage_s: float | None = None
    acknowledged: int | None = None
    """The test writes that were acknowledged."""
    lost: int | None = None
    """The acknowledged test writes that the new primary lacks."""
    lost_s: float | None = None
    """The time between the first and the last of them."""
    diverged: int | None = None
    """Transactions of any client, acknowledged or not, that only the old primary had."""
    problems: list[str] = []
    """Why the drill failed. Empty if it passed."""

    COLUMNS: ClassVar = ("fault", "primary", "outage", "lost writes", "diverged", "result")

    def cells(self) -> list[str]:
        """Return the text for each of `COLUMNS`."""
        return [
            self.fault,
            f"{self.old_primary} to {self.new_primary or '-'}",
            "-" if self.outage_s is None else f"{self.outage_s:.2f} s",
            "-" if self.lost is None else f"{self.lost} of {self.acknowledged}",
            "-" if self.diverged is None else str(self.diverged),
            f"failed: {'; '.join(self.problems)}" if self.problems else "passed",
        ]


async def read_drills(store: Store) -> list[Drill]:
    """Return the recorded drills, oldest first."""
    drills, _ = await read(store, DRILLS_KEY, list[Drill])
    return drills or []
