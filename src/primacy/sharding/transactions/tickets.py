"""Makes the driver's SERIALIZABLE transactions serializable across PostgreSQL shards.

Each server checks its own part, but two of them can put two transactions in opposite orders. A
transaction that spans shards therefore updates one row, the ticket, on each of them. Of two that
overlap, the second fails with a serialization error, so all servers agree on their order. One that
only has to be ordered relative to those reads the ticket instead. This is the ticket method of
Georgakopoulos, Rusinkiewicz and Sheth.

The tickets are taken just before the commit, and only by a transaction that has written. One that
only reads several shards, or reads reference tables away from its own shard, reads them. That
orders it correctly only with `reads=consistent`, and only relative to the transactions that take
tickets. MariaDB, MySQL and SQLite need no tickets, because they lock what they read.
"""

from collections.abc import Collection

from primacy.sharding.sessions.qualified import qualified

_TICKET = "0" * 31 + "1"
"""A row of the decisions that is neither a commit row nor an abort row."""
_TAKE = (
    f"INSERT INTO primacy_shard.decisions AS d VALUES ('{_TICKET}', 2, 0)"
    " ON CONFLICT (id) DO UPDATE SET decided_s = d.decided_s OPERATOR(pg_catalog.+) 1"
)
_READ = qualified(f"SELECT decided_s FROM primacy_shard.decisions WHERE id = '{_TICKET}'")


def ticket_requests(
    rows: Collection[str], copies: Collection[str], written: Collection[str]
) -> list[tuple[str, str, bool]]:
    """The shards and statements that precede the commit, each with whether it writes.

    The arguments are the shards on which the transaction has used rows that only they have, on
    which it has read reference tables, and on which it has written. A writer of a reference table
    takes every ticket, so a transaction for one tenant needs only to read them.
    """
    # The shards that it had to use. It could have read the reference tables on any.
    homes = {*rows, *written}
    used = sorted({*homes, *copies})
    takes = bool(written) and len(homes) > 1
    return [(shard, _TAKE if takes else _READ, takes) for shard in used if len(used) > 1]
