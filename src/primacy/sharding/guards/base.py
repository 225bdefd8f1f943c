"""What each engine supplies for guards.

An unsharded table exists on every shard, but has its rows on the first. A *guard* makes another
shard refuse the use of its empty copy.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection
from hashlib import sha256

from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.sessions import ShardSession
from primacy.sqlwire.shards import GUARD_PREFIX


def guard_name(relation: Relation) -> str:
    """Name the table's guard by a hash of the table's name and that of its partitioned parent.

    The name changes when the table is renamed or attached, so that the guard is then replaced.
    """
    return GUARD_PREFIX + sha256(repr((relation.name, relation.parent)).encode()).hexdigest()[:24]


class Guards(ABC):
    """The guards of one shard."""

    def __init__(self, session: ShardSession) -> None:
        self.session = session

    def has_rows(self, relation: Relation) -> bool:
        return bool(
            self.session.query(f"SELECT 1 FROM {self.session.quote(relation.name)} LIMIT 1")
        )

    def update_routines(  # noqa: B027 - only MariaDB and MySQL need it.
        self, first: ShardSession, catalog: Catalog, tables: Collection[str], *, may_create: bool
    ) -> None:
        """Make the routines that use these tables fail, where the tables' guards do not."""

    def copy_hidden_code(self, catalog: Catalog) -> bool:  # noqa: ARG002 - as above.
        """Store the code that some users could not examine. Returns whether it has changed."""
        return False

    @abstractmethod
    def existing(self) -> dict[tuple[str, str], str]:
        """By table and guard name, the statement that drops each guard."""

    @abstractmethod
    def create(self, relation: Relation) -> str:
        """The statement that creates the table's guard."""
