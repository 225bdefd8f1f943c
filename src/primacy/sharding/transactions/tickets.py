"""Makes the driver's SERIALIZABLE transactions serializable across PostgreSQL shards.

Each server checks its own part of a transaction, but two servers can put two transactions in
opposite orders. Each shard therefore has one row, the *ticket*, and to *take* it is to update it.
If two concurrent transactions take the same ticket, the second fails with a serialization error,
so all servers agree on the order of those that commit. This is the ticket method of
Georgakopoulos, Rusinkiewicz and Sheth.

A *reference table* has a copy on every shard. A transaction's *homes* are the shards on which it
has written, or has read anything other than reference tables. Just before the commit, the first
of these cases that fits applies:

1. A transaction that has used only one shard needs no ticket.
2. A transaction that has written and has several homes takes the ticket of every shard it has used.
3. Any other transaction reads the ticket of every shard it has used. Either it has only read, or it
   has written on its one home and has read reference tables elsewhere.

Reading tickets orders a transaction correctly only with consistent reads, and only relative to
the transactions that take tickets. MariaDB, MySQL and SQLite need no tickets, because they lock
what they read.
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

    Each argument is a collection of shard names:

    - `rows` has the shards on which the transaction has done more than read reference tables.
    - `copies` has the shards on which it has read a copy of a reference table.
    - `written` has the shards on which it has written.
    """
    # `copies` adds no home. A writer of a reference table takes every ticket, so reading the
    # tickets is enough to order this transaction relative to that writer.
    homes = {*rows, *written}
    used = sorted({*homes, *copies})
    takes = bool(written) and len(homes) > 1
    return [(shard, _TAKE if takes else _READ, takes) for shard in used if len(used) > 1]
