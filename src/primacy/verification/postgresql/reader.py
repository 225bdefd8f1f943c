"""Fingerprints of a PostgreSQL server, by ranges of pages.

A physical copy has each row version at the same place and with the same `xmin`, so the hash of a
row includes both, and tables need no key. Definitions are the rows of the system catalogs.

A superuser reads those catalogs, and every other table is read with the rights of its owner.

`verification/model.py` has the full contracts of the methods. A range's keys are page numbers here:
it begins `after` one page and goes on `until` another, where None is an open end. Its size is
counted in *units*, which are pages. A table's `obstacle` says why it cannot be compared.
"""

from collections.abc import Collection
from contextlib import AbstractContextManager
from hashlib import sha256
from typing import Any

from psycopg import sql

from primacy.engines.postgresql import readers
from primacy.errors import Unavailable
from primacy.verification.model import (
    Certainty,
    Digest,
    Key,
    Range,
    RowHashes,
    Table,
    TableGone,
    TableName,
    key_of,
    values_of,
)
from primacy.verification.postgresql.owners import OWNERSHIP, Owner, Owners
from primacy.verification.postgresql.session import BEGIN, Session
from primacy.verification.postgresql.table_query import IS_EXPECTED_TABLE, TableQuery
from primacy.verification.waiting import attempts

IDLE_WITHIN_S = 2.0
"""How long to wait for a moment in which a standby has nothing to replay, before pausing it."""
COMMITS_WITHIN_S = 5.0

_SYSTEM_SCHEMAS = ("pg_catalog", "information_schema")
_HEARTBEAT = TableName("postgres", "primacy", "heartbeat")
_FIRST_USER_OID = 16384
# The connection limit is -2 while a database is being dropped.
_DATABASES = """
SELECT datname, datallowconn FROM pg_database
WHERE datconnlimit <> -2 AND datname <> 'template0' ORDER BY datname"""
_TABLES = """
SELECT nspname, relname, relpersistence = 'u', relisshared,
  coalesce(pg_stat_file.size, 0) + greatest(0, relpages::bigint * 8192 - (1 << 30))
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace,
  pg_stat_file(pg_relation_filepath(pg_class.oid), true)
WHERE relkind IN ('r', 'm') AND relispopulated AND relpersistence <> 't'"""
"""The size is that of the first 1 GB segment, and an estimate for the rest.

It is read from the file, because `pg_relation_size` would wait for a lock.
"""
_IS_STORED = "attgenerated <> 'v' AND (attnum > 0 OR attname = 'ctid')"
_COLUMNS = f"""
SELECT pg_relation_filenode(attrelid), attname, attisdropped, xmin::text FROM pg_attribute
WHERE attrelid = to_regclass(%s) AND {_IS_STORED} ORDER BY attnum"""
_TABLE = f"""
SELECT c.oid::int8, typarray::int8, pg_relation_filenode(c.oid)::int8, ARRAY(
    SELECT attname::text FROM pg_attribute
    WHERE attrelid = c.oid AND {_IS_STORED} AND NOT attisdropped ORDER BY attnum), {OWNERSHIP}
FROM pg_class c JOIN pg_type t ON t.oid = reltype JOIN {readers.OWNER}
WHERE c.oid = to_regclass(%s) AND pg_relation_filenode(c.oid) IS NOT NULL"""
_PAGES = "SELECT pg_relation_size(to_regclass(%s)) / current_setting('block_size')::int"
_WAITING_COMMITS = "SELECT pid, query_start FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
_BEGIN_PAUSED = f"""
DO $$ BEGIN
  PERFORM pg_wal_replay_pause();
  FOR attempt IN 1..1000 LOOP
    EXIT WHEN pg_get_wal_replay_pause_state() <> 'pause requested';
    PERFORM pg_sleep(0.001);
  END LOOP;
EXCEPTION WHEN query_canceled THEN NULL;
END $$;
COMMIT;
{BEGIN};
SELECT pg_get_wal_replay_pause_state(), pg_last_wal_replay_lsn()::text, pg_wal_replay_resume()"""
"""One message, so that the server resumes replay even if this process dies."""

_UPDATED_IN_PLACE = {
    "pg_class": {
        *("relpages", "reltuples", "relallvisible", "relallfrozen", "relfrozenxid", "relminmxid"),
        *("relhasindex", "relhasrules", "relhastriggers"),
    },
    "pg_database": {"datfrozenxid", "datminmxid", "dathasloginevt"},
}
"""These columns change without a new row version."""
_CHANGED_BY_RESTORES = ("pg_statistic", "pg_subscription", "pg_replication_origin")


