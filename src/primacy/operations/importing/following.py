"""The publications and the slot on the source, and the cluster's subscription to them.

One publication has the tables that can be followed. A second has only the truncations of other
tables with foreign keys, because the copy could not truncate a followed table without those.

The import writes no row on the source, where it would reach the subscribers of all tables. It
measures its progress by positions in the source's WAL instead.

`source` is a connection to the database that is being imported. `admin` and `copy` lead to its
counterpart in the cluster, as the superuser and as the import's own role. `NAME` is the name of
the import's objects on both sides.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from typing import NamedTuple

import psycopg
from psycopg.sql import SQL, Composed, Identifier, Literal

from primacy.clock import SystemClock
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.seed import Report
from primacy.errors import Unavailable
from primacy.operations.importing import gate
from primacy.operations.importing.catalog import OWNER_CAN_APPLY, RELATIONS, relations
from primacy.operations.importing.servers import (
    AGAIN,
    NAME,
    PROGRESS_EVERY_S,
    Connection,
    column,
    composed,
    connect_source,
    value,
)
from primacy.verification.waiting import attempts

SLOT_FREE_WITHIN_S = 30.0
CANNOT_APPLY = "the cluster fails to receive or apply a change"
SEE_LOG = "For the error, run `primacy logs NODE --process database` with the primary's name."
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
# The settings under which the subscription's worker parses the values that it receives.
_READING = {"lc_monetary": "C", "array_nulls": "on", "xmloption": "content"}
_TRUNCATIONS = f"{NAME}_truncations"
_PUBLICATIONS = f"SELECT pubname FROM pg_publication WHERE pubname IN ('{NAME}', '{_TRUNCATIONS}')"
_TABLES = "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace"
_REFERENCING = f"""
{_TABLES} WHERE c.oid IN ({RELATIONS}) AND {OWNER_CAN_APPLY}
  AND c.oid IN (SELECT conrelid FROM pg_constraint WHERE contype = 'f')"""
_PUBLISHED = f"""
{_TABLES} JOIN pg_publication_rel r ON prrelid = c.oid JOIN pg_publication p ON p.oid = prpubid
WHERE pubname = '{NAME}' AND pubinsert AND pubupdate AND pubdelete AND pubtruncate
  AND to_jsonb(r) ->> 'prqual' IS NULL AND to_jsonb(r) ->> 'prattrs' IS NULL"""
_SUBSCRIBED = f"""
{_TABLES} JOIN pg_subscription_rel ON srrelid = c.oid JOIN pg_subscription s ON s.oid = srsubid
WHERE subname = '{NAME}'"""
_STREAM_VERSION = f"""
SELECT count(*), sum(version::text::int8) FROM (
  SELECT xmin FROM pg_attribute WHERE attnum > 0
    AND attrelid IN (SELECT tgrelid FROM pg_trigger WHERE tgname = '{NAME}')
  UNION ALL SELECT xmin FROM pg_trigger WHERE tgname = '{NAME}'
  UNION ALL SELECT xmin FROM pg_enum UNION ALL SELECT xmin FROM pg_publication
  UNION ALL SELECT xmin FROM pg_publication_rel) AS versions (version)"""
_FLUSH_WAL = f"SELECT setval('{NAME}.is_closed', last_value) FROM {NAME}.is_closed"
"""It changes nothing, but its commit flushes the WAL, and only flushed WAL is sent."""
_HAS_RECEIVED = f"""
SELECT bool_or(received_lsn >= %s::pg_lsn) FROM pg_stat_subscription WHERE subname = '{NAME}'"""
_HAS_CONFIRMED = f"""
SELECT confirmed_flush_lsn >= %s::pg_lsn FROM pg_replication_slots
WHERE slot_name = ({_SLOT_NAME})"""


class Slot(NamedTuple):
    """The state of the source's slot. It *is lost* if WAL that it needs has been removed."""

    is_active: bool
    is_lost: bool
    behind_bytes: int
    retained_bytes: int
    safe_bytes: int | None
    """How much more WAL the source can write before it gives the slot up, if it has a limit."""


def read_slot(source: Connection) -> Slot | None:
    row = source.execute(_SLOT).fetchone()
    return None if row is None else Slot(*row)


def is_slot_lost(source: Connection) -> bool:
    slot = read_slot(source)
    return slot is None or slot.is_lost


def publish(source: Connection, login: Mapping[str, str], report: Report) -> None:
    """Create the publications and the slot, and begin a transaction at the slot's position."""
    drop_slot(source)
    unpublish(source)
    followed = {(it.schema, it.name) for it in relations(source, "r") if it.can_be_followed}
    _create_publication(source, NAME, followed, "insert, update, delete, truncate")
    if referencing := set(source.execute(_REFERENCING)) - followed:
        _create_publication(source, _TRUNCATIONS, referencing, "truncate")
    create = "CREATE_REPLICATION_SLOT {} LOGICAL pgoutput EXPORT_SNAPSHOT"
    with (
        closing(connect_source(login, replication="database")) as sender,
        ThreadPoolExecutor(1) as thread,
    ):
        creation = thread.submit(sender.execute, composed(create, value(source, _SLOT_NAME)))
        try:
            while not wait([creation], PROGRESS_EVERY_S).done:
                report("waiting for open transactions to end, in any database of the source")
        except BaseException:
            sender.cancel()
            raise
        [(_, _, snapshot, _)] = creation.result()
        begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}"
        source.execute(composed(begin, Literal(snapshot)))


