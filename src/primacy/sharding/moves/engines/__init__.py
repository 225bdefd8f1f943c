"""The SQL that differs between engines when rows are moved. `base.py` defines the interface."""

from primacy.sharding.moves.engines.base import ShardRows
from primacy.sharding.moves.engines.mysql import MySqlRows
from primacy.sharding.moves.engines.postgresql import PostgresRows
from primacy.sharding.moves.engines.sqlite import SqliteRows
from primacy.sharding.sessions import ShardSession

_ENGINES: dict[str, type[ShardRows]] = {
    "sqlite": SqliteRows,
    "postgresql": PostgresRows,
    "mysql": MySqlRows,
}


def rows_of(session: ShardSession) -> ShardRows:
    """Configure a session for copying rows exactly."""
    return _ENGINES[session.engine](session)
