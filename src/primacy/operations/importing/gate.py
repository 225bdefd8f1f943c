"""The triggers that stop every role's writes to a database, with only the rights of its owner.

Together they are the *gate*. `primacy import` has one on the database that it moves, the *source*,
and one on its *copy* in the cluster. `NAME` is the name of the triggers and of their schema.

On the source, each takes a shared advisory lock and then reads whether the gate is closed. Taking
that lock exclusively lets running writers finish, and makes new ones wait. The state is a sequence,
because a transaction with an old snapshot must see it too. The copy has the same triggers, with a
function that admits only the import's own writes.

A subscription fires no statement triggers, so the source cannot be closed while one is enabled.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import psycopg
from psycopg.errors import DeadlockDetected, LockNotAvailable
from psycopg.sql import Composed

from primacy.engines.seed import Report
from primacy.errors import Conflict
from primacy.operations.importing.catalog import relations
from primacy.operations.importing.servers import (
    AGAIN,
    LOCK_CLASS,
    NAME,
    Connection,
    column,
    composed,
    value,
)
from primacy.verification.waiting import attempts

LOCK_WAIT_MS = 1200
"""Writers queue behind a waiting lock. This is just long enough to displace an autovacuum."""
LOCK_ATTEMPTS = 10
BETWEEN_ATTEMPTS_S = 1.5

_PAUSE = f"{LOCK_CLASS}, 1"
"""The two keys of the advisory lock."""
_REFUSE = "RAISE read_only_sql_transaction USING MESSAGE = 'primacy import: {}'"
_FUNCTION = f"CREATE OR REPLACE FUNCTION {NAME}.gate() RETURNS trigger LANGUAGE plpgsql"
_INSTALL = f"""
CREATE SCHEMA {NAME};
CREATE SEQUENCE {NAME}.is_closed MINVALUE 0 MAXVALUE 1;
SELECT pg_catalog.setval('{NAME}.is_closed', 0);
{_FUNCTION} SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$ BEGIN
  PERFORM pg_advisory_xact_lock_shared({_PAUSE});
  IF pg_sequence_last_value('{NAME}.is_closed') <> 0 THEN
    {_REFUSE.format("this database has been closed to writes")};
  END IF;
  RETURN NULL;
END $$"""
_TRIGGER = f"""
DROP TRIGGER IF EXISTS {NAME} ON {{0}};
CREATE TRIGGER {NAME} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {{0}}
  FOR EACH STATEMENT EXECUTE FUNCTION {NAME}.gate();
ALTER TABLE ONLY {{0}} ENABLE ALWAYS TRIGGER {NAME}"""
_ONLY_REPLICATION = f"""BEGIN
  IF pg_catalog.current_setting('session_replication_role') OPERATOR(pg_catalog.<>) 'replica' THEN
    {_REFUSE.format("this copy accepts writes only after the cutover")};
  END IF;
  RETURN NULL;
END"""
_WITH_TRIGGER = f"""
SELECT nspname, relname FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
JOIN pg_namespace n ON n.oid = relnamespace WHERE tgfoid = to_regproc('{NAME}.gate')"""
ENABLED_SUBSCRIPTIONS = """
SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
WHERE datname = current_database() AND subenabled"""
SUBSCRIPTIONS_PROBLEM = "these subscriptions would go on writing to the closed source"
SUBSCRIPTIONS_REMEDY = (
    "Run ALTER SUBSCRIPTION ... DISABLE there before the cutover, and subscribe the cluster"
    " afterwards."
)


def require_no_subscription(source: Connection) -> None:
    if names := column(source, ENABLED_SUBSCRIPTIONS):
        raise Conflict(f"{SUBSCRIPTIONS_PROBLEM}: {', '.join(names)}", hint=SUBSCRIPTIONS_REMEDY)


def is_installed(server: Connection) -> bool:
    return bool(value(server, f"SELECT to_regnamespace('{NAME}')::oid"))


def install(server: Connection, report: Report) -> None:
    """Add what is missing. The copy must have its own function already."""
    if not is_installed(server):
        briefly(server, _INSTALL)
    lacking = [each for each in relations(server, "rp") if not each.has_gate]
    for number, table in enumerate(lacking):
        report(f"adding the trigger to table {number + 1} of {len(lacking)}")
        briefly(server, composed(_TRIGGER, table.sql))


def remove(server: Connection, report: Report) -> None:
    tables = server.execute(_WITH_TRIGGER).fetchall()
    for number, (schema, name) in enumerate(tables):
        report(f"removing the trigger from table {number + 1} of {len(tables)}")
        briefly(server, composed("DROP TRIGGER {} ON {}.{}", NAME, schema, name))
    if is_installed(server):
        briefly(server, f"DROP SCHEMA {NAME} CASCADE")


def briefly(server: Connection, statements: str | Composed) -> None:
    """Change the schema in one transaction, without holding writers up for long."""

    def run() -> None:
        server.execute("SET LOCAL search_path TO DEFAULT")  # Event triggers may depend on it.
        server.execute(statements)

    _begin_with(server, run)
    server.execute("COMMIT")


def _begin_with(server: Connection, lock: Callable[[], object]) -> None:
    """Begin a transaction and call `lock` in it, trying again if it has to wait too long."""
    for _ in range(LOCK_ATTEMPTS):
        server.execute(f"BEGIN; SET LOCAL lock_timeout = {LOCK_WAIT_MS}")
        try:
            lock()
            return
        except psycopg.Error as error:
            if not server.broken:
                server.execute("ROLLBACK")
            if not isinstance(error, LockNotAvailable | DeadlockDetected):
                raise
        for _ in attempts(BETWEEN_ATTEMPTS_S):  # This only waits, so that writers can go on.
            pass
    raise Conflict("a long or prepared transaction holds a lock that the import needs", hint=AGAIN)


@contextmanager
def paused(source: Connection, at_most_s: float) -> Iterator[None]:
    """Make writers wait during the block, which must leave this connection idle until its end.

    The server ends the pause by itself, even if this process freezes or its machine disappears.
    """
    limit = f"SET LOCAL idle_in_transaction_session_timeout = {int(1000 * at_most_s)}"
    _begin_with(source, lambda: source.execute(f"{limit}; SELECT pg_advisory_xact_lock({_PAUSE})"))
    try:
        yield
        source.execute("COMMIT")
    except psycopg.errors.IdleInTransactionSessionTimeout:
        what = f"the pause has taken more than {at_most_s:g} s, so the source has ended it"
        raise Conflict(what, hint="Run the command again, with a higher --max-pause.") from None
    finally:
        with suppress(psycopg.Error):
            source.execute("ROLLBACK")


def set_source(source: Connection, *, is_closed: bool) -> None:
    source.execute(f"SELECT setval('{NAME}.is_closed', {int(is_closed)})")


def is_source_closed(source: Connection) -> bool:
    return is_installed(source) and bool(value(source, f"SELECT last_value FROM {NAME}.is_closed"))


def set_copy(admin: Connection, *, is_closed: bool) -> None:
    """Open or close the copy by replacing the triggers' function.

    The copy cannot keep its state in a sequence, because a promotion may advance that.
    """
    admin.execute(
        f"{_FUNCTION} AS $${_ONLY_REPLICATION if is_closed else 'BEGIN RETURN NULL; END'}$$"
    )


def is_copy_closed(admin: Connection) -> bool:
    body = value(admin, f"SELECT prosrc FROM pg_proc WHERE oid = to_regproc('{NAME}.gate')")
    return bool(body == _ONLY_REPLICATION)
