"""The directives of the commit barrier on SQLite, and the time limits of a shard's gate.

They are sent like those of `shards.py`. See docs/contributors/protocols/two-phase-commit.md.

A shard's *gate* is a lock that holds its commits back, and the *barrier* locks all gates to get
snapshots that agree. The *fence* is the lowest version of the shard map that a shard serves.
"""

LOCK = "PRIMACY LOCK GATE"
"""Holds back all commits but those of prepared transactions."""
UNLOCK = "PRIMACY UNLOCK GATE"
"""Returns what `PEEK` does, or no row if the server has already released the gate."""
PEEK = "PRIMACY PEEK GATE"
"""Returns the fence, and a stamp that changes whenever a commit passes the gate."""
SNAPSHOT = "PRIMACY SNAPSHOT"
"""Begins a read-only transaction, and returns the names of those that are prepared in it."""
POSITION = "PRIMACY POSITION"
"""Returns the log index of the last commit that queries can see."""
DIRECTIVES = (LOCK, UNLOCK, PEEK, SNAPSHOT, POSITION)

GATE_WAIT_S = 0.25
"""For how long a request for the gate waits. Later commits queue behind it meanwhile."""
GATE_HOLD_S = 0.5
"""After this time the server takes the gate away from a holder."""
