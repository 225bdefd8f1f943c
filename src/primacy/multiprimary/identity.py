"""Checks that two databases belong to the same set of sites.

A *site* is a cluster that exchanges changes with others. Its *origin* is the number with which it
marks its own writes, and must differ between sites.
"""

from typing import NamedTuple

from primacy.multiprimary.api import LinkStopped

COPY_AGAIN = "Start the new or outdated site from `primacy link copy` of an up-to-date one."


class SiteIdentity(NamedTuple):
    name: str
    origin: int
    baseline: str
    """Identifies the contents from which all sites started."""


def check_identities(own: SiteIdentity, peer: SiteIdentity, name: str) -> None:
    """Raise `LinkStopped` unless `peer` can be linked under this name."""
    if peer.name != name:
        raise LinkStopped(
            "identity",
            f"the database at that address is site {peer.name}, not {name}",
            hint="Check the name and the URL. For a new copy, run `primacy link add` there first.",
        )
    if peer.baseline != own.baseline:
        what = f"sites {own.name} and {name} did not start from the same data"
        raise LinkStopped("identity", what, hint=COPY_AGAIN)
    if peer.origin == own.origin:
        what = f"sites {own.name} and {name} have the same origin id"
        raise LinkStopped("identity", what, hint=COPY_AGAIN)
