"""Reads the schema of one shard.

On SQLite and PostgreSQL, a process remembers the tables that it has read, and reads only the
definitions of those that have changed. To find them, the server still scans its list of all tables.
MariaDB and MySQL keep no version of a definition, so there all definitions are read.
"""

import re
from pkgutil import resolve_name

from primacy.driver.exceptions import InternalError
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.catalog.model import Catalog, Fetch, SchemaChanged
from primacy.sharding.sessions.errors import TransactionConflict

__all__ = ["Catalog", "load_catalog"]

ATTEMPTS_MAX = 10
_DROPPED = re.compile("could not open relation with OID|cache lookup failed")
"""PostgreSQL's errors for an object that is dropped while its definition is being printed."""


def load_catalog(engine: str, fetch: Fetch) -> Catalog:
    """`fetch` runs a query without parameters and returns its rows.

    It starts again after meeting a schema change, or raises `Conflict` inside a transaction.
    """
    reason = ""
    for _ in range(ATTEMPTS_MAX):
        catalog = Catalog(engine)
        try:
            resolve_name(DIALECTS[engine].load_catalog)(catalog, fetch)
        except SchemaChanged as error:
            reason = str(error)
        except InternalError as error:
            if _DROPPED.match(error.what):
                reason = error.what
            elif not reason:  # Otherwise the earlier error has ended the transaction.
                raise
        else:
            return catalog
    raise TransactionConflict(f"the schema changed while it was being read: {reason}")
