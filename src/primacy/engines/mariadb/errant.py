"""Identifies errant transactions: those written on a replica by an account that bypasses
`read_only`.

They carry the replica's own node number during another node's epoch. They use sequence numbers that
the primary gives to other transactions, so they must not count towards the replica's position.
Writes with `sql_log_bin = 0` or in another GTID domain are not detected.

`gtid_strict_mode` stops the applier at the primary's next transaction (error 1950), but the
receiver keeps acknowledging. The relay log can then hold the only other copy of a commit, so it is
kept for as long as the node is in the sync set.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from primacy.engines.mariadb.gtid import DOMAIN, Gtid
from primacy.engines.mariadb.settings import SERVER_IDS_PER_NODE
from primacy.model import NodeId


@dataclass(frozen=True, slots=True)
class Author:
    """A node and the number that identifies it in server IDs.

    Each node has a range of `SERVER_IDS_PER_NODE` server IDs, and its number is that of the range.
    """

    node: NodeId
    number: int

    @classmethod
    def of(cls, node: NodeId, server_id: int) -> Author:
        """Identify the author from any server ID that the node has used."""
        return cls(node, server_id // SERVER_IDS_PER_NODE)

    def wrote(self, gtid: Gtid) -> bool:
        return gtid.domain == DOMAIN and gtid.server_id // SERVER_IDS_PER_NODE == self.number


def errant(
    written: Sequence[Gtid], author: Author, led_by: NodeId | None, since: int
) -> list[Gtid]:
    """Return the transactions in `written` that `author` wrote during another node's epoch.

    The log's newest epoch belongs to `led_by` and begins at sequence `since`. If `led_by` is None,
    no epoch has begun and nothing counts as errant.
    """
    if led_by is None or led_by == author.node:
        return []
    return [each for each in written if each.sequence > since and author.wrote(each)]
