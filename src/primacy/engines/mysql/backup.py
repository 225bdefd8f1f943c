"""Backups of MySQL: what differs from `engines/mariadb/backup`.

A base backup is a tar file of a local clone. The clone plugin does not report the position of a
local copy, so a restore also replays the transactions that were logged while it ran.

The backup's position is therefore the server's position after the clone. The transactions since its
beginning are the *tail*. They are stored in the tar file, unless the archive is known to have them.
A replay skips those that the clone already contains, by their GTIDs.

A transaction's *sequence* is its number among the cluster's transactions. A `Span` is one
transaction in a log file, whose `kind` and `gtid` are the type and the body of its GTID event.
"""

import math
import shutil
import struct
from pathlib import Path
from typing import IO, ClassVar

from primacy.engines.archiving import BaseInfo, Chunk
from primacy.engines.mariadb.backup.log_reader import LogReader
from primacy.engines.mariadb.backup.relay_log import RelayLog
from primacy.engines.mariadb.backup.restorer import MariaDbRestorer
from primacy.engines.mariadb.backup.source import MariaDbBackupSource
from primacy.engines.mariadb.binlog.events import (
    HEADER,
    MAGIC,
    MYSQL_GTID,
    MYSQL_PREVIOUS_GTIDS,
    ROTATE,
    new_event,
)
from primacy.engines.mariadb.binlog.spans import Span
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.observe import Status, Upstream
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.mysql.clone import require_space
from primacy.engines.mysql.gtids import (
    UUID_PREFIX,
    GtidNotes,
    decode_gtid_set,
    parse_set,
    sequence_of,
)
from primacy.engines.mysql.server import read_status, read_upstream
from primacy.engines.mysql.settings import DISABLED_ENGINES
from primacy.engines.programs import run_blocking
from primacy.engines.unpacking import BaseReader, unpack_tar
from primacy.errors import Unavailable
from primacy.model import ORIGIN

_TAIL_NAME = "primacy-log-tail"
_LOCAL_TABLES = (
    "slave_worker_info",
    "slave_master_info",
    "slave_relay_log_info",
    "gtid_executed",
    "innodb_table_stats",
    "innodb_index_stats",
)
"""A loaded dump logs statements on these tables, at which the applier would stop."""
_PREFIX = bytes.fromhex(UUID_PREFIX)
_TAGGED_PREFIX = bytes(each << 1 for each in _PREFIX)
"""A tagged GTID event stores each byte of the UUID as a variable-length integer."""
# A GTID event's commit time has seven bytes, from offset 42. This bit says that another follows.
_HAS_ORIGINAL_TIME = 1 << 55


class MySqlLogReader(LogReader):
    """Reads MySQL's log, in which a transaction's sequence is found by counting.

    Only transactions whose UUID has the cluster's prefix count.
    """

    def _start(self, previous: bytes) -> int:
        """Return the sequence before a file's first transaction, from its Previous_gtids event."""
        base = parse_set(GtidNotes.load(self._settings.layout).base)
        return sequence_of(base | decode_gtid_set(previous))

    def _sequence(self, span: Span, previous: int) -> int | None:
        """Return the sequence of the transaction after `previous`, or None if it does not count."""
        if span.kind == MYSQL_GTID:
            return previous + 1 if span.gtid.startswith(_PREFIX, 1) else None
        return previous + 1 if _TAGGED_PREFIX in span.gtid[:12] else None

    def measure_times(self) -> None:
        """Do nothing, since MySQL's log has the commit times."""

    def _time(self, path: Path, span: Span, *, is_own: bool) -> tuple[float, bool]:
        """Return a transaction's commit time on the primary, and whether that is exact."""
        if span.kind != MYSQL_GTID:
            return super()._time(path, span, is_own=is_own)
        # This server's commit time comes first. If the primary's differs, it follows.
        time_us = int.from_bytes(span.gtid[42:49], "little")
        if time_us & _HAS_ORIGINAL_TIME:
            time_us = int.from_bytes(span.gtid[49:56], "little")
        return time_us / 1e6, True


