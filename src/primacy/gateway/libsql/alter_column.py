"""libSQL's `ALTER TABLE t ALTER COLUMN c TO c DEFINITION`, which drizzle-kit uses for migrations.

SQLite lacks the statement, so the table is rebuilt with ordinary ones. It is emptied into a scratch
table and created again under its own name, which leaves views and other tables' triggers alone.
"""

from typing import Any, NamedTuple

from primacy import driver
from primacy.driver.aio import AsyncConnection
from primacy.driver.statements import sqlite_error
from primacy.engines.sqlite.storage.merge.definitions import fold, items_of, tokens_of
from primacy.engines.sqlite.storage.schema import SITE
from primacy.sqlwire.keywords import first_word
from primacy.sqlwire.protocol import FOREIGN_KEYS, TIME_LIMIT
from primacy.sqlwire.quoting import quoted

REBUILD_LIMIT_S = 3600

_SCRATCH = "alter_column_scratch"
"""The name of the savepoint and of the table."""


class AlterColumn(NamedTuple):
    """The names are folded to lower case."""

    table: str
    column: str
    definition: str


def parse(sql: str) -> AlterColumn | None:
    """Return None for any other statement."""
    if first_word(sql) != "ALTER":
        return None
    tokens = tokens_of(sql)
    while tokens[-1].word == ";":
        tokens.pop()
    if [each.name for each in tokens[2:4]] == ["main", "."]:
        del tokens[2:4]
    # By index: 0 ALTER, 1 TABLE, 2 the table, 3 ALTER, 4 COLUMN, 5 its name, 6 TO, 7 its name.
    words = [each.word for each in tokens]
    if words[3:5] != ["alter", "column"] or words[6:7] != ["to"] or len(words) < 8:
        return None
    if ";" in words or "," in words or tokens[5].name != tokens[7].name:
        raise sqlite_error(
            "ALTER COLUMN takes one definition of the same column",
            "To rename it, use RENAME COLUMN.",
        )
    return AlterColumn(tokens[2].name, tokens[5].name, sql[tokens[7].start : tokens[-1].end])


async def run(connection: AsyncConnection, change: AlterColumn) -> None:
    """Change the column atomically, as part of the open transaction if there is one."""
    pragmas = connection.session_state.pragmas
    is_alone = not connection.in_transaction
    # Whether foreign keys stay on during the rebuild, since only a transaction can keep them on.
    are_keys_on = bool(pragmas.get(FOREIGN_KEYS, 1)) and not is_alone
    limit_s = max(pragmas.get(TIME_LIMIT, 0), REBUILD_LIMIT_S)
    try:
        await connection.execute(f"PRAGMA {TIME_LIMIT} = {limit_s}")
        await connection.execute("PRAGMA foreign_keys = OFF")  # No effect inside a transaction.
        await connection.execute(f"SAVEPOINT {_SCRATCH}")
        try:
            await _rebuild(connection, change, are_keys_on=are_keys_on)
        except driver.Error:
            if connection.in_transaction and not connection.is_aborted:
                await connection.execute(f"ROLLBACK TO {_SCRATCH}")
                await connection.execute(f"RELEASE {_SCRATCH}")
            raise
        await connection.execute(f"RELEASE {_SCRATCH}")
    finally:
        if is_alone and connection.is_aborted:
            await connection.rollback()
        if not connection.is_aborted:
            await connection.execute(f"PRAGMA {TIME_LIMIT} = {pragmas.get(TIME_LIMIT, 0)}")
        core = connection._sql_session.core  # noqa: SLF001 - our driver.
        if FOREIGN_KEYS in pragmas:
            core.set_pragmas({FOREIGN_KEYS: pragmas[FOREIGN_KEYS]})
        else:
            core.unset_pragma(FOREIGN_KEYS)


