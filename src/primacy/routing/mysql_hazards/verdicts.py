"""Asks the server whether hazards are real, and words the refusal.

If the server cannot answer, as for a table that does not exist, the hazard does not count.
"""

import re
from collections.abc import Iterable
from typing import Protocol

from primacy.routing.mysql_hazards.search import (
    CASCADE,
    GENERATING,
    NO_TABLE,
    VERSIONING,
    Hazard,
    Kind,
)
from primacy.routing.mysql_hazards.statements import code_of, spelled
from primacy.sqlwire import lexer
from primacy.sqlwire.column_literals import probe_of
from primacy.sqlwire.table_names import TableName

REASONS = {
    Kind.UNCHECKED: "this statement may compute other rows on each node, and the nodes check that"
    " only from feature level 10. Finish the upgrade of primacy first.",
    Kind.REPLACEMENT: "a failover during CREATE OR REPLACE TABLE ... SELECT can destroy the old"
    " table. Create it under another name, and swap the two with one RENAME TABLE.",
    Kind.TABLESPACE: "discarding or importing a tablespace stops the replicas. Empty the table with"
    " TRUNCATE, and load its rows from a dump.",
    Kind.NEEDS_KEY: "replicas cannot find the rows of a table that has no primary key, but a"
    " spatial index or a volatile virtual column. Give {table} a primary key, first or in this"
    " statement.",
    Kind.SEQUENCE: "filling a new column from a sequence stops the replicas. Add the column without"
    " the default, fill it with UPDATE, and then use ALTER TABLE ... ALTER COLUMN ... SET DEFAULT.",
    Kind.TEMPORARY: "{table} is a temporary table, which the replicas do not have. Instead of LIKE,"
    " write its definition out. Instead of RENAME TABLE, use ALTER TABLE ... RENAME TO.",
    Kind.LITERALS: "the replicas would get ? for each emoji, and each byte that is not UTF-8, in"
    " the defaults and members of the new table. Create it first, as with CREATE TABLE ... LIKE,"
    " and fill it with INSERT ... SELECT. Or remove them from the source until this has run.",
    Kind.CHARACTER_SET: "the replicas would misread the names, defaults and comments of the new"
    " table that are not ASCII, because this session uses {cause}. Connect with the character set"
    " utf8mb4, as with --default-character-set=utf8mb4, and repeat this statement.",
    Kind.WRITING_FUNCTION: "{cause} writes, and if CREATE TABLE ... SELECT failed, those rows would"
    " stay on the primary alone. Create the table first, and fill it with INSERT ... SELECT.",
    Kind.OWN_ROLE: "the replicas would not know who CURRENT_USER or CURRENT_ROLE is in a statement"
    " that grants or revokes a role. Write the name of the account or role.",
    Kind.CASCADE: "a foreign key with CASCADE or SET NULL would give the versioned table {table}"
    " another history on each node. Make it RESTRICT, and change the dependent rows with"
    " statements or a trigger.",
    Kind.UNIQUE_CHECKS: "without unique_checks, a failed insert can leave the replicas with other"
    " rows. Leave it on, or set sql_mode in a request of its own.",
    Kind.STOP_WORDS: "the replicas would build full-text indexes without the session's value of"
    " {variable}. Leave this assignment out, and put the value in [{engine}.settings].",
    Kind.GENERATED: "the replicas would compute a generated column or index of {cause} without the"
    " session's value of {variable}. Leave this assignment out, or use an ordinary column that a"
    " trigger fills.",
    Kind.SETTING: "the replicas would lack the value that {cause} gives to {variable}. Use"
    " SET {variable} = DEFAULT there. If you need the value, put it in [{engine}.settings].",
}
_KEY = re.compile(r" (PRIMARY|UNIQUE|SERIAL|AUTO_INCREMENT(?! = | 0 )) |(NULL|INT|\)) KEY ")
"""Anything that may give a table a unique key, including the short form `id INT KEY`."""
_SWITCHES = {"on": "1", "true": "1", "off": "0", "false": "0", "null": ""}
"""The words that SET accepts, with the values that the server then shows."""
_DESCRIPTION = "CONCAT_WS('', `Field`, `Type`, `Default`, `Comment`)"
_GENERATED = """SELECT CAST(CONCAT(table_schema, '.', table_name) AS BINARY) FROM (
  SELECT table_schema, table_name, generation_expression AS e, data_type AS t
  FROM information_schema.columns
  WHERE table_schema NOT IN ('information_schema', 'performance_schema', 'sys', 'mysql')
  AND generation_expression <> '' UNION ALL SELECT table_schema, table_name, expression, NULL
  FROM information_schema.statistics WHERE expression <> '') AS found
WHERE UPPER(CONVERT(e USING utf8mb4)) REGEXP _utf8mb4'{}' {} LIMIT 1"""
_OR_HAS_TIMESTAMP = """OR t = 'timestamp' OR EXISTS (
  SELECT 1 FROM information_schema.columns AS c WHERE c.table_schema = found.table_schema
  AND c.table_name = found.table_name AND c.data_type = 'timestamp'
  AND LOCATE(CAST(CONCAT('`', c.column_name, '`') AS BINARY), CAST(e AS BINARY)))"""
