"""Restores a PostgreSQL data directory from a base backup and archived WAL.

The WAL is cut at the target, and a server in single-user mode replays all of it. That server opens
no socket and starts no subscriptions. It takes a damaged record for the end of the WAL, so the LSN
at which it ended recovery is compared with the target afterwards.

1. `_Segments` writes the archived chunks into `pg_wal`, and erases what follows the target.
2. `_recover` replays them.
3. The contents of tablespaces move into the data directory (`tablespaces.py`), and sequences that
   the replay has left behind are advanced.

Queries return names in hexadecimal, because they are read from the server's text output
(`scratch.py`).

A *chunk* is an archived piece of WAL. A position's `sequence` is an LSN. In `server.query` and
`server.names`, the first argument is the database, or None if any will do.
"""

import itertools
import os
import pwd
import re
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from primacy.engines.archiving import (
    BaseInfo,
    Checked,
    Chunk,
    LoggedTransaction,
    LogPoint,
    Settings,
    Target,
    abridged,
    prepared_warnings,
)
from primacy.engines.lending import ProofOwner, proof_owner
from primacy.engines.postgresql import sequences, unlogged, unlogged_queries
from primacy.engines.postgresql.backup import tablespaces
from primacy.engines.postgresql.backup.chunks import WalChunk
from primacy.engines.postgresql.backup.names import decoded_name
from primacy.engines.postgresql.backup.records import PAGE_BYTES, WalRange
from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.backup.stopped_sequences import advance_stopped
from primacy.engines.postgresql.backup.summary import Summariser
from primacy.engines.postgresql.programs import data_version, find_bin_dir
from primacy.engines.postgresql.text import decoded
from primacy.engines.postgresql.timelines import History, format_lsn, history_name
from primacy.engines.programs import DIRECTORY, Owner, ProgramFailed
from primacy.engines.seed import Report
from primacy.engines.unpacking import BaseReader, unpack_tar
from primacy.errors import Corrupt, Rejected, Unavailable
from primacy.runtime.files import replace_file, sync_tree
from primacy.runtime.processes import arguments_of
lazy from primacy.engines.postgresql.backup import amcheck

# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = (
    "SELECT encode(textsend(datname), 'hex') AS result FROM pg_database"
    " WHERE datallowconn AND datconnlimit <> -2"
)
_PREPARED = "SELECT encode(textsend(gid), 'hex') AS result FROM pg_prepared_xacts"
_PREPARED_WITH_DATABASES = (
    "SELECT encode(textsend(gid), 'hex') || '_' || encode(textsend(database), 'hex') AS result"
    " FROM pg_prepared_xacts"
)
_PREPARED_OUTCOME = "they hold their locks until you run COMMIT PREPARED or ROLLBACK PREPARED"
_READ_TABLES = """
CREATE FUNCTION pg_temp.failure(relation regclass) RETURNS text
LANGUAGE plpgsql SET exit_on_error = off AS $$
BEGIN
  EXECUTE format('COPY %s %s TO %L', relation, (
    SELECT format('(%I)', attname) FROM pg_attribute
    WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
    ORDER BY atttypid >= 16384, attlen < 0, attnum LIMIT 1), '/dev/null');
  RETURN NULL;
EXCEPTION WHEN data_corrupted THEN
  IF SQLERRM ~ 'toast|compressed' THEN RETURN NULL; END IF;
  RETURN SQLERRM;
WHEN OTHERS THEN RETURN SQLERRM;
END $$;
CREATE FUNCTION pg_temp.read(relation regclass) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE failure text := pg_temp.failure(relation);
BEGIN
  IF failure IS NOT NULL THEN RAISE '%', failure; END IF;
  RETURN true;
END $$;
SELECT count(pg_temp.read(oid)) AS result FROM pg_class WHERE relkind = 'r'
  AND relpersistence <> 't' AND oid >= 16384 AND relnamespace::regnamespace::text <> 'primacy'
  AND NOT EXISTS (SELECT FROM pg_locks WHERE relation = pg_class.oid
    AND mode = 'AccessExclusiveLock')
"""
"""Reads every table of the users, whose OIDs begin at 16384, and counts them.

COPY plans no query, so it runs no function of a table's owner. One column is enough to visit every
row. A damaged value is left to amcheck, because the live database may have it too. A prepared
transaction's exclusive lock would block the check forever.
"""
_UNLOGGED = (
    "SELECT pg_char_to_encoding(getdatabaseencoding()) || '_' || encode(textsend(name), 'hex')"
    " || '_' || encode(textsend(quote_ident(current_database())), 'hex') AS result"
    f" FROM ({' '.join(unlogged_queries.NAMES.split())}) AS tables (name)"
)
_OLDER_BACKUP = "Restore to an earlier point, and take a new base backup."


