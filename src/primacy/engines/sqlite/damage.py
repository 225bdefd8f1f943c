"""Notices the signs of damage in a SQLite node, and starts its check or reports it at once.

A wrong checksum in the log, or a database whose position is not in the log, proves damage and is
reported at once. An error that a client's statement met is only a reason to check the database.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from primacy.clock import Clock
from primacy.engines.damage import NodeDamage
from primacy.engines.sqlite.check import find_damage, lacks_database
from primacy.engines.sqlite.control import DAMAGED, Shown, Writes
from primacy.engines.sqlite.directory import database_in
from primacy.engines.sqlite.server.spec import BARRED_FILE
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.errors import Corrupt, Rejected
from primacy.telemetry import Sink

_HINT = re.compile(r"\. [A-Z].*", re.DOTALL)
"""Matches all but the first sentence of a message.

That is the server's advice to clone the node, which is removed because the cluster follows it by
itself.
"""


class SqliteDamage(NodeDamage):
    """Sets `finding`, which the agent reports, or requests a run of `integrity_check`."""

    def __init__(self, settings: SqliteSettings, clock: Clock, events: Sink) -> None:
        self._path = path = database_in(settings.layout.data, settings.database)
        super().__init__(
            settings.layout, lambda: find_damage(path, settings.storage), clock, events
        )
        self._damage_errors_seen = 0
        self._is_barred: bool | None = None
        """Whether `BARRED_FILE` exists, or None if that is not known."""

    def bar_clients(self, *, is_barred: bool) -> None:
        """Tell the server, which drivers can reach without a router. A failure is tried again."""
        if is_barred != self._is_barred:
            path = self._layout.root / BARRED_FILE
            with suppress(OSError):
                path.touch() if is_barred else path.unlink(missing_ok=True)
                self._is_barred = is_barred

    def observe(self, shown: Shown) -> None:
        """Look for signs of damage in `shown`, the server's status.

        Damage that the server has proved becomes the `finding`. A statement that has failed as
        if the file were damaged, or a writer that has stopped for a fault, only leads to a
        check.
        """
        if damage := shown.damage or (shown.log_damage and f"its log: {shown.log_damage}"):
            self.finding = damage
        elif shown.damage_errors > self._damage_errors_seen or shown.writes is Writes.BROKEN:
            self.request_check(shown.writes_reason or "a statement met a damaged page")
        self._damage_errors_seen = shown.damage_errors

    @contextmanager
    def noticing(self) -> Iterator[None]:
        """Report damage that the block meets in the files of a stopped or starting server."""
        try:
            yield
        except Rejected as error:
            # A server that cannot start prints `DAMAGED` before the description of the damage.
            _, damage_prefix, reason = error.what.partition(DAMAGED)
            if damage_prefix or isinstance(error, Corrupt):
                self.finding = _HINT.sub("", reason) or error.what
            raise

    def before_start(self, last_output: str) -> None:
        """Request a check if the previous server's last line of output speaks of damage.

        A primary exits when a write meets a damaged page, often before it is observed again.
        """
        if "the database file is damaged" in last_output:
            self.request_check(last_output)

    def require_database(self) -> None:
        """Raise `Corrupt` if the database file is missing or empty."""
        if missing := lacks_database(self._path):
            raise Corrupt(missing, hint="The node is copied again.")
