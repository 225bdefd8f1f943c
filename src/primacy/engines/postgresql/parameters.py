"""Server parameters: primacy's defaults, and which ones need a restart or are reserved."""

import re

DEFAULTS: dict[str, str | int | float | bool] = {
    "wal_level": "logical",
    "wal_keep_size": "256MB",
    "max_wal_senders": 32,
    "max_replication_slots": 32,
    "max_prepared_transactions": 100,
    "superuser_reserved_connections": 8,
    "min_dynamic_shared_memory": "8MB",
    "hot_standby_feedback": True,
    "max_standby_streaming_delay": "5s",
    "max_standby_archive_delay": "5s",
    "wal_receiver_timeout": "10s",
    "wal_sender_timeout": "10s",
    "wal_receiver_status_interval": "1s",
    "wal_retrieve_retry_interval": "500ms",
    "timezone": "UTC",
}
"""Values that `[postgresql.settings]` may override."""

ANALYTICS_DELAY_S = 3600
"""How far an analytics replica may fall behind before it cancels the queries in its way."""

RESERVED = re.compile(
    r"""allow_alter_system | cluster_name | (config|hba|ident|external_pid)_file | data_directory
    | data_sync_retry | fsync | full_page_writes | hot_standby | include(_dir|_if_exists)?
    | lc_messages | listen_addresses | port | primacy\..*
    | primary_(conninfo|slot_name) | promote_trigger_file | recovery_min_apply_delay
    | recovery_target.* | restart_after_crash | restore_command | ssl | ssl_(ca|cert|key)_file
    | sync_replication_slots | synchronized_standby_slots | synchronous_(commit|standby_names)
    | unix_socket_.* | wal_log_hints""",
    re.VERBOSE | re.IGNORECASE,
)
"""Parameters that fencing, durability or another configuration key depends on."""

FIXED = {"fsync": "on", "full_page_writes": "on", "restart_after_crash": "off"}
"""Reserved parameters that ALTER SYSTEM must not change even for a moment."""

HIDING_VALUES = {
    "logging_collector": "on|1|t.*|y.*",
    "log_destination": "(?!.*stderr).*",
    # From version 19, the value is a list that can have a level for each type of process.
    "log_min_messages": r"(.*,\s*)?(\w*(backend|worker):)?(error|log|fatal|panic)\s*(,.*)?",
    "log_error_verbosity": "terse",
    "log_line_prefix": r"\t.*|.*\n.*|.{200,}",
    "lc_messages": r"(?!(C|POSIX|en)([._].*)?$).+",
}
"""Patterns for the values that would hide an interrupted commit's warning from the reply gate.

The backend itself has to write that warning to standard error, in English and with its detail. A
logging collector would write it too late.
"""

BARRIER_REQUEST = b"primacy: the reply gate has to check that the replicas have every commit\n"
"""A line of the agent in the server's log. No user's text can make up a whole line there."""

NEEDS_RESTART = (
    r"archive_mode|autovacuum_(\w*freeze_max_age|max_workers|worker_slots)|bonjour\w*|debug_io_direct"
    r"|(?!temp_)\w+_buffers|\w*shared_memory\w*|huge_page\w+|ignore_invalid_pages|io_max_\w+|io_method"
    r"|jit_provider|\w+_connections(?<!log_connections)|\w+_locks_per_transaction"
    r"|hosts_file|max_(active_replication_origins|files_per_process|logical_replication_workers"
    r"|repack_replication_slots"
    r"|notify_queue_pages|prepared_transactions|replication_slots|wal_senders|worker_processes)"
    r"|old_snapshot_threshold|shared_preload_libraries|track_activity_query_size"
    r"|track_commit_timestamp|wal_decode_buffer_size|wal_level|event_source|logging_collector|\w+\.\w+"
)
"""A pattern for the parameters that a reload does not apply. It includes those of extensions."""

RUNS_CODE = (
    r"([\w.]*(_command|_librar(y|ies)|library_path|control_path|jit_provider)"
    r"|log_(directory|filename))"
)
"""A pattern for parameters that name code to run or a file to write. They are never accepted
from the store."""

PRELOAD = "shared_preload_libraries"
PRELOADABLE = frozenset({"auto_explain", "pg_prewarm", "pg_stat_statements"})
"""PostgreSQL's own modules that run no command. The store may add or remove only these."""

STANDBY_MINIMUMS = {
    "max_connections": ("max_connections setting", 100),
    "max_worker_processes": ("max_worker_processes setting", 8),
    "max_wal_senders": ("max_wal_senders setting", 10),
    "max_prepared_transactions": ("max_prepared_xacts setting", 0),
    "max_locks_per_transaction": ("max_locks_per_xact setting", 64),
}
"""Parameters that a standby may not set below its primary's value, each with its label in the
output of pg_controldata and PostgreSQL's default."""


def hides_warning(name: str, value: object) -> bool:
    """Whether a setting is one of `HIDING_VALUES`."""
    pattern = HIDING_VALUES.get(name.lower())
    return bool(pattern and re.fullmatch(pattern, str(value), re.IGNORECASE | re.DOTALL))
