"""Takes base backups of the local server, reads its WAL, and retains WAL with a slot.

A base backup is the server's `BASE_BACKUP` stream, which verifies page checksums. The WAL that is
written while it runs comes from the archive, so its amount does not matter. The primary archives
WAL as soon as `acks` standbys have flushed it, without waiting for a segment to fill.

The slot `primacy_archive` retains unarchived WAL on every node, up to `max_slot_wal_keep_size`.
Beyond that, the archive reports a gap and continues with a new base backup.

`backup verify` checks the page checksums and reads every table.

The log is read straight from `pg_wal`, so `archive_command` stays free for the user. Each chunk
ends with a complete record, and stays within one timeline.
A position's `sequence` is an LSN here, and a `History` maps LSNs to timelines and epochs.
`engines/archiving.py` has the full contracts of the public methods.
"""

import asyncio
import secrets
import tarfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import msgspec
import psycopg

from primacy.engines.archiving import (
    CHUNK_BYTES,
    BaseInfo,
    Chunk,
    Fault,
    LogPoint,
    LogPurged,
    Presence,
    Settings,
)
from primacy.engines.postgresql import unlogged, unlogged_queries
from primacy.engines.postgresql.backup import amcheck
from primacy.engines.postgresql.backup import parameters as replayed
from primacy.engines.postgresql.backup.base_stream import BaseStream
from primacy.engines.postgresql.backup.chunks import Header, WalChunk
from primacy.engines.postgresql.backup.names import CATALOG_QUERY
from primacy.engines.postgresql.backup.records import HEAP, PAGE_BYTES, TRANSACTION, WalRange
from primacy.engines.postgresql.config_file import Role
from primacy.engines.postgresql.connection import connect_blocking, socket_login
from primacy.engines.postgresql.initial_settings import DECIDE_RESULTS
from primacy.engines.postgresql.programs import Programs, data_version
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.timelines import History, format_lsn, parse_lsn
from primacy.engines.postgresql.wal import Wal
from primacy.errors import Unavailable
from primacy.model import Epoch, Position

SLOT = "primacy_archive"
_PIECE_BYTES = 1 << 20
"""The smallest size of a segment."""
_DATABASES = "SELECT datname, oid::int8, encoding, datallowconn FROM pg_database"
_OPEN_DATABASES = (
    "SELECT datname, quote_ident(datname) FROM pg_database"
    " WHERE datallowconn AND oid = ANY(%s::oid[])"
)
_SETTINGS = (
    "SELECT name, current_setting(name, true) AS setting FROM unnest(%s::text[]) AS name"
    " WHERE current_setting(name, true) IS NOT NULL"
)
# Returns the server's `Role`, its own flushed LSN, and those of the synchronous standbys, highest
# first.
_FLUSHED = """
SELECT current_setting('primacy.role'), pg_current_wal_flush_lsn() - '0/0', ARRAY(
  SELECT max(flush_lsn) - '0/0' FROM pg_stat_replication
  WHERE sync_priority > 0 AND flush_lsn IS NOT NULL GROUP BY application_name ORDER BY 1 DESC)
"""
_HEARTBEAT_FILE = (
    "SELECT oid::int8, pg_relation_filenode(to_regclass('primacy.heartbeat'))::int8"
    " FROM pg_database WHERE datname = current_database()"
)
_DROP_SLOT = (
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
    f" WHERE slot_name = '{SLOT}' AND (wal_status = 'lost' OR %s)"
)
_CREATE_SLOT = (
    f"SELECT pg_create_physical_replication_slot('{SLOT}', true)"
    f" WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{SLOT}')"
)
_ADVANCE_SLOT = (
    "SELECT pg_replication_slot_advance(slot_name, lsn) FROM pg_replication_slots,"
    " least(%s::pg_lsn, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END) lsn"
    f" WHERE slot_name = '{SLOT}' AND restart_lsn < lsn"
)


