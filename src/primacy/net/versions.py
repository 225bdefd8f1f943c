"""Protocol version negotiation.

The first message of a protocol carries the oldest and the newest version that its sender speaks,
and the answer carries the newest version that both ends speak.
"""

from typing import NamedTuple

from primacy.errors import Rejected


class Versions(NamedTuple):
    """The versions of one protocol that this release speaks."""

    protocol: str
    oldest: int
    newest: int

    def agree(self, oldest: int, newest: int = 0) -> int:
        """Return the newest version shared with a peer, or raise `Rejected` if there is none.

        `oldest` and `newest` are the peer's. `newest` is 0 if it has sent only one number.
        """
        newest = max(oldest, newest)
        chosen = min(self.newest, newest)
        if chosen < max(self.oldest, oldest):
            raise Rejected(
                f"the peer speaks {_span(oldest, newest)} of the {self.protocol} protocol, but"
                f" this release speaks {_span(self.oldest, self.newest)}",
                hint="Upgrade the older side.",
            )
        return chosen


def _span(oldest: int, newest: int) -> str:
    return f"version {oldest}" if oldest == newest else f"versions {oldest} to {newest}"
