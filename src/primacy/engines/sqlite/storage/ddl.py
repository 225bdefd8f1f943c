"""Logs schema changes and other statements that every node runs itself.

Two effects are logged as rows: the contents of CREATE TABLE ... AS, whose order could differ on a
replica, and the rows of other tables that DROP TABLE changes through foreign keys.
"""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw

from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller, is_reserved
from primacy.engines.sqlite.storage.capture import Capture
from primacy.engines.sqlite.storage.images import INSERT, Ddl
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import OWN, Schema
from primacy.engines.sqlite.storage.spool import SizeLimit, no_space
from primacy.engines.sqlite.storage.statements import Form, Plan
from primacy.errors import Rejected
from primacy.runtime.files import free_bytes
from primacy.sqlwire import receipts
from primacy.sqlwire.quoting import quoted

FILE_GROWTH_FACTOR = 3
"""CREATE TABLE ... AS may grow the file by this multiple of a transaction's size limit.

That limit counts bytes in the log. Rows take up to about twice as much space in pages, so three
leaves a margin. The exact limit applies afterwards, when the rows are logged.
"""


def define(
    recording: ChangeRecorder,
    connection: apsw.Connection,
    rules: Authorizer,
    *,
    plan: Plan,
    step: Ddl,
    run: Callable[[], None],
) -> set[str]:
    """Run a statement and record what a replica has to do. The caller undoes it on an error.

    `run` executes the statement, and `step` is its form in the log. The step is left out if it
    has had no effect on the schema, unless it is one such as ANALYZE that every node must run.

    Returns the other tables whose rows a DROP TABLE changed.
    """
    mark = recording.capture.count
    before = recording.schema
    capture = recording.capture
    # During a DROP TABLE, capture the rows that foreign keys change in the other tables.
    # Other statements run without capture, since the log gets their SQL or their finished table.
    if plan.dropped:
        capture.start({name: each for name, each in before.tables.items() if name != plan.dropped})
    else:
        capture.stop()
    try:
        if plan.form is Form.CREATE_FROM_QUERY and capture.limit is not None:
            _run_with_size_limit(capture.limit, capture, connection, rules, run)
        else:
            run()
    finally:
        # Resume capturing even after an error. `load_schema` below switches to the new tables.
        capture.start(before.tables)
    if capture.problem is not None:
        raise capture.problem
    # This counts changed rows of tables with a VIRTUAL column, whose values are not captured.
    if capture.opaque_count:
        raise Rejected(
            "DROP TABLE would change rows of a table with a VIRTUAL generated column through a "
            "foreign key, which cannot be replicated",
            hint="To keep those rows, run PRAGMA foreign_keys = OFF first. Otherwise delete the "
            "table's rows before dropping it.",
        )
    # The second field of a captured row is its table's number.
    changed_tables = {row[1] for row in capture.rows_since(mark)}
    with rules.as_caller(Caller.OWN):
        recording.load_schema(after=step.sql)
    after = recording.schema
    _check_own_names(before, after, rules.caller)
    # Only `texts` covers primacy's own tables, and only `hash` covers `user_version` and
    # `application_id`, so both are compared.
    if plan.form is Form.CREATE_FROM_QUERY:
        _log_created_rows(recording, connection, before)
    elif plan.form is Form.RUN_AGAIN or after.texts != before.texts or after.hash != before.hash:
        capture.add(step)
    # A counter is a table's AUTOINCREMENT value in `sqlite_sequence`.
    if changed_tables and after.has_counters:
        # Log the changed counters. A trigger may have moved one without inserting a row.
        recording.note_counters()
    else:
        # Only read them again. A replica changes its counters alike when it applies the step.
        recording.see_counters()
    return {recording.names[number] for number in changed_tables}  # type: ignore[index]  # Numbers.


def _run_with_size_limit(
    limit: SizeLimit,
    capture: Capture,
    connection: apsw.Connection,
    rules: Authorizer,
    run: Callable[[], None],
) -> None:
    """Run a CREATE TABLE ... AS under a limit on the file's growth.

    The preupdate hook, which normally enforces the size limit, does not see its rows.
    """
    directory = Path(connection.filename).parent
    allowed_bytes = FILE_GROWTH_FACTOR * limit.bytes_max
    spare_bytes = free_bytes(directory) // 2
    with rules.as_caller(Caller.OWN):
        pages_max = connection.pragma("max_page_count")
        growth_pages = min(allowed_bytes, spare_bytes) // connection.pragma("page_size")
        connection.pragma("max_page_count", connection.pragma("page_count") + growth_pages)
    try:
        run()
    except apsw.FullError as error:
        capture.problem = limit.error() if allowed_bytes < spare_bytes else no_space(directory)
        raise capture.problem from error
    finally:
        with rules.as_caller(Caller.OWN):
            connection.pragma("max_page_count", pages_max)


def _check_own_names(before: Schema, after: Schema, caller: Caller) -> None:
    """Reject reserved names, which ALTER TABLE ... RENAME TO does not show to the authorizer."""
    if caller is Caller.CLIENT and _reserved_names(before) != _reserved_names(after):
        raise Rejected(
            f"names that begin with {OWN} are reserved for primacy", hint="Choose another name."
        )


def _reserved_names(schema: Schema) -> set[str]:
    """Return the reserved names in use, except the table of receipts, which clients may create."""
    return {name for name in schema.own_names if is_reserved(name)} - {receipts.TABLE}


def _log_created_rows(
    recording: ChangeRecorder, connection: apsw.Connection, before: Schema
) -> None:
    """Log the result of CREATE TABLE ... AS as a plain CREATE TABLE and an insert for each row."""
    created = [each for each in recording.schema.tables.values() if each.name not in before.tables]
    for table in created:  # Empty if IF NOT EXISTS found an existing table.
        recording.capture.add(Ddl(table.sql))
        name = quoted(table.name)
        rowid = quoted(table.rowid_name)
        query = f"SELECT {rowid}, * FROM main.{name} ORDER BY {rowid}"
        with closing(connection.execute(query)) as rows:
            for row_rowid, *values in rows:
                recording.capture.add((INSERT, table.number, row_rowid, values))
