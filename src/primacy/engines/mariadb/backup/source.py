"""Takes base backups of the local MariaDB server, and reads and retains its binary log.

A base backup is a stream from `mariadb-backup`. Of the log, only acknowledged transactions are
archived, and they are found by their GTIDs, because file names differ between the nodes.

A `Position` is an epoch and a *sequence*, the number of a transaction in the cluster's own GTID
domain, `DOMAIN`. The server's `Status` has the *epoch rows*, which say where each epoch begins, and
so gives a sequence its epoch. A *chunk* is a piece of the log as the archive stores it.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import IO

import pymysql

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
from primacy.engines.lending import lent
from primacy.engines.mariadb.accounts import MAINTENANCE, Login, client_file, login
from primacy.engines.mariadb.backup import checks, summary
from primacy.engines.mariadb.backup.log_reader import LogReader
from primacy.engines.mariadb.backup.recording import read_settings
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.clone import BACKUP_END
from primacy.engines.mariadb.config_file import DAY_S
from primacy.engines.mariadb.connection import (
    Connection,
    Target,
    connect,
    integer,
    open_socket,
    rows,
    value,
)
from primacy.engines.mariadb.directory import FORMAT_VARIABLES
from primacy.engines.mariadb.errors import translated
from primacy.engines.mariadb.gtid import DOMAIN, parse_list, sequence_of
from primacy.engines.mariadb.imported_tablespaces import DeletedFiles, make_checkpoint
from primacy.engines.mariadb.observe import EpochRow, Status, read_status
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.process import program_path
from primacy.engines.programs import run_blocking
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, Position
from primacy.runtime.features import FeatureGate, Level
from primacy.runtime.files import replace_file

LONG_STATEMENT_S = 7 * DAY_S
_TABLES_BY_ENGINE = (
    "SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) AS name, ENGINE AS engine"
    " FROM information_schema.TABLES WHERE ENGINE <> 'InnoDB'"
    " AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')"
)


@contextmanager
def connected(socket: Path, account: Login, read_s: float) -> Iterator[Connection]:
    """Open a blocking connection. The driver's errors are raised as `PrimacyError`."""
    target = Target(login=account, where=socket, connect_s=10.0, read_s=read_s)
    try:
        with open_socket(target) as opened, connect(target, opened) as connection:
            yield connection
    except pymysql.MySQLError as error:
        raise translated(error) from error


