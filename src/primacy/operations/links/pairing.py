"""Set up a link between two clusters, for `primacy link add`.

A cluster with links is a *site*. `joining` makes a cluster a site, and undoes that if the check of
the peer inside its block fails.
"""

from primacy.errors import Rejected
from primacy.operations.links.control import SiteControl
from primacy.operations.links.credentials import Credentials


async def link_to(own: SiteControl, own_name: str, peer: Credentials, name: str) -> None:
    """Make `own` receive the changes of the site `name`, of which only the URL is known."""
    async with own.joining(own_name, peer=peer):
        await own.check_peer(name, peer)
    await own.add(name, peer)


async def link_both(own: SiteControl, own_name: str, other: SiteControl, name: str) -> None:
    """Set up both directions, given the control of both sites."""
    if own.credentials.address == other.credentials.address:
        raise Rejected("a site cannot be linked to itself", hint="Name the other site's file.")
    if own.config.cluster.engine != other.config.cluster.engine:
        raise Rejected("the two sites run different engines", hint="Link sites of one engine.")
    async with (
        own.joining(own_name, peer=other.credentials),
        other.joining(name, peer=own.credentials),
    ):
        await own.check_peer(name, other.credentials)
    await other.add(own_name, own.credentials)
    await own.add(name, other.credentials)
    await other.wait_for_effect()
