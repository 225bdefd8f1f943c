"""The publication and the slot on the source, and the cluster's subscription to them."""

from collections.abc import Mapping
from contextlib import closing, suppress
from typing import NamedTuple

import psycopg
from psycopg.sql import SQL, Composed, Identifier, Literal

from primacy.clock import SystemClock
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.seed import Report
from primacy.errors import Unavailable
from primacy.operations.importing import gate
from primacy.operations.importing.catalog import relations
from primacy.operations.importing.servers import (
    AGAIN,
    NAME,
    Connection,
    composed,
    connect_source,
    value,
)
from primacy.verification.waiting import attempts

SLOT_FREE_WITHIN_S = 30.0
CANNOT_APPLY = "the cluster fails to receive or apply a change"
SEE_LOG = "For the error, run `primacy logs NODE --process database` for the primary."
_APPLY_ERRORS = f"SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subname = '{NAME}'"
CATCH_UP_S = 600.0
CLOSE_BEHIND_S = 0.5
_SLOT_NAME = f"SELECT '{NAME}_' || oid FROM pg_database WHERE datname = current_database()"
_SLOT = f"""
SELECT active, wal_status = 'lost', coalesce(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::int8,
  coalesce(pg_current_wal_lsn() - restart_lsn, 0)::int8, safe_wal_size
FROM pg_replication_slots WHERE slot_name = ({_SLOT_NAME})"""
_IS_SUBSCRIBED = f"""
SELECT true FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
WHERE subname = '{NAME}' AND datname = current_database()"""


class Slot(NamedTuple):
    is_active: bool
    is_lost: bool
    behind_bytes: int
    retained_bytes: int
    safe_bytes: int | None
    """How much more WAL the source can write before it gives the slot up, if it has a limit."""


def read_slot(source: Connection) -> Slot | None:
    row = source.execute(_SLOT).fetchone()
    return None if row is None else Slot(*row)


def publish(source: Connection, login: Mapping[str, str]) -> None:
    """Create the publication and the slot, and begin a transaction at the slot's position."""
    unpublish(source)
    tables = [Identifier(NAME, "marks")]
    tables += [each.sql for each in relations(source, "r") if each.can_be_published]
    listed = SQL(", ").join(composed("ONLY {}", each) for each in tables)
    gate.briefly(source, composed("CREATE PUBLICATION {} FOR TABLE {}", NAME, listed))
    create = "CREATE_REPLICATION_SLOT {} LOGICAL pgoutput EXPORT_SNAPSHOT"
    with closing(connect_source(login, replication="database")) as sender:
        [(_, _, snapshot, _)] = sender.execute(composed(create, value(source, _SLOT_NAME)))
        begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}"
        source.execute(composed(begin, Literal(snapshot)))


def unpublish(source: Connection) -> None:
    """The slot stays in use for a moment after its subscription has gone."""
    for _ in attempts(SLOT_FREE_WITHIN_S):
        with suppress(psycopg.errors.ObjectInUse):
            if read_slot(source) is not None:
                source.execute(f"SELECT pg_drop_replication_slot(({_SLOT_NAME}))")
            source.execute(f"DROP PUBLICATION IF EXISTS {NAME}")
            return
    raise Unavailable("the source's slot is still in use", hint=AGAIN)


def _creation(source: Connection, login: Mapping[str, str], options: str) -> Composed:
    """The workers get the password that libpq has used, wherever it has found that."""
    password = {"password": source.info.password} if source.info.password else {}
    text = conninfo({"connect_timeout": "15", "options": "-c lc_monetary=C", **login, **password})
    return composed(
        "CREATE SUBSCRIPTION {0} CONNECTION {1} PUBLICATION {0} WITH (slot_name = {2},"
        f" create_slot = false, copy_data = false, synchronous_commit = on{options})",
        *(NAME, Literal(text), Literal(value(source, _SLOT_NAME))),
    )


def try_subscribing(admin: Connection, source: Connection, login: Mapping[str, str]) -> None:
    """Raise the server's error unless the primary can connect to the source. Changes nothing."""
    with admin.transaction(force_rollback=True):
        admin.execute(_creation(source, login, ", enabled = false"))


def is_subscribed(admin: Connection) -> bool:
    return bool(value(admin, _IS_SUBSCRIBED))


def subscribe(admin: Connection, source: Connection, login: Mapping[str, str]) -> None:
    """From version 16 on, each change is applied with the rights of its table's owner."""
    if not is_subscribed(admin):
        admin.execute(_creation(source, login, ""))


def unsubscribe(admin: Connection) -> None:
    if is_subscribed(admin):
        admin.execute(f"ALTER SUBSCRIPTION {NAME} DISABLE")
        admin.execute(f"ALTER SUBSCRIPTION {NAME} SET (slot_name = NONE)")
        admin.execute(f"DROP SUBSCRIPTION {NAME}")


def error_count(cluster: Connection) -> int:
    return int(value(cluster, _APPLY_ERRORS) or 0)


def catch_up(source: Connection, copy: Connection, within_s: float, report: Report) -> None:
    """Wait until the copy has all that the source has committed so far."""
    mark = value(source, f"UPDATE {NAME}.marks SET number = number + 1 RETURNING number")
    errors = error_count(copy)
    for _ in attempts(within_s):
        if value(copy, f"SELECT number FROM {NAME}.marks") >= mark:
            return
        if error_count(copy) > errors + 1:
            raise Unavailable(CANNOT_APPLY, hint=SEE_LOG)
        report("waiting for the cluster to catch up")
    what = f"the cluster has not caught up with the source within {within_s:g} s"
    raise Unavailable(what, hint="See `primacy import --status`.")


def catch_up_closely(source: Connection, copy: Connection, report: Report) -> None:
    """Catch up until hardly anything is committed meanwhile, so that a pause will be short."""
    clock = SystemClock()
    for _ in attempts(CATCH_UP_S):
        began_s = clock.now_s()
        catch_up(source, copy, CATCH_UP_S, report)
        if clock.now_s() - began_s < CLOSE_BEHIND_S:
            return
    hint = "Run the command again when the source is less busy."
    raise Unavailable("the source commits faster than the cluster can follow", hint=hint)
