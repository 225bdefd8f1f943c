"""Commits that a primary confirms although no replica has acknowledged them.

MariaDB does that after a hard KILL, and for a schema change that fills its binary log file. The
server counts such commits together with those that the agent releases when the cluster degrades. A
file therefore says which count is already explained, and outlasts a restart of the agent.
"""

from contextlib import suppress

from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.settings import MariaDbSettings

_ANY = b"any"
"""In the file instead of a count, while commits are not meant to wait for replicas."""


def rotate_log_early(connection: Connection) -> None:
    """Begin a new binary log file once half of the present one is used.

    If a statement outside a transaction fills the file, MariaDB looks for its acknowledgement under
    the next file's name, does not find it there, and skips the wait.
    """
    used_bytes = sum(int(str(row["Position"])) for row in rows(connection, "SHOW MASTER STATUS"))
    if 2 * used_bytes >= integer(connection, "SELECT @@global.max_binlog_size"):
        rows(connection, "FLUSH LOCAL BINARY LOGS")


class UnacknowledgedCommits:
    def __init__(self, settings: MariaDbSettings, notices: Notices) -> None:
        self._path = settings.layout.root / "unacknowledged-commits"
        self._notices = notices

    def expect_any(self) -> None:
        """Call this before commits stop waiting for replicas."""
        self._write(_ANY)

    def expect_none(self, status: Status) -> None:
        """Call this once commits wait for replicas."""
        if not self._read().isdigit():
            self._write(b"%d" % status.unacknowledged_commits)

    def check(self, status: Status) -> None:
        """Report it if the server's count has risen above the explained one, and note the count."""
        explained, count = self._read(), status.unacknowledged_commits
        if explained in (_ANY, b"%d" % count):
            return
        if explained.isdigit() and count > int(explained):
            self._notices.add_event(
                "commits-unacknowledged",
                "commits were confirmed before any replica had them. A failover loses them until a"
                " replica has caught up",
                remedy="Cancel statements with KILL SOFT, or through a router in session mode. If"
                " none was, a schema change has filled a log file: raise max_binlog_size.",
                check="writers",
            )
        self._write(b"%d" % count)  # A restart or FLUSH STATUS lowers the count.

    def _read(self) -> bytes:
        with suppress(OSError):
            return self._path.read_bytes()
        return b""

    def _write(self, content: bytes) -> None:
        with suppress(OSError):  # A full disk must not keep commits blocked.
            self._path.write_bytes(content)