class MySqlBackupSource(MariaDbBackupSource):
    reader_class = MySqlLogReader
    can_pause = True

    @property
    def _folder(self) -> Path:
        return self._settings.layout.temporary / "backup-copy"  # The server must write to it.

    def remove_leftovers(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def _status(self, sql: Connection) -> Status:
        return read_status(sql, self._settings)

    def _sequence_in(self, gtids: str) -> tuple[int, bool]:
        """Return the sequence of a GTID set, which always counts as exact."""
        return sequence_of(parse_set(gtids)), True

    def _is_unsaved(self, engine: str) -> bool:
        """A clone has the rows of InnoDB only."""
        del engine
        return True

    def _committed(self, sql: Connection) -> int:
        """Return the last acknowledged sequence."""
        return _executed(sql)

    def _copy(
        self, sql: Connection, out: IO[bytes], scratch: Path, archived: int | None
    ) -> tuple[int, str, int | None]:
        """Clone the server and write the tar file to `out`.

        Return the backup's sequence, an empty GTID position, which only MariaDB needs, and the
        sequence after which a restore needs the archived log.
        """
        self.remove_leftovers()
        require_space(self._settings)
        try:
            first = _executed(sql)
            rows(sql, "CLONE LOCAL DATA DIRECTORY = %s", str(self._folder))
            last = _executed(sql)
            # If `archived` is given, the backup may rely on the archive for its tail, and stores
            # none.
            tail_end = last if archived is None else first
            with (scratch / _TAIL_NAME).open("wb") as tail:
                reader = MySqlLogReader(self._settings)
                if tail_end > first and reader.copy(first, last, tail, math.inf)[0] != last:
                    raise Unavailable("the binary log was reset meanwhile", hint="Try again.")
            argv = ["tar", "--create", "--sparse", "--hard-dereference", "--file=-"]
            argv += ["--sort=name", "--mtime=@0", _TAIL_NAME]  # Idle files give the same bytes.
            run_blocking([*argv, "-C", str(self._folder), "."], scratch, sink=out)
        finally:
            self.remove_leftovers()
        return last, "", tail_end


class MySqlRestorer(MariaDbRestorer):
    product = "MySQL"
    imposed: ClassVar[dict[str, str]] = {"character_set_server": "utf8mb4"}
    server_options = (
        "--skip-replica-start",
        "--mysqlx=OFF",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--plugin-load-add=auth_socket.so",
        f"--disabled-storage-engines={DISABLED_ENGINES}",
        "--replica-parallel-workers=1",
        "--innodb-parallel-read-threads=1",  # ALTER TABLE numbers rows as on the primary.
        "--performance-schema=OFF",
        "--auto-generate-certs=OFF",
        *(f"--replicate-ignore-table=mysql.{each}" for each in _LOCAL_TABLES),
    )
    attach_statements = (
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'unused.invalid',"
        " RELAY_LOG_FILE = './relay.000001', RELAY_LOG_POS = 4",
    )

    def _extract(self, base: BaseReader, output: Path) -> None:
        unpack_tar(base, output)

    def _prepare(self, info: BaseInfo, output: Path, relay: RelayLog) -> None:
        """Clear the replication state of the unpacked clone, and add its tail to the relay log."""
        with self._server(output) as server:
            rows(server.sql, "RESET REPLICA ALL")
            relay.copied_until = _executed(server.sql)
        remove_history(output)
        with (output / _TAIL_NAME).open("rb") as tail:  # The server skips what it already has.
            relay.add_tail(Chunk(ORIGIN, info.position, tail))
        (output / _TAIL_NAME).unlink()

    def _upgrade(self, output: Path) -> None:
        """Do nothing, since MySQL upgrades the data when it starts."""

    def _file_header(self, description: bytes) -> bytes:
        """The server insists on a list of previous GTIDs, which may be empty.

        The rotation resets the applier's logical clock, which counts within one file of one
        server. After a change of primary, the log continues in the middle of another file, and
        the applier could wait forever for a transaction that it has already committed.
        """
        previous_gtids = _event(MYSQL_PREVIOUS_GTIDS, bytes(8), description)
        rotation = _event(ROTATE, struct.pack("<Q", len(MAGIC)) + b"binlog.000001", description)
        return super()._file_header(description) + previous_gtids + rotation

    def _has_base(self, sql: Connection, info: BaseInfo, output: Path) -> bool:
        """Whether the restored server has reached the backup's position."""
        del output
        return _executed(sql) >= info.position.sequence

    def _progress(self, sql: Connection, domain: int) -> tuple[Upstream | None, int]:
        """Return the state of the replay, and the last sequence that it has applied."""
        del domain
        return read_upstream(sql), _executed(sql)


def _event(kind: int, body: bytes, description: bytes) -> bytes:
    """Return an event from the server that has written this format description."""
    _, _, server_id, *_ = HEADER.unpack_from(description)
    return new_event(kind, body, description, server_id)


def _executed(sql: Connection) -> int:
    return sequence_of(parse_set(value(sql, "SELECT @@global.gtid_executed")))
