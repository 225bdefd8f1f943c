"""The two things that dumps do under `PRAGMA writable_schema = ON`.

They declare a virtual table by inserting its row into `sqlite_schema`, and they create
`sqlite_sequence`. A client never gets a writable schema, with which it could corrupt every node's
file: its statement is checked and replaced by a script of the server's own.
"""

import re
from contextlib import closing

import apsw

from primacy.engines.sqlite.storage.authorizer import Authorizer
from primacy.engines.sqlite.storage.prepare import prepare
from primacy.engines.sqlite.storage.schema import OWN
from primacy.engines.sqlite.storage.sql_text import literal
from primacy.errors import Rejected
from primacy.sqlwire.keywords import SQLITE, blanks_end, is_blank

_TEXT = SQLITE.string
# Matches the two statements as a dump writes them: `INSERT INTO sqlite_schema(...) VALUES('table',
# 't', 't', 0, 'CREATE VIRTUAL TABLE ...')` and `CREATE TABLE IF NOT EXISTS
# sqlite_sequence(name,seq)`.
_DUMP_STATEMENT = re.compile(
    rf"""INSERT \s+ INTO \s+ sqlite_(?:schema|master) \s*
         \(type,\s*name,\s*tbl_name,\s*rootpage,\s*sql\) \s* VALUES \s*
         \('table',\s*{_TEXT},\s*{_TEXT},\s*0,\s*(?P<definition>{_TEXT})\)
       | CREATE \s+ TABLE \s+ IF \s+ NOT \s+ EXISTS \s+ sqlite_sequence \s* \(name,\s*seq\)""",
    re.I | re.X,
)
# SQLite creates `sqlite_sequence` with the first AUTOINCREMENT table, and never drops it.
_CREATE_SEQUENCE = (
    f"CREATE TABLE {OWN}load(n INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE {OWN}load;"
)
_NEW_SCHEMA_VERSION = f"CREATE VIEW {OWN}load AS SELECT 1; DROP VIEW {OWN}load;"
"""Raises the schema's version, so that other connections read it again."""


def loads_schema(sql: str) -> bool:
    """Whether the SQL is exactly one of those two statements."""
    match = _DUMP_STATEMENT.match(sql, blanks_end(sql))
    return match is not None and is_blank(sql[match.end() :])


def script_for(connection: apsw.Connection, rules: Authorizer, sql: str) -> str:
    """What every node runs in place of a statement for which `loads_schema` holds."""
    match = _DUMP_STATEMENT.match(sql, blanks_end(sql))
    if match is None or match["definition"] is None:
        return _CREATE_SEQUENCE
    definition = match["definition"][1:-1].replace("''", "'")
    names = []
    if definition.startswith("CREATE VIRTUAL TABLE "):
        actions = prepare(connection, rules, definition, ()).actions
        names = [literal(each.first) for each in actions if each.code == apsw.SQLITE_CREATE_VTABLE]
    if not names:
        raise _refused("it does not create a new virtual table")
    script = (
        "PRAGMA writable_schema = ON; "
        f"INSERT INTO sqlite_schema VALUES('table', {names[0]}, {names[0]}, 0, "
        f"{literal(definition)}); PRAGMA writable_schema = RESET; {_NEW_SCHEMA_VERSION}"
    )
    # Try the script on an empty database first, where a bad definition can do no harm.
    try:
        with closing(apsw.Connection(":memory:")) as scratch:
            scratch.execute(script)
    except apsw.Error as error:
        raise _refused(str(error)) from None
    return script


def refuse_schema_edit(error: apsw.SQLError) -> None:
    """Raise `Rejected` with an explanation if the error is SQLite's refusal to edit the schema.

    A client that has turned `writable_schema` on does not expect that refusal.
    """
    if "sqlite_master may not be modified" in str(error):
        raise Rejected(
            f"{error}: editing the schema with PRAGMA writable_schema is not supported",
            hint="Use ALTER TABLE. Otherwise, make the change in a file from `primacy export`, and"
            " start a new cluster from that file.",
        ) from error


def _refused(reason: str) -> Rejected:
    return Rejected(
        f"this row cannot be added to sqlite_schema: {reason}", hint="Use CREATE or ALTER instead."
    )
