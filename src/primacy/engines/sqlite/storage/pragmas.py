"""The pragmas that belong to one client rather than to the database.

Clients share the server's SQLite connections, so these pragmas never run as written. Their values
are kept in the client's `ConnectionState`, and `client_context.py` applies those that matter.
"""

import re
from contextlib import closing
from functools import lru_cache
from typing import NamedTuple

import apsw

from primacy.engines.sqlite.storage.images import Value
from primacy.errors import Rejected
from primacy.sqlwire.protocol import QUERY_FLAGS, TIME_LIMIT, TIME_LIMIT_MAX_S
from primacy.sqlwire.quoting import quoted
from primacy.sqlwire.shards import ONE_SHARD

FLAGS = (
    "foreign_keys",
    "defer_foreign_keys",
    "legacy_alter_table",
    "recursive_triggers",
    "query_only",
    "skip_triggers",
    "writable_schema",
    *QUERY_FLAGS,
)
"""These change what statements do, and take effect for the client that sets them."""

TUNING = frozenset(
    {"analysis_limit", "automatic_index", "busy_timeout", "cache_size", "cache_spill"}
    | {"cell_size_check", "checkpoint_fullfsync", "fullfsync", "journal_size_limit", "mmap_size"}
    | {"read_uncommitted", "temp_store", "threads", "trusted_schema", "wal_autocheckpoint"}
)
"""These can be set and read back, but the server keeps its own values."""

FIXED = frozenset(
    {"auto_vacuum", "encoding", "journal_mode", "locking_mode", "page_size", "synchronous"}
    | {"soft_heap_limit"}
)
"""Setting these has no effect, and reading them gives the server's value."""

ALWAYS_OFF = frozenset(
    {"count_changes", "ignore_check_constraints", "secure_delete", "reverse_unordered_selects"}
    | {"empty_result_callbacks", "full_column_names"}
)
"""A client that turns one of these on relies on it, so that is refused rather than ignored."""

ALWAYS_ON = frozenset({"short_column_names"})


class Reply(NamedTuple):
    """The result set of a pragma."""

    columns: tuple[str, ...] = ()
    rows: tuple[tuple[Value, ...], ...] = ()


# Pragmas that do nothing here, each with the result that a client gets.
NO_EFFECT = {
    "default_cache_size": Reply(),
    "incremental_vacuum": Reply(),
    "legacy_file_format": Reply(),
    "optimize": Reply(),
    "shrink_memory": Reply(),
    "wal_checkpoint": Reply(("busy", "log", "checkpointed"), ((0, 0, 0),)),
}

ECHOED = frozenset(
    {"analysis_limit", "busy_timeout", "journal_mode", "journal_size_limit", "locking_mode"}
    | {"mmap_size", "secure_delete", "soft_heap_limit", "threads", "wal_autocheckpoint"}
)
"""SQLite returns the new value when one of these is set."""

PER_CLIENT = frozenset(
    {*FLAGS, *TUNING, *FIXED, *ALWAYS_OFF, *ALWAYS_ON, *NO_EFFECT}
    | {"data_version", TIME_LIMIT, ONE_SHARD}
)


def reply_with(name: str, value: Value) -> Reply:
    return Reply(("timeout" if name == "busy_timeout" else name,), ((value,),))


def columns_of(name: str, argument: str | None) -> tuple[str, ...]:
    """Return the result columns of a per-client pragma, without running it."""
    if name in NO_EFFECT:
        return NO_EFFECT[name].columns
    return reply_with(name, 0).columns if argument is None or name in ECHOED else ()


def parse_value(name: str, argument: str) -> int:
    """The number that SQLite makes of an argument such as `yes` or `MEMORY`."""
    if name == TIME_LIMIT:
        if not re.fullmatch("[0-9]{1,9}", argument) or int(argument) > TIME_LIMIT_MAX_S:
            raise Rejected(
                f"PRAGMA {name} takes whole seconds from 0 to {TIME_LIMIT_MAX_S}",
                hint="With 0, the configured limits apply.",
            )
        return int(argument)
    if name in TUNING:
        # An in-memory database does not keep `mmap_size`, so another size is parsed in its place.
        stand_in = "journal_size_limit" if name == "mmap_size" else name
        return _read_back(stand_in, argument[:100])
    value = _read_back("recursive_triggers", argument[:100])  # Any boolean pragma would do.
    if name in (ALWAYS_OFF if value else ALWAYS_ON):
        state = "on" if value else "off"
        raise Rejected(
            f"PRAGMA {name} cannot be turned {state}: all nodes must treat the data alike",
            hint="Remove the pragma.",
        )
    return value


@lru_cache(maxsize=256)
def _read_back(name: str, argument: str) -> int:
    """Let SQLite parse the argument, by setting and reading the pragma on an empty database."""
    with closing(apsw.Connection(":memory:")) as scratch:
        scratch.execute(f"PRAGMA {name} = {quoted(argument)}").fetchall()
        return int(scratch.pragma(name))
