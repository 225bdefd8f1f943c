"""Carries rows from the shards into another statement without changing types or collations.

On SQLite, the rest of a query runs over the gathered rows in a SQLite that is embedded in the
client. On PostgreSQL, MariaDB and MySQL, the client sends them to one of the shards as parameters
of a read-only query, because no embedded engine has the same decimals, collations and functions.
"""

from functools import cache
from pkgutil import resolve_name

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.intermediate.base import Transport


@cache
def transport_of(engine: str) -> Transport:
    transport: Transport = resolve_name(DIALECTS[engine].transport)()
    return transport