class PostgresRestorer:
    """Implements `Restorer`."""

    def __init__(
        self,
        bin_dir: str = "",
        unix_user: str = "postgres",
        chosen: Callable[[int], str] = lambda _: "",
        configured: Mapping[str, object] | None = None,
    ) -> None:
        """`chosen` returns the directory that an upgrade has chosen for a major version."""
        self._chosen = chosen
        self._bin_dir = bin_dir
        self._unix_user = unix_user
        self._owner = _owner(unix_user)
        self._configured = configured or {}
        self._periods: Sequence[Settings] = ()
        """The settings of the last restore."""

    def unpack(self, info: BaseInfo, base: BaseReader, output: Path) -> None:
        """Write the base backup to `output`, after checking the installed major version."""
        output.mkdir(mode=0o700, exist_ok=True)
        if isinstance(self._owner, ProofOwner):
            output.parent.chmod(0o700)  # Other programs may have the user ID that owns the data.
        self._require_version(info.details["version"], output)
        unpack_tar(base, output)

    def can_continue(self, output: Path) -> bool:
        """Recovery can be repeated until it has ended, which removes both of these files."""
        return (output / "backup_label").exists() or (output / "recovery.signal").exists()

    def replay(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        """Recover the unpacked backup up to `target`, and return the point that was reached."""
        segments = _Segments(output / "pg_wal", info)
        end, time_s = info.position.sequence, None
        for chunk in map(WalChunk.read, chunks):
            segments.add(chunk)
            if chunk.wal.end <= info.position.sequence:
                continue
            reached, commit_s, is_last = _advance(chunk, target)
            end = max(end, reached)
            time_s = commit_s or time_s
            if is_last:
                break
        segments.finish(end)
        self._periods = [each for each in info.settings if each.after < end]
        server = self._server(output)
        # Sequence pages up to this LSN need no advancing. Recovery removes the file that gives it.
        exact = sequences.exact_until(output)
        prepared = _recover(server, segments.history.timeline_at(end), end, report)
        warnings = prepared_warnings(prepared, _PREPARED_OUTCOME)
        warnings += _dissolve_tablespaces(server, report) + _emptied_tables(server)
        warnings += advance_stopped(server, exact)
        sync_tree(output)
        return LogPoint(segments.history.position(end), time_s, warnings)

    def roll_back_prepared(self, output: Path, prefix: str) -> tuple[str, ...]:
        """Roll back the prepared transactions named with `prefix`, and warn of the others."""
        server = self._server(output)
        others = []
        for encoded in server.query(None, _PREPARED_WITH_DATABASES):
            name, database = (decoded(bytes.fromhex(each)) for each in encoded.split("_"))
            if name.startswith(prefix) and re.fullmatch(r"[\w:-]+", name):
                server.query(database, f"ROLLBACK PREPARED '{name}'")
            else:
                others.append(name)
        sync_tree(output)
        return prepared_warnings(others, _PREPARED_OUTCOME)

    def check(self, output: Path, report: Report) -> Checked:
        """Verify checksums, tables and indexes. Raises `Corrupt` if the data cannot be read."""
        server = self._server(output)
        tables = 0
        checked = amcheck.Outcome()
        try:
            has_checksums = server.control()["Data page checksum version"] != "0"
            if has_checksums:
                report("verifying page checksums")
                server.run("pg_checksums", "--check", DIRECTORY)
            for database in server.names(None, _DATABASES):
                report(f"reading the tables of {database}")
                tables += int(server.query(database, " ".join(_READ_TABLES.split()))[0])
                report(f"checking the tables and indexes of {database}")
                checked += amcheck.check(server, database)
        except ProgramFailed as error:
            if error.is_fault_of_host:
                raise
            raise Corrupt(error.what, hint=_OLDER_BACKUP) from error
        checksums = ", valid page checksums" if has_checksums else ""
        return Checked(
            f"{tables} table{'s' if tables != 1 else ''}{checksums}, {checked}", checked.faults
        )

    def prepare_for_proof(self) -> None:
        """Under root, run a test restore as another user than the live server's."""
        # In single-user mode, the server looks up its user's name.
        self._owner = proof_owner(self._owner, needs_account=True)

    def opened(self, info: BaseInfo, output: Path) -> AbstractContextManager[object]:
        """Run a server on the restored data for the duration of a block."""
        return self._server(output).serving(info.details["superuser"])

    def commits(self, chunks: Iterator[Chunk]) -> Iterator[LogPoint]:
        """Yield the end and the time of every commit in the chunks."""
        for chunk in map(WalChunk.read, chunks):
            history = chunk.history
            for record in chunk.records():
                if (time_s := record.commit_time_s) is not None:
                    yield LogPoint(history.position(record.end), time_s)

    def transactions(self, info: BaseInfo, chunks: Iterator[Chunk]) -> Iterator[LoggedTransaction]:
        """Yield the chunks' transactions. Those that are still prepared come last."""
        summariser = Summariser(info)
        for chunk in chunks:
            yield from summariser.transactions(WalChunk.read(chunk))
        yield from summariser.undecided()

    def _require_version(self, version: str, output: Path) -> None:
        (output / "PG_VERSION").write_text(version)
        installed = re.findall(r"\d+", self._server(output).run("postgres", "--version"))[0]
        if installed != version:
            raise Rejected(
                f"the backup needs PostgreSQL {version}, but version {installed} was found",
                hint=f"Install version {version} and put its programs on PATH.",
            )

    def _server(self, pgdata: Path) -> ScratchServer:
        if self._owner is None and os.geteuid() == 0:
            raise Rejected(
                f"PostgreSQL does not run as root, and the user {self._unix_user} does not exist",
                hint=f"Run `useradd --system {self._unix_user}`, or restore as an ordinary user.",
            )
        bin_dir = self._chosen(data_version(pgdata)) or self._bin_dir
        return ScratchServer(
            pgdata=pgdata,
            bin_dir=find_bin_dir(bin_dir, pgdata=pgdata),
            owner=self._owner,
            periods=self._periods,
            configured=self._configured,
        )


def _owner(unix_user: str) -> Owner:
    """Under root, return the IDs of the server's user, if it exists."""
    if os.geteuid() == 0:
        with suppress(KeyError):
            account = pwd.getpwnam(unix_user)
            return account.pw_uid, account.pw_gid
    return None


def _recover(server: ScratchServer, timeline: int, end: int, report: Report) -> list[str]:
    """Replay the WAL, and return the names of the transactions that remain prepared."""
    output = server.pgdata
    for name in ("standby.signal", "promote", "tablespace_map"):
        (output / name).unlink(missing_ok=True)
    _remove_stale_lock(output / "postmaster.pid")
    (output / "recovery.signal").touch(mode=0o600)
    if server.owner:
        os.lchown(output, *server.owner)
        for _, folders, files, parent in os.fwalk(output):
            for name in (*folders, *files):
                os.chown(name, *server.owner, dir_fd=parent, follow_symlinks=False)
    # Without fsync, a recovery that lost power could not be repeated safely.
    options = ("--fsync=on", "--restore-command=exit 1", f"--recovery-target-timeline={timeline}")
    with _reporting(report, f"replaying WAL up to {format_lsn(end)}"):
        prepared = server.query(None, _PREPARED, *options)
    # Recovery ends by starting the next timeline, whose history file says where it stopped.
    text = (output / "pg_wal" / history_name(timeline + 1)).read_text(errors="replace")
    # `starts` has each timeline with its first LSN, and the new one is last.
    reached = History.parse(timeline + 1, text).starts[-1][1]
    if reached != end:
        raise Corrupt(
            f"the WAL record at {format_lsn(reached)} is damaged, so recovery did not reach"
            f" {format_lsn(end)}",
            hint=_OLDER_BACKUP,
        )
    return [bytes.fromhex(each).decode(errors="replace") for each in prepared]


def _remove_stale_lock(path: Path) -> None:
    """Remove the lock file unless it names a single-user server that is still running.

    The server would refuse one that a power cut has emptied, or that names a zombie.
    """
    with suppress(FileNotFoundError):
        pid = re.match(rb"-?(\d+)", path.read_bytes())
        if pid is None or "--single" not in arguments_of(int(pid[1])):
            path.unlink()


def _dissolve_tablespaces(server: ScratchServer, report: Report) -> tuple[str, ...]:
    """Move the contents of any tablespaces to pg_default, and return a warning that says so."""
    if not any((server.pgdata / "pg_tblspc").iterdir()):
        return ()
    names = server.names(None, tablespaces.NAMES)
    try:
        with _reporting(report, "moving the contents of tablespaces"):
            tablespaces.dissolve(server.names, names)
    except Unavailable as error:
        raise Rejected(
            f"the tablespaces {abridged(names)} cannot be moved into the output: {error.what}",
            hint="If a prepared transaction holds a lock there, choose another target.",
        ) from error
    for path in list((server.pgdata / "pg_tblspc").iterdir()):  # Its creation did not commit.
        shutil.rmtree(path)
    moved = f"the contents of these tablespaces are now in pg_default: {abridged(names)}"
    return (moved,) if names else ()


def _emptied_tables(server: ScratchServer) -> tuple[str, ...]:
    """Return a warning that names the unlogged tables, if there are any."""
    names = []
    if oids := ", ".join(map(str, unlogged.find(server.pgdata))):
        for database in server.names(None, f"{_DATABASES} AND oid IN ({oids})"):
            for row in server.query(database, _UNLOGGED):
                encoding, name, quoted = row.split("_")
                table = decoded_name(bytes.fromhex(name), int(encoding))
                names.append(f"{decoded(bytes.fromhex(quoted))}.{table}")
    return (f"unlogged tables are empty: {abridged(names)}",) if names else ()


@contextmanager
def _reporting(report: Report, message: str) -> Iterator[None]:
    """Repeat a message with the elapsed time, since the server reports no progress itself."""
    has_ended = threading.Event()

    def repeat() -> None:
        for seconds in itertools.count():
            report(f"{message} ({seconds} s)")
            if has_ended.wait(1):
                return

    threading.Thread(target=repeat, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _advance(chunk: WalChunk, target: Target) -> tuple[int, float | None, bool]:
    """Return how far to replay a chunk (0 for not at all), the time of the last commit up to
    there, and whether the target lies within the chunk.

    A restore to a time ends with a commit, because other records have no timestamps.
    """
    last_lsn = chunk.wal.end if target.sequence is None else min(target.sequence, chunk.wal.end)
    # The header has the end LSN and time of the last commit, which often saves reading records.
    if last_lsn == chunk.wal.end and (commit := chunk.header.last_commit) and commit[0] <= last_lsn:
        if target.time_s is None:
            return last_lsn, commit[1], False
        if not target.is_past(*commit):
            return *commit, False
    end, time_s = 0, None
    for record in chunk.records():
        commit_s = record.commit_time_s
        if record.end > last_lsn or target.is_past(record.end, commit_s or 0):
            return end, time_s, True
        if target.time_s is None or commit_s is not None:
            end = record.end
            time_s = commit_s or time_s
    return end, time_s, False


class _Segments:
    """Assembles `pg_wal`. Files are named by number until their last timeline is known."""

    def __init__(self, directory: Path, info: BaseInfo) -> None:
        self._directory = directory
        self._size = int(info.details["segment_bytes"])
        self.history = History.parse(int(info.details["timeline"]), info.details["history"])
        # The marker shows that an earlier attempt has already put its own segments here.
        is_repeated = (marker := directory.parent.parent / "wal-assembled").exists()
        for path in sorted(directory.glob("[0-9A-F]" * 24)):
            # A segment's name is three numbers of 8 digits: timeline, high half of the LSN, and
            # segment within that.
            lsn = (int(path.name[8:16], 16) << 32) + int(path.name[16:], 16) * self._size
            if is_repeated or int(path.name[:8], 16) in dict(self.history.starts):
                path.replace(self._path(lsn))  # A later timeline includes the earlier one's part.
        for path in list(directory.glob("[0-9A-F]*")):
            path.unlink()
        shutil.rmtree(directory / "archive_status", ignore_errors=True)
        replace_file(marker, [])

    def add(self, chunk: WalChunk) -> None:
        """Write a chunk's WAL into the segments that it covers."""
        self.history = chunk.history
        wal = chunk.wal
        lsn = chunk.wal.start
        while lsn < wal.end:
            count = min(wal.end - lsn, self._size - lsn % self._size)
            self._path(lsn).touch(mode=0o600)
            with self._path(lsn).open("r+b") as file:
                file.seek(lsn % self._size)
                file.write(memoryview(wal.data)[lsn - wal.start :][:count])
            lsn += count

    def finish(self, end: int) -> None:
        """Erase all WAL after `end`, including any that came with the base backup."""
        timeline = self.history.timeline_at(end)
        history = History.parse(timeline, self.history.file_text(timeline))
        paths = {int(e.suffix[1:]) * self._size: e for e in self._directory.glob("segment.*")}
        for lsn, path in sorted(paths.items()):
            if lsn >= end:
                path.unlink()
                continue
            self._redirect_tablespaces(lsn, end)
            # Cut the file at `end`, and then fill it up with zeros.
            os.truncate(path, min(self._size, end - lsn))
            os.truncate(path, self._size)
            path.rename(self._directory / history.segment(lsn, self._size))
        for each, _ in history.starts[1:]:
            (self._directory / history_name(each)).write_text(history.file_text(each))

    def _redirect_tablespaces(self, start: int, end: int) -> None:
        """Patch the records that create tablespaces, so that replay stays inside the output.

        This covers the records that begin in one segment. The last may continue in the next.
        """
        data = self._path(start).read_bytes()
        with suppress(FileNotFoundError), self._path(start + self._size).open("rb") as following:
            data = data.ljust(self._size, b"\0") + following.read(PAGE_BYTES)
        wal = WalRange(start, data[: end - start], self._size)
        for lsn, value in tablespaces.redirections(wal, min(wal.end, start + self._size)):
            with self._path(lsn).open("r+b") as file:
                file.seek(lsn % self._size)
                file.write(bytes([value]))

    def _path(self, lsn: int) -> Path:
        return self._directory / f"segment.{lsn // self._size}"
