"""The local ends of this process's SSH tunnels, which `deploy/tunnels.py` opens for commands."""

import re
from collections.abc import Callable

from primacy.model import Address

ENTRANCES: dict[Address, Callable[[], Address]] = {}
"""For each address behind a tunnel, the function that returns where to connect instead."""


def routed(address: Address) -> Address:
    """Return where this process must connect in order to reach `address`."""
    entrance = ENTRANCES.get(address)
    return address if entrance is None else entrance()


def routed_url(url: str) -> str:
    """Apply `routed` to each HOST:PORT of a URL, for a library that makes its own connections."""
    # The groups are the scheme with any credentials, the list of hosts, and the rest.
    if not ENTRANCES or (parts := re.fullmatch(r"(\w+://(?:[^/?]*@)?)([^/?]*)(.*)", url)) is None:
        return url
    known = {str(address): address for address in ENTRANCES}
    hosts = [str(routed(known[each])) if each in known else each for each in parts[2].split(",")]
    return f"{parts[1]}{','.join(hosts)}{parts[3]}"