class PostgresBackupSource:
    """Implements `BackupSource`."""

    can_pause = True

    def __init__(
        self, settings: PostgresSettings, with_credentials: Callable[[], PostgresSettings]
    ) -> None:
        """Only `look_up` needs credentials, since it may connect to another node."""
        self._with_credentials = with_credentials
        self._settings = settings
        self._programs = Programs(settings)
        self._wal = Wal(settings, self._programs)
        self._heartbeat_file: tuple[int, int] | None = None

    def write_base(self, out: IO[bytes], scratch: Path, archived: int | None = None) -> BaseInfo:
        """Write a base backup, with that part of its WAL which the archive will not have.

        With `archived`, that is the WAL up to there, which is written first. Without it, a
        temporary slot retains all WAL until the end, and the server then sends it.
        """
        del scratch
        log_start = None
        # `holder` keeps the temporary slot for as long as it is open, and `link` receives the
        # backup.
        with self._connect(replication="true") as holder, self._connect(replication="true") as link:
            slot = f"primacy_backup_{secrets.token_hex(4)}"
            holder.execute(f"CREATE_REPLICATION_SLOT {slot} TEMPORARY PHYSICAL (RESERVE_WAL)")
            with self._connect() as sql:
                sql.execute("CHECKPOINT")  # Otherwise a standby's backup can end in the past.
            stream = BaseStream(link.pgconn)
            start = stream.start(with_wal=archived is None)
            if archived is not None:
                log_start = max(start, archived)
                self._write_wal(out, start, log_start)
                holder.close()
            for data in stream.data():
                out.write(data)
            end = stream.end()
        history = self._wal.history()
        with self._connect() as sql:
            databases = sql.execute(_DATABASES).fetchall()
        details = {
            "version": str(data_version(self._settings.layout.pgdata)),
            "superuser": self._settings.superuser,
            "timeline": str(history.timeline),
            "history": history.file_text(history.timeline),
            "segment_bytes": str(self._segment_bytes()),
            "catalog": self._catalog([name for name, _, _, is_open in databases if is_open]),
            "encodings": msgspec.json.encode({each[1]: each[2] for each in databases}).decode(),
        }
        # None stays None: such a backup has all of its WAL.
        log_start = log_start and min(log_start, end)
        return BaseInfo(history.position(end), details, log_start, (self.settings(),))

    def _write_wal(self, out: IO[bytes], start: int, end: int) -> None:
        """Write tar members with the WAL up to `end`, from the segment that holds `start`."""
        history = self._wal.history()
        size = self._segment_bytes()
        for first in range(start - start % size, end, size):
            member = tarfile.TarInfo(f"pg_wal/{history.segment(first, size)}")
            member.size = min(size, end - first)
            member.mode = 0o600
            out.write(member.tobuf(tarfile.USTAR_FORMAT))
            for lsn in range(first, first + member.size, _PIECE_BYTES):
                out.write(self._read(history, lsn, min(lsn + _PIECE_BYTES, end)).data)
            out.write(bytes(-member.size % tarfile.BLOCKSIZE))

    def remove_leftovers(self) -> None:
        """Do nothing. The server drops a backup's temporary slot when its connection ends."""

    def acknowledged(self) -> Position:
        """Return the highest position that as many standbys have flushed as a commit needs."""
        with self._connect() as sql:
            history = self._wal.history()
            [(encoded, own_lsn, standby_lsns)] = sql.execute(_FLUSHED).fetchall()
        role = msgspec.json.decode(encoded, type=Role)
        if not role.is_open or role.epoch != history.epoch or len(standby_lsns) < role.acks:
            raise Unavailable("the server is not acknowledging writes", hint="Check the replicas.")
        # With k acknowledgements this takes the k-th highest standby, and with none the primary.
        return history.position(int([own_lsn, *standby_lsns][role.acks]))

    def settings(self) -> Settings:
        """Return the settings that matter to a replay of the WAL, or to a restored cluster."""
        with self._connect() as sql:
            values = dict(sql.execute(_SETTINGS, [[*replayed.RECORDED, replayed.LIBRARIES]]))
        libraries = values.pop(replayed.LIBRARIES).replace(",", " ").split()
        given = {name.lower(): str(each) for name, each in self._settings.parameters.items()}
        values |= {name: text for name, text in given.items() if name in DECIDE_RESULTS}
        configured = sorted(values.keys() & given.keys())
        return Settings(values=values, configured=tuple(configured), libraries=tuple(libraries))

    def unlogged_tables(self) -> list[str]:
        oids = unlogged.find(self._settings.layout.pgdata)
        with self._connect() as sql:
            databases = sql.execute(_OPEN_DATABASES, [list(oids)]).fetchall()
        found = []
        for name, quoted in databases:
            with self._connect(name) as sql:
                found += [f"{quoted}.{each}" for (each,) in sql.execute(unlogged_queries.NAMES)]
        return sorted(found)

    def look_up(self, faults: Sequence[Fault]) -> list[Presence]:
        """Check whether the faults found in a restored backup are also in the live database."""
        return asyncio.run(amcheck.look_up(self._with_credentials(), faults))

    def position_of(self, text: str) -> tuple[Position, bool]:
        """Convert an LSN in PostgreSQL's notation. True says that the result is exact."""
        return self._wal.history().position(parse_lsn(text)), True

    def epoch_ends(self) -> dict[Epoch, int]:
        """Return the LSN at which each finished epoch ends in this server's history."""
        history = self._wal.history()
        ends = (history.position(start) for _, start in history.starts[1:])
        return {each.epoch: each.sequence for each in ends if each.epoch}

    def read_log(self, after: Position, until: Position, out: IO[bytes]) -> LogPoint:
        """Write one chunk of the WAL between `after` and `until`, and return where it ends.

        The result is `after` if there is no complete record. Raises `LogPurged` if that WAL is
        gone.
        """
        history = self._wal.history()
        start = after.sequence
        for each in (after, until):
            if history.position(each.sequence) != each:
                raise Unavailable(f"{each} is not in this server's history", hint="Try again.")
        limit = min([until.sequence, *(lsn for _, lsn in history.starts if lsn > start)])
        end, size = start, CHUNK_BYTES
        while end < limit:  # One record can be larger than a chunk.
            end = min(limit, start + size)
            size = 2 * size
            if chunk := whole_records(self._read(history, start, end), start, history):
                chunk.write(out)
                commit = chunk.header.last_commit
                return LogPoint(history.position(chunk.wal.end), commit[1] if commit else None)
        return LogPoint(after)

    def has_only_heartbeats(self, chunk: Chunk) -> bool:
        """Whether each transaction in the chunk changes the heartbeat table, and no other.

        Records outside transactions, such as checkpoints, change nothing that clients see.
        """
        records = [e for e in WalChunk.read(chunk).records() if e.xid or e.manager == TRANSACTION]
        changes = {
            (each.xid, (block.database, block.file))
            for each in records
            if each.manager == HEAP
            for block in each.decode()[0]
        }
        files = {file for _, file in changes}
        if len(files) > 1 or {each.xid for each in records} != {xid for xid, _ in changes}:
            return False
        if files - {self._heartbeat_file}:
            with self._connect() as sql:
                self._heartbeat_file = sql.execute(_HEARTBEAT_FILE).fetchone()
        return files <= {self._heartbeat_file}

    def hold_log(self, after: Position | None) -> None:
        """Make the slot retain the WAL after this position, or drop it if `after` is None.

        A slot that has lost its WAL is created again.
        """
        with self._connect() as sql:
            sql.execute(_DROP_SLOT, [after is None])
            if after is not None:
                sql.execute(_CREATE_SLOT)
                sql.execute(_ADVANCE_SLOT, [format_lsn(after.sequence)])

    def _read(self, history: History, start: int, end: int) -> WalRange:
        """Read from the beginning of the page that holds `start`."""
        size = self._segment_bytes()
        parts = []
        first = lsn = start - start % PAGE_BYTES
        while lsn < end:
            count = min(end - lsn, size - lsn % size)
            try:
                with (self._wal.directory / history.segment(lsn, size)).open("rb") as file:
                    file.seek(lsn % size)
                    parts.append(file.read(count))
            except FileNotFoundError:
                raise _purged(lsn) from None
            lsn += count
        wal = WalRange(first, b"".join(parts), size)
        if wal.end != end or wal.has_foreign_pages() or history != self._wal.history():
            raise Unavailable("the WAL files changed while they were read", hint="Try again.")
        return wal

    def _segment_bytes(self) -> int:
        for path in self._wal.directory.glob("[0-9A-F]" * 24):
            with suppress(FileNotFoundError):
                return path.stat().st_size
        raise Unavailable("the server has no WAL yet", hint="Wait until it has started.")

    def _catalog(self, databases: list[str]) -> str:
        """Return as JSON each database's table names, with which `names.py` explains the WAL."""
        found = []
        for name in databases:
            with (
                suppress(Unavailable),
                self._connect(name) as sql,
            ):  # It may have been dropped.
                found += [(oid, name, *rest) for oid, *rest in sql.execute(CATALOG_QUERY)]
        return msgspec.json.encode(found).decode()

    @contextmanager
    def _connect(
        self, database: str = "", **parameters: str
    ) -> Iterator[psycopg.Connection[tuple[Any, ...]]]:
        try:
            with (
                socket_login(self._settings) as login,
                connect_blocking(
                    login | parameters, self._settings.layout.version, database=database
                ) as connection,
            ):
                yield connection
        except psycopg.Error as error:
            reason = " ".join(str(error).split())
            raise Unavailable(f"PostgreSQL: {reason}", hint="Check the server log.") from error


