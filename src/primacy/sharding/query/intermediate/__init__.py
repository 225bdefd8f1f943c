"""Carries rows from the shards into another statement without changing types or collations."""

from primacy.sharding.query.intermediate.base import Transport
from primacy.sharding.query.intermediate.mysql import MysqlTransport
from primacy.sharding.query.intermediate.postgresql import PostgresTransport
from primacy.sharding.query.intermediate.sqlite import SqliteTransport

TRANSPORTS: dict[str, Transport] = {
    "sqlite": SqliteTransport(),
    "postgresql": PostgresTransport(),
    "mariadb": MysqlTransport(),
    "mysql": MysqlTransport(),
}