def _create_publication(
    source: Connection, name: str, tables: set[tuple[str, str]], changes: str
) -> None:
    listed = SQL(", ").join(composed("ONLY {}.{}", *each) for each in sorted(tables))
    scope = composed("FOR TABLE {}", listed) if tables else SQL("")
    creation = "CREATE PUBLICATION {} {} WITH (publish = {})"
    # `briefly` changes the schema without holding up the source's writers for long.
    gate.briefly(source, composed(creation, name, scope, Literal(changes)))


def drop_slot(source: Connection) -> None:
    """Drop the slot, with retries, since it stays in use for a moment after its subscription."""
    for _ in attempts(SLOT_FREE_WITHIN_S):
        with suppress(psycopg.errors.ObjectInUse):
            if read_slot(source) is not None:
                source.execute(f"SELECT pg_drop_replication_slot(({_SLOT_NAME}))")
            return
    raise Unavailable("the source's slot is still in use", hint=AGAIN)


def unpublish(source: Connection) -> None:
    for name in column(source, _PUBLICATIONS):
        gate.briefly(source, composed("DROP PUBLICATION {}", name))


def _address(source: Connection, login: Mapping[str, str]) -> Literal:
    """Return the subscription's connection string, with the password that libpq has used."""
    password = {"password": source.info.password} if source.info.password else {}
    options = {"connect_timeout": "15", "options": "-c lc_monetary=C"}
    return Literal(conninfo({**options, **login, **password}))


def _creation(source: Connection, login: Mapping[str, str], options: str) -> Composed:
    publications = SQL(", ").join(map(Identifier, column(source, _PUBLICATIONS) or [NAME]))
    return composed(
        "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH (slot_name = {},"
        f" create_slot = false, copy_data = false, synchronous_commit = on{options})",
        *(NAME, _address(source, login), publications, Literal(value(source, _SLOT_NAME))),
    )


def try_subscribing(admin: Connection, source: Connection, login: Mapping[str, str]) -> None:
    """Raise the server's error unless the primary can connect to the source. Changes nothing."""
    with admin.transaction(force_rollback=True):
        admin.execute(_creation(source, login, ", enabled = false"))


def is_subscribed(admin: Connection) -> bool:
    return bool(value(admin, _IS_SUBSCRIBED))


def subscribe(admin: Connection, source: Connection, login: Mapping[str, str]) -> None:
    """Create the subscription, or give it the present login.

    From version 16 on, each change is applied with the rights of its table's owner. The worker
    logs in as the superuser, whose settings take precedence over the database's.
    """
    for name, text in _READING.items():
        admin.execute(composed("{} SET {} = {}", _alter_worker(admin), name, Literal(text)))
    if is_subscribed(admin):
        admin.execute(
            composed("ALTER SUBSCRIPTION {} CONNECTION {}", NAME, _address(source, login))
        )
    else:
        admin.execute(_creation(source, login, ""))


def _alter_worker(admin: Connection) -> Composed:
    return composed("ALTER ROLE SESSION_USER IN DATABASE {}", admin.info.dbname)


def unsubscribe(admin: Connection) -> None:
    if is_subscribed(admin):
        admin.execute(f"ALTER SUBSCRIPTION {NAME} DISABLE")
        admin.execute(f"ALTER SUBSCRIPTION {NAME} SET (slot_name = NONE)")
        admin.execute(f"DROP SUBSCRIPTION {NAME}")
    for name in _READING:
        admin.execute(composed("{} RESET {}", _alter_worker(admin), name))


def followed_tables(source: Connection, admin: Connection) -> set[tuple[str, str]]:
    """Return the schema and name of each table that is both published and subscribed.

    A table that has been created since the load, on either side, is not among them.
    """
    return set(source.execute(_PUBLISHED)) & set(admin.execute(_SUBSCRIBED))


def stream_version(*sides: Connection) -> object:
    """Return a value that changes with any statement that lets rows bypass the subscription.

    `ALTER COLUMN ... USING`, for example, rewrites rows and can leave the definition as it was.
    """
    return [each.execute(_STREAM_VERSION).fetchone() for each in sides]


def error_count(cluster: Connection) -> int:
    """Return how often the subscription has failed to apply a change."""
    return int(value(cluster, _APPLY_ERRORS) or 0)


def catch_up(source: Connection, copy: Connection, within_s: float, report: Report) -> None:
    """Wait until the copy has all that the source has committed so far.

    Both sides are asked. The slot shows only that some subscriber has committed the changes, and
    the copy's own position shows that it is the one that has received them.
    """
    position = value(source, "SELECT pg_current_wal_insert_lsn()::text")
    source.execute(_FLUSH_WAL)
    errors = error_count(copy)
    for _ in attempts(within_s):
        if value(copy, _HAS_RECEIVED, position) and value(source, _HAS_CONFIRMED, position):
            return
        if error_count(copy) > errors + 1:  # A single error may be a passing one.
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
