"""How a cluster that was recovered or restored is kept apart from the one it came from.

It gets a new `cluster.id`, so that the old nodes cannot take part. Its counters jump by a large
gap, so that its fencing tokens exceed any that the old cluster issued after the copy was made.
"""

import secrets

EPOCH_GAP = 1_000_000
REVISION_GAP = 1_000_000_000
"""Also added to the store's log index, from which lease and session ids are taken."""
NODES_VERSION_GAP = 1_000


def new_cluster_id() -> str:
    return secrets.token_hex(8)