class MariaDbBackupSource:
    """Implements `BackupSource`."""

    reader_class = LogReader
    can_pause = False
    """A backup cannot wait, because it also streams the redo log, which is soon overwritten."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._login = login(settings.cluster_secret, MAINTENANCE)
        self._reader = self.reader_class(settings)
        self._epoch_row: EpochRow | None = None

    def write_base(self, out: IO[bytes], scratch: Path, archived: int | None = None) -> BaseInfo:
        """Write a base backup to `out`, and return its position and the server's settings.

        `scratch` is an empty directory. If `archived` is given, the backup may rely on the archive
        for the log after that sequence.
        """
        has_checks = FeatureGate(self._settings.state_dir).allows(Level.V10)
        # One connection throughout proves that the server was not replaced meanwhile.
        with self._connect(LONG_STATEMENT_S) as sql:
            rows(sql, "SET SESSION wait_timeout = %s", LONG_STATEMENT_S)
            self._clean_status(sql)
            sequence, gtids, log_start = self._copy(sql, out, scratch, archived)
            status = self._clean_status(sql)
            columns = ", ".join(f"@@{name} AS {name}" for name in ("version", *FORMAT_VARIABLES))
            details = {name: str(each) for name, each in rows(sql, f"SELECT {columns}")[0].items()}
            settings = read_settings(sql, self._settings.further)
        details["gtids"] = gtids
        if has_checks:
            details["checks"] = "logged"
        return BaseInfo(status.position_of(sequence), details, log_start, (settings,))

    def remove_leftovers(self) -> None:
        """Do nothing, since a backup writes only to the scratch directory that it is given."""

    def acknowledged(self) -> Position:
        """Return the primary's last acknowledged position. Raises `Unavailable` on a replica."""
        with self._connect() as sql:
            status = self._log_status(sql)
            if status.is_read_only or not (sequence := self._committed(sql)):
                raise Unavailable("the server is not acknowledging writes", hint="Try again.")
        return status.position_of(sequence)

    def settings(self) -> Settings:
        with self._connect() as sql:
            return read_settings(sql, self._settings.further)

    def unlogged_tables(self) -> list[str]:
        """Return the tables whose rows are in no backup, so that a restore empties them."""
        with self._connect(LONG_STATEMENT_S) as sql:
            found = rows(sql, _TABLES_BY_ENGINE)
        return sorted(str(each["name"]) for each in found if self._is_unsaved(str(each["engine"])))

    def _is_unsaved(self, engine: str) -> bool:
        """Whether a backup lacks the rows of tables with this storage engine."""
        return engine == "MEMORY"

    def look_up(self, faults: Sequence[Fault]) -> list[Presence]:
        """Say for each fault of a restored backup whether the live database has it too."""
        with self._connect(LONG_STATEMENT_S) as sql:
            rows(sql, "SET SESSION lock_wait_timeout = 1")
            return checks.look_up(sql, faults)

    def position_of(self, text: str) -> tuple[Position, bool]:
        """Convert a GTID position, and say whether the result is exact."""
        sequence, is_exact = self._sequence_in(text)
        with self._connect() as sql:
            return self._clean_status(sql).position_of(sequence), is_exact

    def _sequence_in(self, gtids: str) -> tuple[int, bool]:
        """Return the sequence in a GTID position, and whether it describes all of that.

        A sequence does not say how far other domains have come.
        """
        return sequence_of(gtids), all(each.domain == DOMAIN for each in parse_list(gtids))

    def epoch_ends(self) -> dict[Epoch, int]:
        with self._connect() as sql:
            return _epoch_ends(self._status(sql))

    def read_log(self, after: Position, until: Position, out: IO[bytes]) -> LogPoint:
        """Write a chunk of the log after `after` to `out`, and return where it ends.

        It ends at `until` at the latest, and earlier at the end of an epoch or at `CHUNK_BYTES`.
        """
        with self._connect() as sql:
            status = self._log_status(sql)
        for each in (after, until):
            if status.position_of(each.sequence) != each:
                raise Unavailable(f"{each} is not in this server's history", hint="Try again.")
        epoch_ends = _epoch_ends(status).values()
        limit = min([until.sequence, *(end for end in epoch_ends if end > after.sequence)])
        # Whether this server has written these transactions itself, as the current primary.
        is_own = not status.is_read_only and limit > max(epoch_ends, default=0)
        last, time_s = self._reader.copy(after.sequence, limit, out, CHUNK_BYTES, is_own=is_own)
        return LogPoint(status.position_of(last), time_s)

    def has_only_heartbeats(self, chunk: Chunk) -> bool:
        return summary.has_only_heartbeats(chunk)

    def hold_log(self, after: Position | None) -> None:
        """Turn the server's expiry off, and purge the files that are both expired and archived.

        The log after `after` is retained. None releases the hold, and turns the expiry on again.
        """
        marker = self._settings.layout.log_hold
        if after is not None:
            self._reader.measure_times()
            if not marker.exists():
                replace_file(marker, [])
        with self._connect() as sql:
            expiry_s = self._expiry_s()
            rows(
                sql, "SET GLOBAL binlog_expire_logs_seconds = %s", expiry_s if after is None else 0
            )
            if after is None:
                marker.unlink(missing_ok=True)
            elif expiry_s:
                self._purge(sql, after, integer(sql, "SELECT UNIX_TIMESTAMP()") - expiry_s)

    def _purge(self, sql: Connection, archived: Position, expired_s: int) -> None:
        files = binary_logs(self._settings.layout.data)
        recent = next((each for each in files if each.stat().st_mtime > expired_s), files[-1])
        if recent != files[0]:
            with suppress(LogPurged):
                needed = self._reader.locate(archived.sequence).path
                rows(sql, "PURGE BINARY LOGS TO %s", min(recent, needed).name)

    def _expiry_s(self) -> int:
        """Return the age at which log files expire, or 0 for never, as while `copy_hold` exists."""
        return 0 if self._settings.layout.copy_hold.exists() else self._settings.log_expiry_s

    def _copy(
        self, sql: Connection, out: IO[bytes], scratch: Path, archived: int | None
    ) -> tuple[int, str, int | None]:
        """Write the backup to `out`. MySQL overrides this.

        Return its sequence, its GTID position, and the sequence after which a restore needs the
        archived log. The last is None here, which means the backup's own sequence.
        """
        del archived
        layout = self._settings.layout
        options = scratch.absolute() / "program" / "client.cnf"
        options.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(options, [client_file(self._login, socket=layout.socket, data=layout.data)])
        argv = [self._settings.installed.backup, f"--defaults-file={options}", "--backup"]
        argv += [
            "--stream=mbstream",
            f"--target-dir={options.parent}",
            f"--tmpdir={options.parent}",
        ]
        make_checkpoint(sql)
        with lent(self._settings.owner, program_path(argv[0]), options.parent) as owner:
            output = run_blocking(argv, options.parent, sink=out, owner=owner)
        deleted = DeletedFiles()
        deleted.feed(output)
        deleted.check(layout.data)
        if not (end_report := BACKUP_END.search(output)):
            raise Unavailable(
                "mariadb-backup did not report its position",
                hint="Check that it has the same version as the server.",
            )
        # The reported GTIDs omit those written under another server's id, and a site's domain 0.
        logged = value(
            sql, "SELECT BINLOG_GTID_POS(%s, %s)", Path(end_report[1]).name, int(end_report[2])
        )
        gtids = f"{end_report[3]},{logged or ''}"
        return sequence_of(gtids), gtids, None

    def _committed(self, sql: Connection) -> int:
        """Return the last acknowledged sequence, from the position of a new snapshot.

        The position of snapshots moves on only after a commit has been acknowledged.
        """
        found = rows(sql, "SHOW STATUS LIKE 'Binlog_snapshot_%'")
        snapshot = {row["Variable_name"]: str(row["Value"]) for row in found}
        path = self._settings.layout.data / Path(snapshot["Binlog_snapshot_file"]).name
        return self._reader.sequence_at(path, int(snapshot["Binlog_snapshot_position"]))

    def _log_status(self, sql: Connection) -> Status:
        """Read the status, and take a new log reader if another epoch has begun."""
        status = self._clean_status(sql)
        if status.newest_row != self._epoch_row:
            self._reader = self.reader_class(self._settings)
            self._epoch_row = status.newest_row
        return status

    def _status(self, sql: Connection) -> Status:
        return read_status(sql, self._settings.node)

    def _clean_status(self, sql: Connection) -> Status:
        """Read the status. Raises `Conflict` if someone has written directly to this replica."""
        status = self._status(sql)
        if status.errant:
            raise Conflict(status.errant_message, hint="Wait until this node has been repaired.")
        return status

    def _connect(self, read_s: float = 30.0) -> AbstractContextManager[Connection]:
        return connected(self._settings.layout.socket, self._login, read_s)


def _epoch_ends(status: Status) -> dict[Epoch, int]:
    """Return the last sequence of each epoch but the newest."""
    epochs = sorted(status.epochs, key=lambda row: row.epoch)
    if not epochs:
        raise Unavailable("the table primacy.epochs is empty", hint="The agent will repair it.")
    return {row.epoch: following.sequence - 1 for row, following in pairwise(epochs)}