_DAYS = [f"{year}-{month}-15" for year in (1985, 2012, 2030) for month in (1, 7)]
"""Two time zones count as one if they agree on these days, as `SYSTEM` and `+00:00` often do."""


class Server(Protocol):
    """A connection with the client's rights, settings and temporary tables."""

    syntax: lexer.Syntax

    async def rows(self, sql: str) -> list[list[str]] | None:
        """Return None if the statement fails. NULL is returned as an empty string."""

    async def recent_rows(self, sql: str) -> list[list[str]] | None:
        """The same, but no rows if the account has just had that answer."""

    async def writing_code(self, names: frozenset[str]) -> str:
        """Name stored code that writes, and that a query with these names may run, if any."""

    async def assigning_code(self, variable: str) -> str:
        """Name stored code that assigns the variable, if any."""


async def refusal(hazards: Iterable[Hazard], server: Server) -> str:
    """Return the message for the first real hazard, or an empty string."""
    for each in dict.fromkeys(hazards):
        if cause := await _cause(each, server):
            fields = each._asdict() | {"cause": cause, "engine": server.syntax.engine}
            reason = REASONS[each.kind].format_map(fields)
            return worded(reason, is_replacement=each.kind is Kind.REPLACEMENT)
    return ""


def worded(reason: str, *, is_replacement: bool = False) -> str:
    key = "replace_table_select" if is_replacement else "unreplicated_writes"
    return f'primacy: {reason} To allow it, set router.{key} = "allow".'


async def _cause(hazard: Hazard, server: Server) -> str | bool:
    """Return whether the hazard is real, or the name of what makes it so."""
    match hazard.kind:
        case Kind.NEEDS_KEY:
            is_new, has_key = hazard.words.startswith("CREATE"), _KEY.search(hazard.words)
            return not has_key and (is_new or await lacks_key(hazard.table, server))
        case Kind.SEQUENCE:
            return hazard.table is NO_TABLE or await _fills_rows(hazard, server)
        case Kind.TEMPORARY:
            return (await _definition(hazard, server)).startswith("CREATE TEMPORARY")
        case Kind.CASCADE:
            words = await _definition(hazard, server)
            return bool(CASCADE.search(words) and VERSIONING.search(words))
        case Kind.LITERALS:
            return hazard.table is NO_TABLE or await _loses_literals(hazard, server)
        case Kind.CHARACTER_SET:
            return await _misreading_character_set(hazard, server)
        case Kind.WRITING_FUNCTION:
            return await server.writing_code(hazard.names)
        case Kind.STOP_WORDS | Kind.GENERATED | Kind.SETTING:
            return await _cause_of_setting(hazard, server)
        case _:  # The text alone shows the others.
            return True


