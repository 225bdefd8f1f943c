"""Sends the primary's rows of one table to the copies on which they differ, through the log.

The table is locked, and its rows are copied to a staging table, which replicates them as rows. One
transaction in statement format then replaces the table's rows with those of the staging table, on
each copy whose own check has found a difference. The primary's table is therefore only read, each
copy changes atomically, and a replica that is down or a restore is repaired when it gets there.
"""

from primacy.sqlwire.quoting import backquoted
from primacy.verification.model import TableName
from primacy.verification.mysql.session import qualified
from primacy.verification.statements.checker import STAGE, Checker
from primacy.verification.statements.pending import Entry

_COLUMNS = """
SELECT COLUMN_NAME FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND IFNULL(GENERATION_EXPRESSION, '') = ''"""
_AS_STORED = (
    "SET SESSION autocommit = 0, foreign_key_checks = 0, innodb_strict_mode = 0,"
    " sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES'"
)


def repair(checker: Checker, entry: Entry) -> bool:
    """Return False if a schema change came in between. Close the checker's session afterwards."""
    session, watch, table = checker.session, checker.watch, TableName("", *entry.subject[1:])
    name, alteration_count = qualified(table), watch.pending.alteration_count
    session.rows(_AS_STORED + (", check_constraint_checks = 0" if session.is_mariadb else ""))
    checker.use_format("ROW")
    checker.commit(f"CREATE TABLE {STAGE} LIKE {name}")
    session.rows(f"LOCK TABLES {name} WRITE, {STAGE} WRITE, primacy.checks WRITE")
    is_unchanged = watch.is_current(entry) and alteration_count == watch.pending.alteration_count
    if is_unchanged and checker.kind_of(table)[1]:
        columns = [backquoted(each) for (each,) in session.rows(_COLUMNS, table.schema, table.name)]
        listed, staged = ", ".join(columns), ", ".join(f"{STAGE}.{each}" for each in columns)
        if_differing = (
            f"JOIN primacy.checks ON primacy.checks.id = '{entry.ident}' AND primacy.checks.differs"
        )
        session.rows(f"INSERT INTO {STAGE} ({listed}) SELECT {listed} FROM {name}")
        checker.commit()
        checker.use_format("STATEMENT")
        session.rows(f"DELETE {name} FROM {name} {if_differing}")
        session.rows(f"INSERT INTO {name} ({listed}) SELECT {staged} FROM {STAGE} {if_differing}")
        checker.commit()
    session.rows("UNLOCK TABLES")
    checker.commit(f"DROP TABLE {STAGE}")
    return is_unchanged
