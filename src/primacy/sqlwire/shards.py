"""The directives and tables with which a SQLite server acts as a shard.

A directive is the first statement of a `Run`. It is not SQL.
See docs/contributors/protocols/two-phase-commit.md.

The *fence* is the lowest version of the shard map that the shard serves. A *decision* is the
recorded outcome of a transaction on several shards. `PREPARE`, `COMMIT` and `ROLLBACK` are the
steps of its two-phase commit, and take its name as their parameter.
"""

DIRECTIVE = "PRIMACY "
FENCE = "PRIMACY FENCE"
"""Takes a map version and a lock timeout in milliseconds, for the request's other statements.
Zero disables either."""
PREPARE = "PRIMACY PREPARE"
COMMIT = "PRIMACY COMMIT"
ROLLBACK = "PRIMACY ROLLBACK"
ABORT = "PRIMACY ABORT"
"""Records an abort unless there is a decision, and returns the decision."""
ACKS = "PRIMACY ACKS"
"""Returns the number of replicas for which a commit waits."""

# The names of the errors for a map version below the fence, and for an expired lock timeout.
STALE_MAP = "PRIMACY_STALE_MAP"
LOCK_TIMEOUT = "PRIMACY_LOCK_TIMEOUT"

PREFIX = "_primacy_shard_"
"""Clients may create and use objects with this prefix."""
FENCE_TABLE = f"{PREFIX}fence"
DECISIONS_TABLE = f"{PREFIX}decisions"
GUARD_PREFIX = f"{PREFIX}guard_"
"""A trigger with this prefix marks a table whose rows are on another shard."""
GUARD_MESSAGE = "{} is not declared, so only the first shard has its rows"
GUARD_HINT = "Declare it with `primacy shard table NAME --reference`, or use the sharded URL."
PREPARED_TABLE = "_primacy_prepared"
"""Only the server writes it, and clients can read only its column `id`."""
