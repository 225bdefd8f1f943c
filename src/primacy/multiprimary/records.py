"""The store records that describe a site's links. Each site has its own, in its own store.

A *site* is a cluster that accepts writes, and a *link* brings another site's changes to it.
"""

from typing import Literal, get_args

import msgspec

CREDENTIALS_PREFIX = "cluster/links/credentials/"
REPORT_KEY = "cluster/links/report"
LOSS_KEY = "cluster/links/loss"
"""The latest epoch that may have begun without some acknowledged writes."""

REPORT_EVERY_S = 5.0

Topology = Literal["mesh", "ring", "star"]
State = Literal["connecting", "running", "standby", "paused", "unreachable", "stopped", "unknown"]
STATES: tuple[State, ...] = get_args(State)


class Link(msgspec.Struct, frozen=True, kw_only=True):
    address: str
    """For display. The URL with its credentials is in an encrypted record."""
    id: str
    """Changes when the link is added again, so that new credentials take effect."""
    is_paused: bool = False


class SiteRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What the operator has configured, stored at `SITE_KEY`."""

    name: str
    topology: Topology = "mesh"
    # The site at the center of a star.
    hub: str = ""
    links: dict[str, Link] = {}
    """By the name of the other site."""
    removed: frozenset[str] = frozenset()

    @property
    def blocked(self) -> frozenset[str]:
        """The sites to which this one sends nothing."""
        return self.removed | {name for name, link in self.links.items() if link.is_paused}


class LinkStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How this site receives from another one."""

    name: str
    address: str = ""
    state: State = "connecting"
    lag_s: float | None = None
    """For how long the other site's changes may be missing here."""
    applied: int = 0
    """Changes applied through this link since the primary began to run it."""
    reason: str = ""
    """One word for why a link has stopped, such as `callback` or `expired`."""
    error: str = ""


class RecentConflict(msgspec.Struct, frozen=True):
    """It has no key or values, because the store's readers need not be SQL users."""

    wall_s: float
    table: str
    kind: str


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What the link process on the primary publishes."""

    revision: int
    """The revision of the `SiteRecord` that is in effect."""
    links: list[LinkStatus]
    # The number with which this site marks its own writes.
    origin: int | None = None
    conflicts: int | None = None
    recent_conflicts: tuple[RecentConflict, ...] = ()
    wall_s: float = 0.0
    # The number of rows that a constraint keeps out of their tables after a merge.
    withheld: int | None = None
