"""Opens the database file with the settings for each use: writer, applier, reader or copy.

The file is in WAL mode with `synchronous = NORMAL`. The replication log makes commits durable, and
after a power failure the file holds a prefix of them.
"""

from dataclasses import dataclass
from enum import Enum
from pathlib import Path

import apsw

from primacy.engines.sqlite.functions import register_functions
from primacy.engines.sqlite.storage.authorizer import Authorizer
from primacy.engines.sqlite.storage.images import Images
from primacy.sqlwire.protocol import VALUE_BYTES_MAX as VALUE_BYTES_MAX


class Logging(Enum):
    """How transactions are logged. All nodes of a cluster use the same mode."""

    ROW = "row"
    """Log each changed row. If rows cannot be captured, log the statement or refuse it."""
    STATEMENT = "statement"
    """Log the statement if its effect does not depend on row order, and otherwise its rows."""
    MIXED = "mixed"
    """Like STATEMENT, but only for statements that change many rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSettings:
    """Settings that must match across the cluster, and some size limits."""

    logging: Logging = Logging.ROW
    functions: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    images: Images = Images.FULL
    foreign_keys: bool = True
    recursive_triggers: bool = False
    mixed_rows_min: int = 32
    """Mixed logging prefers the statement if it changes at least this many rows."""
    cache_kib: int = 16_384
    checkpoint_pages: int = 4_000
    """16 MB of WAL between two checkpoints."""
    busy_timeout_ms: int = 5_000
    transaction_bytes_max: int = 8 << 30
    reserve_bytes: int = 64 << 20
    """Disk space that large transactions and VACUUM leave free."""
    overruled_epoch: int = -1
    """Records up to this epoch are applied even where they do not match the rows."""
    state_dir: Path | None = None
    """Where the cluster's feature level is recorded. None for a server outside a cluster."""

    @property
    def flags(self) -> dict[str, int]:
        """The pragmas that a client starts with."""
        return {
            "foreign_keys": int(self.foreign_keys),
            "recursive_triggers": int(self.recursive_triggers),
        }


# primacy's own pragmas, each with the option of SQLite that it turns off.
_OPTIONS_TURNED_OFF = {
    "skip_triggers": apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER,
    "skip_views": apsw.SQLITE_DBCONFIG_ENABLE_VIEW,
    "strict_quotes_ddl": apsw.SQLITE_DBCONFIG_DQS_DDL,
    "strict_quotes_dml": apsw.SQLITE_DBCONFIG_DQS_DML,
}

_LIMITS = {
    apsw.SQLITE_LIMIT_LENGTH: VALUE_BYTES_MAX,
    apsw.SQLITE_LIMIT_SQL_LENGTH: 1 << 20,
    apsw.SQLITE_LIMIT_ATTACHED: 0,
    apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH: 10_000,
}

WAL_KEPT_BYTES = 64 << 20
"""The WAL shrinks to this size after a large transaction."""

STATEMENTS_CACHED = 512
"""The size of each connection's statement cache, which is ample for most applications."""


def open_writer(
    path: Path, settings: StorageSettings, *, rules: Authorizer, vfs: str
) -> apsw.Connection:
    """Open the primary's connection for clients' writes. `vfs` supplies its clock."""
    connection = _open(path, settings, vfs=vfs)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(settings.foreign_keys))
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
    connection.pragma("recursive_triggers", settings.recursive_triggers)
    for limit, value in _LIMITS.items():
        connection.limit(limit, value)
    connection.set_authorizer(rules)
    return connection


def open_applier(path: Path, settings: StorageSettings, *, vfs: str) -> apsw.Connection:
    """Open a replica's connection, which starts with triggers and foreign keys off."""
    connection = _open(path, settings, vfs=vfs)
    connection.pragma("recursive_triggers", settings.recursive_triggers)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    return connection


def set_flag(connection: apsw.Connection, name: str, value: int) -> None:
    """Apply one of a client's pragmas, also inside a transaction.

    `writable_schema` only unlocks shadow tables (see `dump_loading.py`), and the statement runner
    enforces `query_only`. For `case_sensitive_like`, see `like.py`.
    """
    if name == "foreign_keys":
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, value)
    elif name in _OPTIONS_TURNED_OFF:
        connection.config(_OPTIONS_TURNED_OFF[name], 1 - value)
    elif name == "writable_schema":
        connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1 - value)
        if not value:  # Virtual tables cache what their shadow tables held.
            connection.execute("PRAGMA writable_schema = RESET", can_cache=False)
    elif name in ("defer_foreign_keys", "legacy_alter_table", "recursive_triggers"):
        connection.execute(f"PRAGMA {name} = {value:d}", can_cache=False)


def commit(connection: apsw.Connection) -> None:
    """Commit transactions whose foreign keys have been checked already."""
    try:
        connection.execute("COMMIT")
    except apsw.ConstraintError:
        # Repairing rows that were orphaned with foreign keys off can take SQLite's count of
        # violations below zero, which it also refuses. This pragma clears the count.
        set_flag(connection, "defer_foreign_keys", 0)
        connection.execute("COMMIT")


def check_constraints(connection: apsw.Connection, *, are_checked: bool) -> None:
    """Turn CHECK constraints on or off.

    Logged rows were checked on the primary. A second check could fail, since a constraint may call
    `random()` and incremental blob writes bypass it.
    """
    connection.pragma("ignore_check_constraints", not are_checked)


def open_reader(path: Path, settings: StorageSettings, *, rules: Authorizer) -> apsw.Connection:
    """Open a read-only connection for clients, with the same restrictions as the writer."""
    connection = _open(path, settings, vfs=None)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    # This matters only to clients that read the pragma.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(settings.foreign_keys))
    for limit, value in _LIMITS.items():
        connection.limit(limit, value)
    connection.pragma("query_only", True)  # noqa: FBT003  # The value of a pragma.
    connection.set_authorizer(rules)
    return connection


def open_own_reader(path: Path, settings: StorageSettings) -> apsw.Connection:
    """Open a read-only connection for primacy itself, without the restrictions on clients."""
    connection = _open(path, settings, vfs=None)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.pragma("query_only", True)  # noqa: FBT003  # The value of a pragma.
    return connection


def open_copy(path: Path) -> apsw.Connection:
    """Open a private copy, without a journal or syncs. The caller makes it durable."""
    connection = apsw.Connection(str(path))
    register_functions(connection)
    connection.pragma("journal_mode", "off")
    connection.pragma("synchronous", "off")
    return connection


def _open(path: Path, settings: StorageSettings, *, vfs: str | None) -> apsw.Connection:
    connection = apsw.Connection(str(path), vfs=vfs, statementcachesize=STATEMENTS_CACHED)
    register_functions(connection, settings.functions, settings.extensions)
    connection.set_busy_timeout(settings.busy_timeout_ms)
    connection.pragma("journal_mode", "wal")
    connection.pragma("synchronous", "normal")
    connection.pragma("cache_size", -settings.cache_kib)  # A negative size is in KiB.
    connection.pragma("journal_size_limit", WAL_KEPT_BYTES)
    connection.wal_autocheckpoint(settings.checkpoint_pages)
    return connection