async def _cause_of_setting(hazard: Hazard, server: Server) -> str:
    """Name what gives a variable another value than the global one, or the table that it affects.

    A computed value counts as different.
    """
    name, value = hazard.variable, hazard.value and hazard.value.lower()
    asked = [f"@@global.{name}", f"@@session.{name}"]
    if is_zone := name == "time_zone":
        if value is not None and re.fullmatch(r"@\w+|(?!default$)[\w/+:-]+", value, re.ASCII):
            asked[1], value = value if value[0] == "@" else f"'{value}'", None
        asked = [_offsets_of(each) for each in asked]
    usual, own = await _values(server, *asked) or ("", "")
    usual, own = usual.lower(), own.lower() if value is None else value
    if own in ("default", f"@@global.{name}") or _SWITCHES.get(own, own) == _SWITCHES.get(
        usual, usual
    ):
        is_defining = hazard.kind is Kind.SETTING and name in GENERATING
        return await server.assigning_code(name) if is_defining else ""
    if hazard.kind is not Kind.GENERATED:
        return "this session"
    # A session that merely reads such a table leaves its value in the server's table cache, where
    # it affects the writes of others. So the assignment itself is refused, and not a write.
    query = _GENERATED.format(GENERATING[name], _OR_HAS_TIMESTAMP if is_zone else "")
    # Some applications set their zone on every connection.
    tables = await (server.recent_rows if is_zone else server.rows)(query)
    return tables[0][0] if tables else ""


def _offsets_of(zone: str) -> str:
    listed = ", ".join(f"CONVERT_TZ('{day}', {zone}, '+00:00')" for day in _DAYS)
    return f"CONCAT({listed})"


async def _values(server: Server, *expressions: str) -> list[str]:
    listed = ", ".join(f"CAST({each} AS BINARY)" for each in expressions)
    return (await server.rows(f"SELECT {listed} LIMIT 1") or [[]])[0]


async def _definition(hazard: Hazard, server: Server) -> str:
    """Return the words of the table's definition, and of the text's changes to it."""
    if hazard.words.startswith("CREATE"):
        return hazard.words
    shown = await server.rows(f"SHOW CREATE TABLE {hazard.table.quoted}")
    return spelled(code_of(shown[0][1] if shown else "", server.syntax)) + hazard.words


async def lacks_key(table: TableName, server: Server) -> bool:
    """Whether this is a permanent table without a key. A unique one on NOT NULL columns is PRI."""
    if await server.rows(f"SHOW COLUMNS FROM {table.quoted} WHERE `Key` = 'PRI'") != []:
        return False
    return (await _definition(Hazard(Kind.NEEDS_KEY, table), server)).startswith("CREATE TABLE")


async def _fills_rows(hazard: Hazard, server: Server) -> bool:
    """Whether the table is permanent and has rows, and the column does not exist yet."""
    if await _copied_columns(hazard, "TRUE", server):
        return False
    has_rows = await server.rows(f"SELECT 1 FROM {hazard.table.quoted} LIMIT 1")
    return bool(has_rows) and (await _definition(hazard, server)).startswith("CREATE TABLE")


async def _copied_columns(hazard: Hazard, condition: str, server: Server) -> list[list[str]]:
    """Return the name, type and default of the selected columns that meet a condition."""
    shown = await server.rows(f"SHOW FULL COLUMNS FROM {hazard.table.quoted} WHERE {condition}")
    return [[it[0], it[1], it[5]] for it in shown or () if hazard.names & {"*", it[0].lower()}]


async def _misreading_character_set(hazard: Hazard, server: Server) -> str:
    (name,) = await _values(server, "@@character_set_client") or ["utf8"]
    if name.startswith("utf8"):
        return ""
    condition = f"HEX({_DESCRIPTION}) <> HEX(CONVERT({_DESCRIPTION} USING ascii))"
    is_copied = hazard.table is NO_TABLE or await _copied_columns(hazard, condition, server)
    return name if is_copied else ""


async def _loses_literals(hazard: Hazard, server: Server) -> bool:
    """Whether a description has more question marks than the values that it describes.

    MySQL logs such a default in hexadecimal. An account that may not create the temporary table of
    a probe cannot show that the question marks are real.
    """
    condition = "LOCATE('?', `Type`)"
    condition += " OR LOCATE('?', `Default`)" if server.syntax.engine == "mariadb" else ""
    schema, table = (TableName("", each).quoted for each in hazard.table)
    for name, declared, default in await _copied_columns(hazard, condition, server):
        column = TableName("", name).quoted
        create, *others = probe_of(schema, table, column, declared, has_default="?" in default)
        if await server.rows(create) is None:
            return True
        _, values, _ = [await server.rows(each) for each in others]
        if sum(each[0].count("?") for each in values or ()) < (declared + default).count("?"):
            return True
    return False