def whole_records(wal: WalRange, start: int, history: History) -> WalChunk | None:
    """Cut `wal` down to the part from `start` to its last complete record, if it has one.

    Only its first and last pages are parsed, which keeps the cost on a busy primary low.
    """
    first = next((each for each in wal.records_from_page(start) if each.start >= start), None)
    if first is None:
        return None
    end = first.end
    commit = None
    lsn = wal.end
    distance = PAGE_BYTES
    # Parse ever more of the end, until it includes a commit.
    while commit is None and lsn > start:
        lsn = max(start, wal.end - distance)
        distance = 16 * distance
        for record in wal.records_from_page(lsn):
            end = record.end
            if end > start and (time_s := record.commit_time_s) is not None:
                commit = end, time_s
    timeline = history.timeline_at(end)
    header = Header(
        timeline=timeline,
        history=history.file_text(timeline),
        segment_bytes=wal.segment_bytes,
        start=start,
        first_record=first.start,
        last_commit=commit,
    )
    data = wal.data[start - wal.start : end - wal.start]
    return WalChunk(header, WalRange(start, data, wal.segment_bytes))


def _purged(lsn: int) -> LogPurged:
    return LogPurged(
        f"the server no longer has the WAL at {format_lsn(lsn)}",
        hint="Raise max_slot_wal_keep_size to bridge longer outages of the archive.",
    )
