"""Decides from which sites a site reads.

A site's log also holds what it has received from others, so any source will do for any origin, and
changing sources needs no coordination.

A *site* is a cluster that accepts writes. In a mesh, it reads from all others. In a star, the hub
reads from all others, and they read from the hub.
"""

from collections.abc import Collection
from typing import assert_never

from primacy.multiprimary.records import SiteRecord


def sources(site: SiteRecord, failing: Collection[str]) -> list[str]:
    """The links to run, given those that deliver nothing at the moment.

    A ring runs in the order of the names. A site reads from its nearest working predecessor, and
    keeps trying the nearer ones so that it notices their return.
    """
    names = sorted(name for name, link in site.links.items() if not link.is_paused)
    match site.topology:
        case "mesh":
            return names
        case "star":
            return [name for name in names if site.hub in (site.name, name)]
        case "ring":
            # Go backwards around the ring. For the site c, that gives b, a, e, d.
            nearest = sorted(names, key=lambda name: (name < site.name, name), reverse=True)
            working = next((at for at, name in enumerate(nearest) if name not in failing), None)
            return nearest if working is None else nearest[: working + 1]
        case _:
            assert_never(site.topology)
