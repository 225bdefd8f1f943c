"""Notices that a change of a table or an account has failed on a MariaDB primary.

Such a statement logs nothing, but can leave a part of its work behind. `ALTER TABLE` can lose a
foreign key, and `CREATE OR REPLACE USER` the old account. The server counts each attempt.

The attempts minus the statements in the binary log are therefore the failures, once none is
running. `have_grown` reports when that number has risen.
"""

from collections.abc import Sequence

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError
from primacy.sqlwire.lexer import Token, tokens
from primacy.sqlwire.schema_changes import without_settings

EVERY_S = 2.5
_COUNTED = ("ALTER TABLE", "CREATE INDEX", "DROP INDEX", "CREATE USER", "CREATE ROLE")
_MODIFIERS = ("OR", "REPLACE", "ONLINE", "IGNORE", "UNIQUE", "FULLTEXT", "SPATIAL", "VECTOR")
_NAMES = ", ".join(f"'Com_{each.replace(' ', '_').lower()}'" for each in _COUNTED)
_ATTEMPTS = f"SHOW GLOBAL STATUS WHERE Variable_name IN ({_NAMES})"
_RUNNING = "SELECT LEFT(INFO, 1000) AS head FROM information_schema.PROCESSLIST WHERE INFO > ''"


def is_counted(code: Sequence[Token]) -> bool:
    """Whether a statement is one of `_COUNTED`, given its first tokens without comments."""
    words = [it.keyword for it in without_settings(code)[:6] if it.keyword not in _MODIFIERS]
    return " ".join(words[:2]) in _COUNTED


class FailedChanges:
    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._unlogged_count: int | None = None
        """The attempts that had left no log entry at the last comparison. None before the first."""
        self._sample = (0, 0)
        """The numbers of attempts and of running statements at the last reading."""
        self._due_s = 0.0

    def forget(self) -> None:
        """Call this while the node is a replica, whose applier counts too."""
        self._unlogged_count, self._due_s = None, 0.0

    async def have_grown(self, now_s: float, logged_count: int) -> bool:
        """Return whether another such statement has failed. `logged_count` have been logged.

        The counts are compared only when two samples in a row are equal and show none running,
        because only then is the log known to be complete.
        """
        if now_s < self._due_s or self._settings.dialect.engine != "mariadb":
            return False
        self._due_s = now_s + EVERY_S
        try:
            attempts, running = sample = await run_as_maintenance(self._settings, _sample)
        except PrimacyError:  # The server is stopped.
            return False
        is_quiet = not running and sample == self._sample
        self._sample = sample
        if (earlier_count := self._unlogged_count) is None or is_quiet:
            self._unlogged_count = attempts - running - logged_count
        return earlier_count is not None and is_quiet and attempts - logged_count > earlier_count


def _sample(connection: Connection) -> tuple[int, int]:
    """Return how many such statements have begun, and how many are running."""
    attempts = sum(int(str(row["Value"])) for row in rows(connection, _ATTEMPTS))
    texts = (str(row["head"]) for row in rows(connection, _RUNNING))
    token_lists = ([it for it in tokens(each, "mariadb") if not it.is_blank] for each in texts)
    return attempts, sum(map(is_counted, token_lists))
