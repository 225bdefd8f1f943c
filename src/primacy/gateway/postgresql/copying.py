"""COPY between a client and the sharded database.

COPY FROM STDIN goes to `sharding/client/bulk_load.py`, which sends each row to its shard. COPY TO
STDOUT works in one of two ways:

- For a table, each shard runs a COPY, and its output is passed on undecoded. The shards are read
  one after another, so a sharded table needs the lasting snapshot of REPEATABLE READ.
- A query or a view runs through the planner, and the gateway formats its rows. So does a sharded
  table if the client's open transaction has another isolation level.

The `executor` plans and runs statements on the shards, and `executor.run` repeats a function if the
shard map has changed meanwhile. `blocks` follows the client's transaction block, and
`before_statement` gives a read-only one its snapshot of all shards.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from primacy.errors import Corrupt
from primacy.gateway.postgresql import shard as wire
from primacy.gateway.postgresql.client import Client, ClientGone
from primacy.gateway.postgresql.database import Database
from primacy.gateway.postgresql.errors import SqlError, cancelled, move_position
from primacy.gateway.postgresql.text import ENGINE, PLANNED_WORDS, Statement
from primacy.routing.pgwire import messages, queries
from primacy.routing.pgwire.messages import BackendType, FrontendType
from primacy.routing.pgwire.queries import Values
from primacy.sharding.bulk.records import row_writer
from primacy.sharding.bulk.syntax import Copy, parse_copy
from primacy.sharding.client.bulk_load import load
from primacy.sharding.query.analysis.ownership import ShardStatement
from primacy.sharding.query.api import Request
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.context import Run
from primacy.sharding.query.sql.lexer import quote, syntax_error


def run_copy(database: Database, client: Client, sql: str) -> bytes:
    """Run a COPY statement in either direction, and return its command tag."""
    executor = database.executor
    database.blocks.check_not_failed()
    # End the snapshot of an earlier query whose rows have not all been read.
    executor.end_query()
    if database.blocks.is_open:
        database.blocks.before_statement()
    try:
        if (copy := parse_copy(sql)).is_load:
            # `load` calls `_input` with the number of columns, and returns the number of rows.
            return b"COPY %d" % load(executor, sql, partial(_input, database, client))
        return b"COPY %d" % _copy_out(database, client, copy)
    except Exception as error:
        # Remove the error's position, which may refer to a text that the client did not send.
        move_position(error, None)
        raise
    finally:
        executor.end_statement()  # This gives back the planner that the session has borrowed.


def _input(database: Database, client: Client, width: int) -> Iterator[bytes]:
    """Ask the client for rows of `width` columns, and yield its data until it sends CopyDone."""
    link = client.link
    client.flush(queries.copy_response(b"G", width))  # G is CopyInResponse.
    try:
        while (kind := link.peek()) != FrontendType.COPY_DONE:
            if database.executor.is_cancelled:
                raise cancelled()
            if kind == FrontendType.COPY_DATA:
                # This takes all consecutive CopyData messages that have arrived, as one piece of
                # data.
                yield link.take_run(keeps_headers=False)
                continue
            body = link.take_body()
            if kind == FrontendType.COPY_FAIL:
                reason = body[:-1].decode(errors="replace")
                raise SqlError("57014", f"COPY from stdin failed: {reason}")
            # The protocol requires that Flush and Sync be ignored during COPY.
            if kind not in (FrontendType.FLUSH, FrontendType.SYNC):
                raise messages.violation(f"unexpected message type {kind:#04x} during COPY")
        link.take_body()  # Consume the CopyDone.
    except (OSError, Corrupt) as error:
        raise ClientGone from error


def _copy_out(database: Database, client: Client, copy: Copy) -> int:
    """Choose between the two ways of COPY TO STDOUT, and return the number of rows."""
    executor, blocks = database.executor, database.blocks
    # Planning any statement yields the context, which has the current map and catalog.
    context = executor.run(lambda: executor.plan("SELECT 1", None)).context
    # `relation` is None for COPY (query), and for a name that the catalog does not have.
    relation = None if copy.query else context.catalog.find(copy.schema, copy.table)
    query = Statement(copy.query or _table_query(context.catalog, relation, copy))
    # A statement without result columns has None as its `fields`.
    if query.verb not in PLANNED_WORDS or (fields := database.describe(query).fields) is None:
        raise syntax_error("COPY needs a query, or a statement with RETURNING")
    names = [each.name.decode() for each in fields]
    # FORCE_QUOTE may name only columns of the result.
    if unknown := set(copy.format.force_quote) - {"*", *names}:
        raise SqlError("42703", f'column "{min(unknown)}" does not exist')
    # The preamble is CopyOutResponse, and the header line as CopyData if there is one.
    preamble = queries.copy_response(b"H", len(names))
    if copy.format.has_header:
        header = row_writer(copy.format, names, is_header=True)
        preamble += messages.message(b"d", header([each.name for each in fields]))
    # Use the planner unless the shards' own output can be passed on, as the introduction explains.
    # `table_of` treats None as an unsharded table.
    is_table = relation is not None and not relation.view
    is_sharded = context.table_of(relation).is_sharded
    if not is_table or (is_sharded and blocks.is_open and executor.level != "REPEATABLE READ"):
        return _format_rows(database, client, query, preamble, row_writer(copy.format, names))
    # Outside a transaction block, open one for this COPY, so that all shards share a snapshot.
    if is_own_block := not blocks.is_open:
        blocks.begin(
            ("ISOLATION LEVEL REPEATABLE READ" if is_sharded else "") + " READ ONLY",
            is_implicit=True,
        )
        blocks.before_statement()
    count = _relay_table(database, client, copy, query.sql, preamble)
    if is_own_block:
        blocks.end(commits=True)
    return count


def _relay_table(
    database: Database, client: Client, copy: Copy, query: str, preamble: bytes
) -> int:
    """Pass on each shard's COPY output, in the transaction's snapshot. Returns the row count."""
    executor = database.executor
    options = copy.format.options()

    def requests() -> list[Request]:
        plan = executor.plan(query, None)
        context = plan.context
        table = context.table_of(context.catalog.find(copy.schema, copy.table))
        shards = (
            list(context.map.shards_of(table)) if table.is_sharded else [context.map.first_shard]
        )
        # Each shard gets the SELECT with filters for any rows that it stores but does not own.
        selects = ShardStatement(query).requests(Run(context, executor, {}), shards)
        # Let every shard accept the query now, while a newer map can still lead to a retry.
        executor.read([Request(each.shard, f"{each.sql} LIMIT 0") for each in selects])
        return selects

    selects = executor.run(requests)
    client.send(preamble)
    count = 0
    for shard, select, _ in selects:
        sql = f"COPY ({select}) TO STDOUT ({options})"
        with closing(executor.relay(shard, wire.Request(sql), write=False)) as reply:
            for chunk in reply.chunks:
                _send(database, client, chunk)
        # The shard's command tag has its number of rows, as in `COPY 42`.
        count += int(reply.tag.split()[1])
    client.send(queries.COPY_DONE)
    return count


def _format_rows(
    database: Database,
    client: Client,
    query: Statement,
    preamble: bytes,
    write: Callable[[Values], bytes],
) -> int:
    """Run the query through the planner, and send its rows as CopyData. Returns their number."""
    pack = messages.HEADER.pack
    count = 0
    with closing(database.execute_inner(query)) as output:
        client.send(preamble)
        for rows in map(queries.decode_rows, output.chunks or ()):
            # A message's length includes the four bytes of the length itself.
            lines = [pack(BackendType.COPY_DATA, len(line) + 4) + line for line in map(write, rows)]
            _send(database, client, b"".join(lines))
            count += len(rows)
    client.send(queries.COPY_DONE)
    return count


def _send(database: Database, client: Client, chunk: bytes) -> None:
    if database.executor.is_cancelled:
        raise cancelled()
    client.send(chunk)


def _table_query(catalog: Catalog, relation: Relation | None, copy: Copy) -> str:
    """Return the SELECT that is equivalent to copying a table.

    Like COPY, it leaves out generated columns, and the rows of tables that inherit from this one.
    """
    if relation is None:
        names = ", ".join(quote(each, ENGINE) for each in copy.columns) or "*"
        return f"SELECT {names} FROM {copy.table_sql}"
    stored = [each.name for each in relation.columns if not each.is_generated]
    names = ", ".join(quote(each, ENGINE) for each in copy.columns or stored)
    children = (each for each in catalog.relations.values() if relation.name in each.inherits)
    # `inherits` covers both inheritance and partitioning, but only a partition has a `parent`. ONLY
    # is added just for inheritance, because it would leave a partitioned table empty.
    only = "ONLY " if any(not each.parent for each in children) else ""
    return f"SELECT {names} FROM {only}{copy.table_sql}"
