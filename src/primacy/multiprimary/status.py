"""The state of a site's links, for `primacy link status`, the dashboard and the metrics.

A *site* is a cluster that accepts writes, and a *link* brings another site's changes to it. The
configured links come from the `SiteRecord`, and their state from the primary's latest `Report`.
"""

import msgspec

from primacy.coordination.api import Store
from primacy.coordination.records import read
from primacy.multiprimary.records import (
    REPORT_KEY,
    LinkStatus,
    RecentConflict,
    Report,
    SiteRecord,
    Topology,
)
from primacy.replication.records import SITE_KEY

REPORT_STALE_S = 30.0


class SiteStatus(msgspec.Struct, frozen=True, kw_only=True):
    site: str | None = None
    """None if the cluster is not a site."""
    topology: Topology | None = None
    hub: str | None = None
    origin: int | None = None
    conflicts: int | None = None
    recent_conflicts: tuple[RecentConflict, ...] = ()
    withheld: int | None = None
    """How many of the conflicts are rows that wait to be restored or discarded."""
    links: list[LinkStatus] = []


async def site_status(store: Store, wall_s: float, *, is_serializable: bool = False) -> SiteStatus:
    """Read the status. Links are "unknown" if the report is missing or too old at `wall_s`.

    With `is_serializable`, the store may answer from its local copy, without asking its leader.
    """
    site, _ = await read(store, SITE_KEY, SiteRecord, is_serializable=is_serializable)
    if site is None:
        return SiteStatus()
    report, _ = await read(store, REPORT_KEY, Report, is_serializable=is_serializable)
    if report is None or wall_s - report.wall_s > REPORT_STALE_S:
        report = Report(revision=0, links=[])
    reported = {each.name: each for each in report.links}
    error = "the primary has not reported on this link. See `primacy status` and its agent's log."
    return SiteStatus(
        site=site.name,
        topology=site.topology,
        hub=site.hub or None,
        origin=report.origin,
        conflicts=report.conflicts,
        recent_conflicts=report.recent_conflicts,
        withheld=report.withheld,
        links=[
            reported.get(name)
            or LinkStatus(name=name, address=link.address, state="unknown", error=error)
            for name, link in sorted(site.links.items())
        ],
    )
