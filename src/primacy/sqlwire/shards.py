"""The directives with which a SQLite server acts as a shard, and the names of all shards' objects.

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
PART_PREFIX = f"{PREFIX}part_"
"""A trigger with this prefix marks a table of which other shards have rows."""
PART_MESSAGE = "{} spans shards: use the URL that `primacy shard url` prints"
COPY_PREFIX = f"{PREFIX}copy_"
"""A trigger with this prefix marks a reference table."""
COPY_MESSAGE = "{} is on all shards: write at the URL that `primacy shard url` prints"
ONE_SHARD = "one_shard"
"""The pragma by which a session declares that it means only this shard's rows.

On PostgreSQL it is the setting `ONE_SHARD_SETTING`, and on MariaDB and MySQL the user variable
`ONE_SHARD_VARIABLE`.
"""
ONE_SHARD_SETTING = f"primacy.{ONE_SHARD}"
ONE_SHARD_OPTION = f"-c {ONE_SHARD_SETTING}=on"
IS_ONE_SHARD = (
    f"pg_catalog.lower(pg_catalog.current_setting('{ONE_SHARD_SETTING}', true))"
    " OPERATOR(pg_catalog.=) ANY ('{on,true,1}'::pg_catalog.text[])"
)
ONE_SHARD_VARIABLE = f"primacy_{ONE_SHARD}"
ONE_SHARD_HINT = "To repair or inspect this shard alone, first run {}."
GUARDED_NAMES_TABLE = f"{PREFIX}guarded_names"
"""On MariaDB and MySQL, it tells the shard's routers which names to refuse."""
GUARDED_NAMES_AGE_S = 1.0
"""How old a router's copy of that table may be."""
NO_SHARD_AGE_S = 5.0
"""How long a router may rely on having found that its server is no shard."""
PREPARED_TABLE = "_primacy_prepared"
"""Only the server writes it, and clients can read only its column `id`."""
