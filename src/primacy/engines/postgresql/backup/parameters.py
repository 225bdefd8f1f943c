"""The server parameters on which a replay depends.

WAL describes changes to pages, so the parameters that give SQL its meaning have no part in a
replay. Those that remain say which records are kept, and how much the server can hold.
`tests/integration/backup/testdata/` lists all the others, with the reason why they do not count.
"""

from collections.abc import Mapping, Sequence

from primacy.engines.archiving import Settings

STORED = ("track_commit_timestamp",)
"""Parameters that decide what is stored. The value at the restore's target applies."""

LIMITS = {
    "max_connections": 100,
    "max_locks_per_transaction": 64,
    "max_prepared_transactions": 1000,
    "max_replication_slots": 1000,  # Until version 17, this also limits replication origins.
    "max_active_replication_origins": 1000,
}
"""A replay needs the highest value that was in force. It uses at least the one given here."""

RECORDED = (*STORED, *LIMITS)
LIBRARIES = "shared_preload_libraries"
FROM_CONFIGURATION = (LIBRARIES, "dynamic_library_path")
"""These name code, so they are never taken from an archive."""

CONTROL_LABELS = {
    "track_commit_timestamp": "track_commit_timestamp setting",
    "max_connections": "max_connections setting",
    "max_locks_per_transaction": "max_locks_per_xact setting",
    "max_prepared_transactions": "max_prepared_xacts setting",
}
"""The parameters that the data directory itself records, as `pg_controldata` calls them."""

_ORIGINS_VERSION = 18
_LOCKS = "max_locks_per_transaction"
_LOCK_HOLDERS = ("max_connections", "max_prepared_transactions")


def options(control: Mapping[str, str], periods: Sequence[Settings], version: int) -> list[str]:
    """Return the server's options for data that has lived through `periods`.

    Each of `periods` has the settings for one stretch of the WAL, and `control` has the fields of
    the control file.
    """
    recorded_values = [{name: control[label] for name, label in CONTROL_LABELS.items()}]
    recorded_values += [each.values for each in periods]
    # The highest recorded value of each limit that this version has, or 0 if none is recorded.
    highest = {
        name: max([0, *(int(it[name]) for it in recorded_values if it.get(name, "").isdigit())])
        for name in LIMITS
        if version >= _ORIGINS_VERSION or name != "max_active_replication_origins"
    }
    limits = {name: max(LIMITS[name], value) for name, value in highest.items()}
    # The lock table has `max_locks_per_transaction` entries for each connection and prepared
    # transaction. Keep its original size, although the minimums above may have raised those counts.
    locks = highest[_LOCKS] * sum(highest[name] for name in _LOCK_HOLDERS)
    limits[_LOCKS] = max(LIMITS[_LOCKS], locks // sum(limits[name] for name in _LOCK_HOLDERS) + 1)
    values: dict[str, object] = dict(limits)
    for name in STORED:
        values[name] = "on" if recorded_values[-1].get(name) == "on" else "off"
    return [f"--{name}={value}" for name, value in values.items()]