class PostgresReader:
    """Implements `Reader`. It is connected to one database at a time."""

    certainty = Certainty.VERSIONS

    def __init__(self, access: readers.Access) -> None:
        self._session = Session(access)
        self._query = self._session.rows
        self._owners = Owners(access, self._session)

    def version(self) -> str:
        return str(int(self._query("SHOW server_version_num")[0][0]) // 10_000)

    def tables(self) -> list[Table]:
        """List the tables of all databases, with each shared catalog only once.

        A database that cannot be read appears as one table without a name, which has an obstacle.
        """
        tables: list[Table] = []
        has_shared = False
        if not self._session.has_snapshot:
            self._session.close()  # A connection to a chosen database would convert the names.
        for database, is_open in self._query(_DATABASES):
            try:
                if not is_open:
                    raise Unavailable("the database does not allow connections", hint="")
                listed = self._query(_TABLES, database=database)
            except TableGone:
                continue
            except Unavailable as error:
                tables.append(Table(TableName(database, "", ""), obstacle=error.what))
                continue
            for schema, name, is_unlogged, is_shared, size_bytes in listed:
                if not (is_shared and has_shared):
                    obstacle = "unlogged tables are not replicated" if is_unlogged else ""
                    is_volatile = schema == "pg_catalog" and name.startswith(_CHANGED_BY_RESTORES)
                    table = TableName(database, schema, name)
                    is_system = schema in _SYSTEM_SCHEMAS or table == _HEARTBEAT
                    tables.append(Table(table, size_bytes, obstacle, not is_volatile, is_system))
            has_shared = True
        return sorted(tables, key=lambda each: each.name)

    def boundary(self, within: Range, units: int) -> Key | None:
        """Return the key that ends the range's first `units` pages, or None if no more follow."""
        first, end = _pages_of(within)
        page_count = self._page_count(within.table)
        if first + units >= (page_count if end is None else min(end, page_count)):
            return None
        return key_of([first + units - 1])

    def leaf_units(self, table: TableName) -> int:
        """A range of one page is small enough for its rows to be listed."""
        del table
        return 1

    def units(self, within: Range, row_count: int) -> int:
        del row_count
        first, end = _pages_of(within)
        return (self._page_count(within.table) if end is None else end) - first

    def seek(self, table: TableName, fraction: float) -> Key | None:
        """Return the key before the page at this fraction of the table, or None at its start."""
        page = int(fraction * self._page_count(table))
        return key_of([page - 1]) if page else None

    def digest(self, within: Range) -> Digest:
        """Return the number and size of the range's rows, and the sum of their hashes."""
        totals = "count(*), coalesce(sum(octet_length(line)), 0), coalesce(sum({hash}), 0)"
        count, size_bytes, total = self._select(totals, within)[0]
        return Digest(int(count), int(size_bytes), f"{int(total) % (1 << 64):016x}")

    def rows(self, within: Range) -> RowHashes | None:
        """List the first page only, so that all copies list the same rows."""
        page = Range(within.table, within.after, key_of([_pages_of(within)[0]]))
        listed = self._select("place::text, to_hex({hash})", page)
        return frozenset((f"ctid {place}", hashed) for place, hashed in listed)

    def _select(self, outputs: str, within: Range) -> list[tuple[Any, ...]]:
        """Select `outputs` over the range's rows. They can use `place`, `line` and `{hash}`.

        `line` is a row as text. The file's number seeds its hash, because a rewrite moves rows
        without changing `xmin`. The output functions of types run as well, but users cannot write
        those in SQL.
        """
        table = within.table
        described = self._query(_TABLE, _relation(table), database=table.database, is_frequent=True)
        if not described:
            raise TableGone(table)
        [(oid, array_type, file_number, stored, *owner)] = described
        ignored = _UPDATED_IN_PLACE.get(table.name, ()) if table.schema == "pg_catalog" else ()
        names = ["xmin", *(name for name in stored if name not in ignored)]
        columns = ", ".join(f"t.{_quoted(name)}" for name in names)
        first, end = _pages_of(within)
        pages = f"ctid >= '({first},0)'" + ("" if end is None else f" AND ctid < '({end},0)'")
        hashed = f'hashtextextended(line COLLATE "C", {file_number:d})'
        inner = (
            f"ctid AS place, textin(record_out(ROW({columns}))) AS line"
            f" FROM ONLY {_relation(table)} AS t WHERE {pages} OFFSET 0"
        )
        outer = f"SELECT {outputs.format(hash=hashed)} FROM"
        if table.schema in _SYSTEM_SCHEMAS and oid < _FIRST_USER_OID:
            return self._query(f"{outer} (SELECT {inner}) AS lines")
        query = TableQuery(
            table=table,
            oid=oid,
            text=f"{outer} (SELECT {IS_EXPECTED_TABLE}, {inner}) AS lines",
            array_type=array_type,
            snapshot=self._session.exported_snapshot(),
        )
        return self._owners.select(query, Owner(*owner))

    def describe(self, within: Range) -> str:
        first, end = _pages_of(within)
        if end is None:
            return f"pages from {first}" if first else "all pages"
        return f"page {first}" if end == first + 1 else f"pages {first} to {end - 1}"

    def shape(self, within: Range) -> str:
        """Return a hash that changes whenever the table is rewritten or its columns change.

        Dropped columns count, so adding a column and dropping it does not restore the earlier hash.
        """
        table = within.table
        described = self._query(_COLUMNS, _relation(table), database=table.database)
        if not described or described[0][0] is None:
            raise TableGone(table)
        return sha256(ascii(described).encode()).hexdigest()[:16]

    def _page_count(self, table: TableName) -> int:
        return int(self._query(_PAGES, _relation(table), database=table.database)[0][0] or 0)

    def begin(self, database: str = "") -> None:
        self._query(f"{BEGIN}; SELECT 1", database=database)
        self._session.has_snapshot = True

    def begin_at_position(self, database: str = "") -> str:
        """On a standby, open a snapshot and return the exact LSN that it shows.

        The LSN is exact if replay stood still while the snapshot was taken. That is so if all
        received WAL had already been replayed, or if replay was paused. If no such moment comes
        within `IDLE_WITHIN_S`, replay is paused briefly.
        """
        if not self._query("SELECT pg_is_in_recovery()", database=database)[0][0]:
            what = "only a standby can tell the position of a snapshot"
            raise Unavailable(what, hint="Use a replica.")
        self._owners.provide_roles(database)  # A copy restored to this position will need them.
        state = "pg_get_wal_replay_pause_state()"
        after = ""
        for _ in attempts(IDLE_WITHIN_S):
            replayed, before = self._query(f"SELECT pg_last_wal_replay_lsn()::text, {state}")[0]
            received, after = self._query(
                f"{BEGIN}; SELECT CASE {state} WHEN 'paused' THEN pg_last_wal_replay_lsn()"
                f" ELSE pg_last_wal_receive_lsn() END::text, {state}"
            )[0]
            if (received, after) == (replayed, before):
                self._session.has_snapshot = True
                return str(replayed)
            self._query("ROLLBACK")
        if after == "not paused":
            paused, replayed, _ = self._query(_BEGIN_PAUSED)[0]
            if paused == "paused":
                self._session.has_snapshot = True
                return str(replayed)
        self.close()
        raise Unavailable("the standby did not pause its replay", hint="Try again.")

    def close(self) -> None:
        self._owners.close()
        self._session.close()

    def position(self, *, is_strict: bool) -> str:
        """On the primary, return an LSN that covers the writes which it has shown.

        Without `is_strict`, it may miss the latest. With it, the call also waits for the commits
        that are waiting for a standby, since a standby may show those already.
        """
        if not is_strict:
            return str(self._query("SELECT pg_current_wal_flush_lsn()::text")[0][0])
        inserted = self._query("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0]
        waiting = set(self._query(_WAITING_COMMITS))
        for _ in attempts(COMMITS_WITHIN_S):
            if not (waiting := waiting.intersection(self._query(_WAITING_COMMITS))):
                return _end_of_record(int(inserted))
        raise Unavailable("commits are waiting for a standby", hint="Try again.")

    def reach(self, position: str, within_s: float) -> None:
        """Wait until this standby has replayed `position`, or raise `Unavailable`."""
        has_reached = "SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() >= %s::pg_lsn"
        if not any(self._query(has_reached, position)[0][0] for _ in attempts(within_s)):
            raise Unavailable(f"it has not replayed position {position}", hint="Try again.")

    def pause(self) -> str:
        """Refuse. This, `pin` and `join` are for engines whose copies need matching snapshots."""
        raise _needs_no_snapshot()

    def pin(self, within: Range, paused: Collection[str]) -> AbstractContextManager[str]:
        del within, paused
        raise _needs_no_snapshot()

    def join(self, within: Range, position: str) -> None:
        del within, position
        raise _needs_no_snapshot()


def _end_of_record(inserted: int) -> str:
    """Convert the WAL's insert position to an LSN that a standby can reach.

    At the start of a page, that position is past the page's header, where no record ends. The
    header has 24 bytes, or 40 at the start of a segment.
    """
    if (offset := inserted % 8192) == 24 or inserted % (1 << 20) == 40:
        inserted -= offset
    return f"{inserted >> 32:X}/{inserted & 0xFFFFFFFF:X}"


def _pages_of(within: Range) -> tuple[int, int | None]:
    """Return the first page, and the page after the last."""
    first, end = (key and int(values_of(key)[0]) + 1 for key in (within.after, within.until))
    return first or 0, end or None


def _quoted(name: str) -> str:
    return sql.Identifier(name).as_string()


def _relation(table: TableName) -> str:
    return f"{_quoted(table.schema)}.{_quoted(table.name)}"


def _needs_no_snapshot() -> Unavailable:
    return Unavailable("PostgreSQL's copies are compared by row versions", hint="Do not pin them.")
