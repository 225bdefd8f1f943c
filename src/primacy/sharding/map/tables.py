"""Returns copies of a shard map with tables added, replaced or read anew. No I/O.

A table's entry has two sources. Its *declaration* (the scheme, key and keyspace) comes from the
user, and its columns come from the database. Either can come first. Once both are there, the key's
type is known, and the keys that the user gave with `--place` or `--bounds`, which the keyspace has
kept as *pending*, become ranges.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.keys import InvalidKey, key_type
from primacy.sharding.map.model import ORDERED_SCHEMES, Keyspace, ShardMap, Table
from primacy.sharding.map.ranges import Span, assign, single_key

REBUILD_PREFIX = "_alembic_tmp_"
"""Alembic rebuilds a table under this prefix. The copy's declaration ends with the copy."""


def with_schema(current: ShardMap, found: Iterable[Table]) -> ShardMap:
    """Record the columns of all existing tables. A dropped table keeps its declaration."""
    declared = {
        name: replace(table, columns=(), primary_key=(), key_type=None, is_blocked=False)
        for name, table in current.tables.items()
        if table.scheme != "unsharded" and not name.rpartition(".")[2].startswith(REBUILD_PREFIX)
    }
    existing = []
    for table in found:
        old = current.table(table.name) or table
        if old.scheme != table.scheme or old.is_sharded:
            table = replace(table, scheme=old.scheme, key=old.key, keyspace=old.keyspace)
        existing.append(table)
    return with_tables(replace(current, tables=declared), existing)


def with_table(current: ShardMap, table: Table) -> ShardMap:
    """Add or replace a table. Raises `Rejected` if its key column is missing or unsuitable."""
    return with_tables(current, [table])


def with_tables(current: ShardMap, tables: Sequence[Table]) -> ShardMap:
    """As `with_table` for each of `tables`, but copies the map only once."""
    if not tables:
        return current
    keyspaces = dict(current.keyspaces)
    by_identity = {_identity(current.engine, name): each for name, each in current.tables.items()}
    for table in tables:
        if table.is_sharded and table.columns:
            table = _with_key_type(current.engine, table)
            if (keyspace := keyspaces[table.keyspace]).pending:
                keyspaces[table.keyspace] = _placed(keyspace, table, keyspace.pending)
        by_identity.pop(identity := _identity(current.engine, table.name), None)
        by_identity[identity] = table
    by_name = {each.name: each for each in by_identity.values()}
    return replace(current, tables=by_name, keyspaces=keyspaces)


def _identity(engine: str, name: str) -> bytes:
    """A value that is equal for all spellings of a table's name."""
    return name.encode().lower() if DIALECTS[engine].ignores_table_name_case else name.encode()


def _with_key_type(engine: str, table: Table) -> Table:
    matches = [each for each in table.columns if each.name.lower() == table.key.lower()]
    if not matches:
        raise Rejected(
            f"the table {table.name} has no column {table.key!r} to use as its shard key",
            hint=f"Its columns are {', '.join(each.name for each in table.columns)}.",
        )
    column = next((each for each in matches if each.name == table.key), matches[0])
    if column.is_generated:
        raise Rejected(f"{column.name} is a generated column", hint="Choose another shard key.")
    return replace(table, key=column.name, key_type=key_type(engine, column.type, column.collation))


def _position(table: Table, key: str) -> bytes:
    try:
        return table.position(key)
    except InvalidKey:
        raise Rejected(
            f"{key[:100]!r} is not a value of {table.name}.{table.key}, but --place or --bounds has"
            f" given it for the tables that share the keyspace {table.keyspace}",
            hint="Use a key column of another type, or withdraw the declaration that gave it with"
            " `primacy shard table NAME --unsharded`.",
        ) from None


def _placed(keyspace: Keyspace, table: Table, keys: Sequence[tuple[str, str]]) -> Keyspace:
    """Apply pairs of key and shard. A key starts a range, or gets its own if keys are hashed."""
    for position, shard, key in sorted((_position(table, key), shard, key) for key, shard in keys):
        if table.scheme in ORDERED_SCHEMES:
            keyspace = assign(keyspace, Span(position, None, shard, key))
        else:
            keyspace = assign(keyspace, single_key(position, shard, key))
    return keyspace
