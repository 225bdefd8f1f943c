"""What each engine supplies for guards.

Every table exists on every shard. A *guard* makes a shard refuse those uses of its own version that
would give another result than the whole database.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from enum import Enum
from hashlib import sha256

from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.sessions import ShardSession
from primacy.sqlwire import shards


class Kind(Enum):
    """What a shard has of a table. Each has the prefix of its guards' names, and their error."""

    ABSENT = shards.GUARD_PREFIX, shards.GUARD_MESSAGE
    """Nothing, since the table is unsharded. Every session is refused."""
    PART = shards.PART_PREFIX, shards.PART_MESSAGE
    """Some of its rows. Only a session that has set `ONE_SHARD` may use them."""
    COPY = shards.COPY_PREFIX, shards.COPY_MESSAGE
    """One of a reference table's copies. Only such a session may change it."""

    def __init__(self, prefix: str, message: str) -> None:
        self.prefix = prefix
        self.message = message


def guard_name(relation: Relation, kind: Kind) -> str:
    """Name the table's guard by a hash of the table's name and that of its partitioned parent.

    The name changes when the table is renamed or attached, so that the guard is then replaced.
    """
    return kind.prefix + sha256(repr((relation.name, relation.parent)).encode()).hexdigest()[:24]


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

    def tell_routers(
        self,
        catalog: Catalog,  # noqa: ARG002 - as above.
        kinds: Mapping[str, Kind],  # noqa: ARG002 - as above.
        *,
        may_remove: bool,  # noqa: ARG002 - as above.
    ) -> float:
        """Have the routers refuse what the server cannot. Returns how many seconds they need."""
        return 0.0

    @abstractmethod
    def existing(self) -> dict[tuple[str, str], str]:
        """By table and name, the statement that drops each object of a guard."""

    @abstractmethod
    def objects(self, relation: Relation, kind: Kind) -> dict[str, str]:
        """By name, the statement that creates each object of the table's guard."""

    def install(self, kind: Kind) -> None:  # noqa: B027 - only PostgreSQL needs it.
        """Create what all guards of this kind share."""