async def _rebuild(connection: AsyncConnection, change: AlterColumn, *, are_keys_on: bool) -> None:
    """Copy the rows aside, create the table anew, and put its rows back.

    Its AUTOINCREMENT counter, indexes and triggers are restored too.
    """

    async def ask(sql: str, *parameters: object) -> list[Any]:
        return await (await connection.execute(sql, parameters)).fetchall()

    listed = "SELECT name, wr FROM pragma_table_list(?) WHERE type = 'table' AND schema = 'main'"
    if not (found := await ask(listed, change.table)):
        raise sqlite_error(f"no such table: {change.table}", "Only ordinary tables can be altered.")
    ((name, is_without_rowid),) = found
    await _check_allowed(connection, name, are_keys_on=are_keys_on)
    # The table's own definition comes first, and then its indexes and triggers.
    (create,), *dependents = await ask(
        "SELECT sql FROM sqlite_schema WHERE tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL"
        " ORDER BY type <> 'table', rowid",
        name,
    )
    create = _with_definition(create, change)
    layout = "SELECT name, pk, hidden FROM pragma_table_xinfo(?)"
    before = await ask(layout, name)
    table = quoted(name)
    columns = [quoted(column) for column, _, hidden in before if not hidden]
    # Copy the rowid too, under the first of its names that no column has taken.
    if not is_without_rowid:
        taken = {fold(column) for column, *_ in before}
        columns[:0] = [each for each in ("rowid", "_rowid_", "oid") if each not in taken][:1]
    counter = []
    if await ask("SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'"):
        counter = await ask("SELECT seq FROM sqlite_sequence WHERE name = ?", name)
    await ask(f"CREATE TABLE {_SCRATCH} ({', '.join(f'c{n}' for n in range(len(columns)))})")
    await ask(f"INSERT INTO {_SCRATCH} SELECT {', '.join(columns)} FROM {table}")
    await ask(f"DROP TABLE {table}")
    await ask(create)
    # Compare each column's place in the primary key, and whether it is generated.
    if [each[1:] for each in await ask(layout, name)] != [each[1:] for each in before]:
        raise sqlite_error(
            "ALTER COLUMN cannot change a primary key, or whether a column is generated",
            "Rebuild the table instead.",
        )
    # OR ABORT overrides a conflict clause of the table, which could skip or replace rows.
    await ask(f"INSERT OR ABORT INTO {table} ({', '.join(columns)}) SELECT * FROM {_SCRATCH}")
    await ask(f"DROP TABLE {_SCRATCH}")
    for (sequence,) in counter:
        await ask("DELETE FROM sqlite_sequence WHERE name = ?", name)
        await ask("INSERT INTO sqlite_sequence VALUES (?, ?)", name, sequence)
    for (sql,) in dependents:
        await ask(sql)


async def _check_allowed(connection: AsyncConnection, table: str, *, are_keys_on: bool) -> None:
    """Refuse a site that is linked to others, and a drop that foreign keys would act on."""
    linked = await connection.execute("SELECT 1 FROM sqlite_schema WHERE name = ?", (SITE,))
    if await linked.fetchone():
        raise sqlite_error(
            "a linked site does not support ALTER COLUMN", "Drain the links and rebuild the table."
        )
    children = await connection.execute(
        "SELECT m.name FROM sqlite_schema AS m, pragma_foreign_key_list(m.name) AS f"
        " WHERE m.type = 'table' AND f.[table] = ? COLLATE NOCASE LIMIT 1",
        (table,),
    )
    if (child := await children.fetchone()) and are_keys_on:
        raise sqlite_error(
            f"ALTER COLUMN rebuilds {table}, to which {child[0]} refers, and foreign keys are on",
            "Run it outside a transaction, or run PRAGMA foreign_keys = OFF before BEGIN.",
        )


def _with_definition(create: str, change: AlterColumn) -> str:
    """Return the table's CREATE statement with the column's new definition."""
    body = next(each for each in tokens_of(create) if each.word == "(")
    for item in items_of(create, body):
        if item[0].name == change.column:
            return create[: item[0].start] + change.definition + create[item[-1].end :]
    raise sqlite_error(f"no such column: {change.column}", "Check the table's definition.")
