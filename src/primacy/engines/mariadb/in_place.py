"""What a restore in place needs from MariaDB and MySQL, besides `Engine.reseed`.

Such a restore replaces the data of a running cluster, and has to know if that is a shard.
"""

from primacy.engines.mariadb.accounts import MAINTENANCE, login
from primacy.engines.mariadb.backup.source import connected
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.sqlwire.shards import FENCE_TABLE

QUERY_S = 60.0


def is_shard(settings: MariaDbSettings) -> bool:
    """Whether any database has the table that marks a shard. Blocks."""
    account = login(settings.cluster_secret, MAINTENANCE)
    query = "SELECT 1 FROM information_schema.TABLES WHERE TABLE_NAME = %s"
    with connected(settings.layout.socket, account, QUERY_S) as sql:
        return bool(rows(sql, query, FENCE_TABLE))
