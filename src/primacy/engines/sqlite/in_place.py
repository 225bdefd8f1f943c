"""What a restore in place needs from SQLite, besides `Engine.reseed`. All calls block."""

from contextlib import closing
from pathlib import Path

import apsw

from primacy.engines.sqlite.backup.restorer import SqliteRestorer
from primacy.engines.sqlite.directory import database_in
from primacy.engines.sqlite.export import make_plain
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.storage.schema import OWN
from primacy.errors import Unavailable
from primacy.sqlwire.shards import FENCE_TABLE


class InPlaceRestorer(SqliteRestorer):
    """Keeps the results of idempotent requests, because the same clients will reconnect."""

    def _finish(self, output: Path) -> None:
        """Remove primacy's tables from the restored file, except the one with those results."""
        make_plain(output, keep=[f"{OWN}requests"])


def is_shard(settings: SqliteSettings) -> bool:
    """Whether the database is a shard, which shows in its table with the shard map's version."""
    path = database_in(settings.layout.data, settings.database)
    try:
        with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as database:
            database.set_busy_timeout(settings.storage.busy_timeout_ms)
            return database.table_exists("main", FENCE_TABLE)
    except apsw.Error as error:
        raise Unavailable(f"{path} cannot be read: {error}", hint="Try again.") from error
