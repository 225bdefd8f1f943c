"""What each kind of statement, system variable and built-in function does to a session. No I/O.

Each either leaves no state, leaves state that moves, or ends the session in a move. The names come
from MySQL 8.4 and 9.7 and from MariaDB 10.11 and 11.8, and a test fails if an installed server has
one that is missing. A session that has used a missing one ends in its next move.
"""

from collections.abc import Mapping
from enum import Enum, auto

from primacy.routing.moving.mysql import server_lists
from primacy.routing.moving.reasons import Ended


class Effect(Enum):
    NONE = auto()
    """It leaves no state."""
    MOVES = auto()
    ENDS = auto()
    """The session cannot move for as long as it has that state."""


def _with_effect(effect: Effect, names: bytes | frozenset[bytes]) -> dict[bytes, Effect]:
    """Map each name to `effect`. The names may be given as one text, separated by spaces."""
    return dict.fromkeys(names.split() if isinstance(names, bytes) else names, effect)


# ---- statements, by the names of their counters

# Each counter, without its `Com_`, has the reason for ending a session and the statement's name.
HOLDING: Mapping[bytes, tuple[Ended, str]] = {
    b"lock_tables": (Ended.LOCK, "LOCK TABLES"),
    b"lock_instance": (Ended.LOCK, "LOCK INSTANCE"),
    b"flush": (Ended.LOCK, "FLUSH"),
    b"backup": (Ended.LOCK, "BACKUP STAGE"),
    b"backup_lock": (Ended.LOCK, "BACKUP LOCK"),
    b"ha_open": (Ended.CURSOR, "HANDLER"),
    b"binlog": (Ended.OTHER_STATE, "BINLOG"),
    b"set_resource_group": (Ended.OTHER_STATE, "SET RESOURCE GROUP"),
}
"""Statements that acquire something which no server lists, such as a table lock.

The router must have seen each of them, and its release.
"""

STATEMENTS: Mapping[bytes, Effect] = {
    **_with_effect(Effect.NONE, server_lists.STATELESS_STATEMENTS),
    # What these run has counters of its own.
    **_with_effect(Effect.NONE, b"call_procedure compound_sql execute_immediate execute_sql"),
    **_with_effect(Effect.MOVES, b"set_option set_role change_db"),
    **_with_effect(Effect.MOVES, b"prepare_sql dealloc_sql stmt_prepare stmt_close"),
    # MySQL counts temporary tables with the others, and MariaDB temporary sequences.
    **_with_effect(Effect.ENDS, b"create_temporary_table create_table create_sequence"),
    **_with_effect(Effect.ENDS, frozenset(HOLDING)),
}

# ---- system variables

NEUTRAL_VALUES: Mapping[bytes, bytes | None] = {
    b"gtid_next": b"'AUTOMATIC'",
    b"gtid_seq_no": b"0",
    b"wsrep_gtid_seq_no": b"0",
    b"gtid_domain_id": b"@@global.gtid_domain_id",
    b"server_id": b"@@global.server_id",
    b"pseudo_thread_id": b"CONNECTION_ID()",
    b"pseudo_slave_mode": b"0",
    b"pseudo_replica_mode": b"0",
    b"system_versioning_asof": b"'DEFAULT'",
    b"original_commit_timestamp": b"36028797018963968",
    b"original_server_version": b"999999",
    b"immediate_server_version": b"999999",
    b"rand_seed1": None,
    b"rand_seed2": None,
    b"character_set_database": None,
    b"collation_database": None,
}
"""Variables that keep a session from moving unless they have the value given here.

None means that any assignment prevents a move.
"""

READ_APART = frozenset(
    b"timestamp insert_id identity last_insert_id character_set_connection".split()
)
"""They move, but other statements change them too, so they are not simply read and assigned."""

VARIABLES: Mapping[bytes, Effect] = {
    **_with_effect(Effect.MOVES, server_lists.MOVABLE_VARIABLES | READ_APART),
    **_with_effect(Effect.ENDS, frozenset(NEUTRAL_VALUES)),
    # A session cannot assign these.
    **_with_effect(Effect.NONE, b"external_user proxy_user gtid_owned in_transaction statement_id"),
    **_with_effect(Effect.NONE, b"max_allowed_packet max_user_connections net_buffer_length"),
    **_with_effect(Effect.NONE, b"resultset_metadata error_count warning_count last_gtid"),
}

CHARACTER_SETS = (b"character_set_client", b"character_set_results", b"collation_connection")
"""The variables that `SET NAMES` assigns."""

READ_AT_EXECUTION = frozenset(
    name
    for name in VARIABLES
    if name.endswith((b"_timeout", b"_checks", b"_buffer_size", b"_table_size", b"insert_id"))
    or name.startswith((b"tx_", b"transaction_", b"session_track_", b"log_slow_"))
    or name
    in b"autocommit completion_type max_execution_time max_statement_time time_zone timestamp"
    b" sql_log_bin sql_notes sql_warnings sql_select_limit lc_messages profiling identity"
    b" long_query_time character_set_results".split()
)
"""Variables that do not affect how a statement is prepared.

Any other, such as `div_precision_increment`, may be read at PREPARE.
"""

# ---- functions

UNMOVABLE_FUNCTIONS = frozenset(
    b"wsrep_last_seen_gtid wsrep_last_written_gtid innodb_redo_log_archive_start"
    b" innodb_redo_log_consumer_register".split()
)
"""Any use of these ends a session in its next move."""

FUNCTIONS: Mapping[bytes, Effect] = {
    **_with_effect(Effect.NONE, server_lists.STATELESS_FUNCTIONS),
    **_with_effect(Effect.NONE, b"release_lock release_all_locks nextval setval connection_id"),
    **_with_effect(Effect.MOVES, b"last_insert_id found_rows"),
    # The last two end a session only if it asks for a value that has stayed behind.
    **_with_effect(Effect.ENDS, b"get_lock row_count lastval"),
    **_with_effect(Effect.ENDS, UNMOVABLE_FUNCTIONS),
}
