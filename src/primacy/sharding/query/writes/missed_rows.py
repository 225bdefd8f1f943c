"""Finds the rows that an UPDATE or DELETE has missed on the shards of a PostgreSQL database.

At READ COMMITTED, the statement does not see a row that arrives on a shard after its turn there. By
now it has deleted or rewritten every row that it did see. A row that matches its WHERE clause and
was written by another transaction has therefore been missed. `client/versions.py` then repeats it.

A row that a trigger or a policy has made the statement skip counts too, which only costs time.
"""

from primacy.errors import Rejected
from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.analysis.ownership import ShardStatement
from primacy.sharding.query.context import Run
from primacy.sharding.query.sql.syntax import clauses
from primacy.sharding.sessions.errors import is_denied
from primacy.sharding.sessions.qualified import qualified

_NEXT_ID = "(SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint)"
_AGE = f"(({_NEXT_ID} - xmin::text::bigint) & 4294967295)"
_IS_FOREIGN = qualified(
    f"CASE WHEN ({_AGE} > 0) AND ({_AGE} < 2147483648)"
    f" THEN pg_xact_status(({_NEXT_ID} - {_AGE})::text::xid8) = 'committed' END"
)
"""Whether a row's writer has committed. `xmin` has only the low 32 bits of that writer's id.

The statement's own rows fail this test, and so may those that are far older than it.
"""


class MissedRows:
    """For a statement without joins, a WITH clause or gathered rows."""

    def __init__(self, names: Names, target: Source) -> None:
        table = names.text[slice(*source_span(target))]
        where = " ".join(names.text_of(each.this) for each in clauses(names.tree, "where"))
        # With LIMIT, the server would expect an early match, and might not use its indexes.
        self._query = ShardStatement(
            f"SELECT pg_catalog.count(*) FROM {table} WHERE ({where or 'true'}) AND {_IS_FOREIGN}"
        )

    def is_empty(self, run: Run, shards: list[str]) -> bool:
        """False also if the user may not read the table. The statement must then be undone."""
        try:
            results = run.shards.read(self._query.requests(run, shards))
        except Rejected as error:
            if not is_denied(error):
                raise
            return False
        return not any(count for each in results for (count,) in each.rows)
