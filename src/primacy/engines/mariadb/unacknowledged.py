"""Reports commits that the primary has confirmed although no replica had acknowledged them.

MariaDB does that after a hard KILL that did not pass through the router's session mode. The server
counts such commits together with those that the agent releases when the cluster degrades. A file
therefore says which count is already explained, and outlasts a restart of the agent.
"""

from contextlib import suppress

from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.settings import MariaDbSettings

_ANY = b"any"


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
        explained, count = self._read(), status.unacknowledged_commits
        if explained in (_ANY, b"%d" % count):
            return
        if explained.isdigit() and count > int(explained):
            self._notices.add_event(
                "commits-unacknowledged",
                f"{count - int(explained)} commit(s) were confirmed before any replica had them. A"
                " failover loses them until a replica has caught up",
                remedy="Cancel statements with KILL SOFT, or through a router in session mode.",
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
