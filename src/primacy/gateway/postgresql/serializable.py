"""Keeps the rows of a SERIALIZABLE transaction on one shard, whose server can then judge it.

The first shard also answers the statements that need no particular shard, such as `SELECT now()`.
If those have read reference tables, the transaction's own shard reads the same tables and must have
the same rows. It is then as if everything had been read there.
"""

from collections.abc import Callable

from primacy.driver.exceptions import NotSupportedError
from primacy.sharding.query.context import Context
from primacy.sharding.query.reads.copies_read import copies_read
from primacy.sharding.query.refusal import refused
from primacy.sharding.sessions.errors import TransactionConflict
from primacy.sharding.sessions.qualified import qualified
from primacy.sharding.sessions.results import Row

_CHECKSUM = qualified("SELECT count(*), sum(hashtextextended(ROW(t.*)::text, 0)) FROM {} t")


class OneShardRule:
    def __init__(self, query: Callable[[str, str], list[Row]]) -> None:
        """`query` runs SQL on a shard in the transaction, without calling `check`."""
        self._query = query
        self.reset()

    def reset(self) -> None:
        self._home = ""
        """The shard whose rows the transaction has used."""
        self._read: set[str] = set()
        """The reference tables that it has read on the first shard."""
        self._compared: set[str] = set()

    def for_query(self, context: Context, sql: str, shard: str) -> str:
        """Return where to send a query that the planner would send to `shard`.

        One that reads only reference tables, and no system catalog, goes to the transaction's
        shard.
        """
        is_portable = self._home and "pg_" not in sql.lower() and copies_read(context, sql)
        return self._home if is_portable else shard

    def check(self, context: Context | None, first: str, shard: str, sql: str) -> None:
        """Refuse a request for a second shard, and compare the reference tables when that is due.

        Call it before each request. `first` is the first shard, and `shard` gets `sql`.
        """
        tables = copies_read(context, sql) if context and shard == first else None
        if tables is not None:
            self._read |= tables
        elif self._home in ("", shard):
            self._home = shard
        else:
            raise too_many_shards()
        for table in sorted(self._read - self._compared) if self._home not in ("", first) else ():
            query = _CHECKSUM.format(table)
            if self._query(first, query) != self._query(self._home, query):
                raise TransactionConflict(
                    f"could not serialize access: {table} has changed since the transaction read it"
                )
            self._compared.add(table)


def too_many_shards() -> NotSupportedError:
    return refused(
        "a SERIALIZABLE transaction cannot use more than one shard",
        "Use REPEATABLE READ, or keep the transaction to one value of the shard key.",
    )
