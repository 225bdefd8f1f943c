"""What each built-in function, setting and kind of statement does to a PostgreSQL session.

The names come from the servers themselves, and a test fails if an installed one has another. A
session that uses an entry which is missing here cannot move.
"""

from enum import Enum, auto


class Effect(Enum):
    NONE = auto()
    """It leaves nothing in the session beyond its transaction."""
    MOVES = auto()
    """What it leaves can be restored on another server."""
    ASK = auto()
    """It can begin or end something that cannot move. The server says whether that is there."""
    ENDS = auto()
    """What it leaves can be neither read nor restored."""
    RUNS_CODE = auto()
    """It has the effects of the code that it is given or names."""
    SEQUENCE = auto()
    """It sets what `currval` and `lastval` return, which stays on the server."""


def _names(text: str) -> frozenset[bytes]:
    return frozenset(text.encode().split())


def _all(effect: Effect, text: str) -> dict[bytes, Effect]:
    return dict.fromkeys(_names(text), effect)


_STATELESS_FUNCTIONS = """
    amvalidate array_sample array_shuffle bernoulli binary_upgrade_add_sub_rel_state
    binary_upgrade_create_empty_extension binary_upgrade_logical_slot_has_caught_up
    binary_upgrade_replorigin_advance binary_upgrade_set_missing_value
    binary_upgrade_set_next_array_pg_type_oid binary_upgrade_set_next_heap_pg_class_oid
    binary_upgrade_set_next_heap_relfilenode binary_upgrade_set_next_index_pg_class_oid
    binary_upgrade_set_next_index_relfilenode
    binary_upgrade_set_next_multirange_array_pg_type_oid
    binary_upgrade_set_next_multirange_pg_type_oid binary_upgrade_set_next_pg_authid_oid
    binary_upgrade_set_next_pg_enum_oid binary_upgrade_set_next_pg_tablespace_oid
    binary_upgrade_set_next_pg_type_oid binary_upgrade_set_next_toast_pg_class_oid
    binary_upgrade_set_next_toast_relfilenode binary_upgrade_set_record_init_privs
    brin_desummarize_range brin_summarize_new_values brin_summarize_range brinhandler bthandler
    clock_timestamp current_query currtid2 currval cursor_to_xml cursor_to_xmlschema
    dsnowball_init dsnowball_lexize gen_random_uuid gin_clean_pending_list ginhandler
    gisthandler hashhandler heap_tableam_handler lastval lo_close lo_export lo_get lo_lseek
    lo_lseek64 lo_open lo_tell lo_tell64 loread pg_advisory_xact_lock
    pg_advisory_xact_lock_shared pg_available_wal_summaries pg_backup_stop pg_blocking_pids
    pg_cancel_backend pg_clear_attribute_stats pg_clear_relation_stats
    pg_collation_actual_version pg_control_checkpoint pg_control_init pg_control_recovery
    pg_control_system pg_create_restore_point pg_current_logfile pg_current_wal_flush_lsn
    pg_current_wal_insert_lsn pg_current_wal_lsn pg_database_collation_actual_version
    pg_database_size pg_export_snapshot pg_extension_config_dump pg_get_aios
    pg_get_backend_memory_contexts pg_get_loaded_modules pg_get_multixact_members
    pg_get_sequence_data pg_get_shmem_allocations pg_get_shmem_allocations_numa
    pg_get_wait_events pg_get_wal_replay_pause_state pg_get_wal_resource_managers
    pg_get_wal_summarizer_state pg_hba_file_rules pg_ident_file_mappings
    pg_import_system_collations pg_indexes_size pg_is_in_recovery pg_is_wal_replay_paused
    pg_isolation_test_session_is_blocked pg_jit_available pg_last_committed_xact
    pg_last_wal_receive_lsn pg_last_wal_replay_lsn pg_last_xact_replay_timestamp pg_lock_status
    pg_log_backend_memory_contexts pg_log_standby_snapshot pg_logical_slot_get_binary_changes
    pg_logical_slot_get_changes pg_logical_slot_peek_binary_changes pg_logical_slot_peek_changes
    pg_ls_archive_statusdir pg_ls_dir pg_ls_logdir pg_ls_logicalmapdir pg_ls_logicalsnapdir
    pg_ls_replslotdir pg_ls_summariesdir pg_ls_tmpdir pg_ls_waldir pg_nextoid
    pg_notification_queue_usage pg_notify pg_partition_ancestors pg_partition_tree
    pg_prepared_xact pg_promote pg_read_binary_file pg_read_file pg_read_file_old
    pg_relation_size pg_reload_conf pg_replication_origin_advance pg_replication_origin_create
    pg_replication_origin_drop pg_replication_origin_progress
    pg_replication_origin_session_is_setup pg_replication_origin_session_progress
    pg_replication_origin_session_reset pg_replication_origin_xact_reset
    pg_replication_origin_xact_setup pg_replication_slot_advance pg_restore_attribute_stats
    pg_restore_relation_stats pg_rotate_logfile pg_rotate_logfile_old
    pg_safe_snapshot_blocking_pids pg_sequence_last_value pg_show_all_file_settings
    pg_show_replication_origin_status pg_sleep pg_sleep_for pg_sleep_until
    pg_stat_clear_snapshot pg_stat_file pg_stat_force_next_flush pg_stat_get_backend_io
    pg_stat_get_backend_wal pg_stat_get_io pg_stat_get_recovery_prefetch
    pg_stat_get_xact_blocks_fetched pg_stat_get_xact_blocks_hit pg_stat_get_xact_function_calls
    pg_stat_get_xact_function_self_time pg_stat_get_xact_function_total_time
    pg_stat_get_xact_numscans pg_stat_get_xact_tuples_deleted pg_stat_get_xact_tuples_fetched
    pg_stat_get_xact_tuples_hot_updated pg_stat_get_xact_tuples_inserted
    pg_stat_get_xact_tuples_newpage_updated pg_stat_get_xact_tuples_returned
    pg_stat_get_xact_tuples_updated pg_stat_have_stats pg_stat_reset pg_stat_reset_backend_stats
    pg_stat_reset_replication_slot pg_stat_reset_shared pg_stat_reset_single_function_counters
    pg_stat_reset_single_table_counters pg_stat_reset_slru pg_stat_reset_subscription_stats
    pg_stop_making_pinned_objects pg_switch_wal pg_sync_replication_slots pg_table_size
    pg_tablespace_size pg_terminate_backend pg_total_relation_size pg_try_advisory_xact_lock
    pg_try_advisory_xact_lock_shared pg_wal_replay_pause pg_wal_replay_resume
    pg_wal_summary_contents pg_xact_commit_timestamp pg_xact_commit_timestamp_origin
    pg_xact_status plpgsql_call_handler plpgsql_inline_handler plpgsql_validator random
    random_normal ri_fkey_cascade_del ri_fkey_cascade_upd ri_fkey_check_ins ri_fkey_check_upd
    ri_fkey_noaction_del ri_fkey_noaction_upd ri_fkey_restrict_del ri_fkey_restrict_upd
    ri_fkey_setdefault_del ri_fkey_setdefault_upd ri_fkey_setnull_del ri_fkey_setnull_upd
    spghandler suppress_redundant_updates_trigger system timeofday tsvector_update_trigger
    tsvector_update_trigger_column txid_status unique_key_recheck uuidv4 uuidv7
    """
WRITING_FUNCTIONS = _names(
    """
    lo_creat lo_create lo_from_bytea lo_import lo_put lo_truncate lo_truncate64 lo_unlink
    lowrite pg_logical_emit_message
    """
)
"""They change data although their statement names no table."""
_LOCKS_AND_SLOTS = """
    pg_advisory_lock pg_advisory_lock_shared pg_try_advisory_lock pg_try_advisory_lock_shared
    pg_advisory_unlock pg_advisory_unlock_shared pg_advisory_unlock_all
    pg_create_logical_replication_slot pg_create_physical_replication_slot
    pg_copy_logical_replication_slot pg_copy_physical_replication_slot pg_drop_replication_slot
    """
FUNCTIONS = {
    **_all(Effect.NONE, _STATELESS_FUNCTIONS),
    **dict.fromkeys(WRITING_FUNCTIONS, Effect.NONE),
    **_all(Effect.MOVES, "set_config"),
    **_all(Effect.ASK, _LOCKS_AND_SLOTS),
    **_all(Effect.ENDS, "setseed pg_backup_start pg_replication_origin_session_setup"),
    **_all(Effect.RUNS_CODE, "query_to_xml query_to_xmlschema query_to_xml_and_xmlschema"),
    **_all(Effect.RUNS_CODE, "ts_rewrite ts_stat"),
    **_all(Effect.SEQUENCE, "nextval setval"),
}
"""The volatile built-in functions. The others cannot change a session."""
TABLE_READERS = _names(
    """
    table_to_xml table_to_xml_and_xmlschema schema_to_xml schema_to_xml_and_xmlschema
    database_to_xml database_to_xml_and_xmlschema
    """
)
"""They read tables that their statement names only in a string, or not at all."""
EXTENSION_FUNCTIONS = _all(Effect.ENDS, "dblink_connect dblink_connect_u isn_weak sepgsql_setcon")
"""After any other volatile function in C, the router reads what the server can list."""
UNDOING_FUNCTIONS = {
    b"pg_backup_stop": b"pg_backup_start",
    b"pg_replication_origin_session_reset": b"pg_replication_origin_session_setup",
}
"""Each of these removes the state that the other function has left."""

_MOVING_SETTINGS = """
    allow_in_place_tablespaces allow_system_table_mods application_name array_nulls
    backend_flush_after backslash_quote backtrace_functions bytea_output check_function_bodies
    client_connection_check_interval client_encoding client_min_messages commit_delay
    commit_siblings composite_type_mismatch
    compute_query_id constraint_exclusion cpu_index_tuple_cost cpu_operator_cost
    cpu_tuple_cost createrole_self_grant cursor_tuple_fraction datestyle deadlock_timeout
    debug_discard_caches debug_logical_replication_streaming debug_parallel_query
    debug_pretty_print debug_print_parse debug_print_plan debug_print_rewritten
    default_statistics_target default_table_access_method default_tablespace
    default_text_search_config default_toast_compression default_transaction_deferrable
    default_transaction_isolation default_transaction_read_only dynamic_library_path
    effective_cache_size effective_io_concurrency enable_async_append enable_bitmapscan
    enable_distinct_reordering enable_gathermerge enable_group_by_reordering enable_hashagg
    enable_hashjoin enable_incremental_sort enable_indexonlyscan enable_indexscan
    enable_material enable_memoize enable_mergejoin enable_nestloop enable_parallel_append
    enable_parallel_hash enable_partition_pruning enable_partitionwise_aggregate
    enable_partitionwise_join enable_presorted_aggregate enable_self_join_elimination
    enable_seqscan enable_sort enable_tidscan escape_string_warning event_triggers exit_on_error
    extension_control_path extension_destdir extra_float_digits file_copy_method
    force_parallel_mode from_collapse_limit geqo geqo_effort geqo_generations geqo_pool_size
    geqo_seed geqo_selection_bias geqo_threshold gin_fuzzy_search_limit gin_pending_list_limit
    hash_mem_multiplier icu_validation_level idle_in_transaction_session_timeout
    idle_session_timeout ignore_checksum_failure intervalstyle io_combine_limit jit
    jit_above_cost jit_dump_bitcode jit_expressions jit_inline_above_cost
    jit_optimize_above_cost jit_tuple_deforming join_collapse_limit lc_messages lc_monetary
    lc_numeric lc_time lo_compat_privileges local_preload_libraries lock_timeout log_duration
    log_error_verbosity log_executor_stats log_lock_failures log_lock_waits
    log_min_duration_sample log_min_duration_statement log_min_error_statement log_min_messages
    log_parameter_max_length log_parameter_max_length_on_error log_parser_stats
    log_planner_stats log_replication_commands log_statement log_statement_sample_rate
    log_statement_stats log_temp_files log_transaction_sample_rate logical_decoding_work_mem
    logical_replication_mode maintenance_io_concurrency maintenance_work_mem
    max_parallel_maintenance_workers max_parallel_workers max_parallel_workers_per_gather
    max_stack_depth md5_password_warnings min_parallel_index_scan_size
    min_parallel_table_scan_size output_plugin_libraries parallel_leader_participation
    parallel_setup_cost parallel_tuple_cost password_encryption plan_cache_mode
    quote_all_identifiers random_page_cost recursive_worktable_factor
    restrict_nonsystem_relation_kind role row_security scram_iterations search_path
    seq_page_cost session_authorization session_preload_libraries session_replication_role
    standard_conforming_strings statement_timeout stats_fetch_consistency synchronize_seqscans
    synchronous_commit tcp_keepalives_count tcp_keepalives_idle tcp_keepalives_interval
    tcp_user_timeout temp_buffers temp_file_limit temp_tablespaces timezone
    timezone_abbreviations trace_notify trace_sort track_activities track_cost_delay_timing
    track_counts track_functions track_io_timing track_wal_io_timing transaction_timeout
    transform_null_equals update_process_title vacuum_buffer_usage_limit vacuum_cost_delay
    vacuum_cost_limit vacuum_cost_page_dirty vacuum_cost_page_hit vacuum_cost_page_miss
    vacuum_failsafe_age vacuum_freeze_min_age vacuum_freeze_table_age
    vacuum_max_eager_freeze_failure_rate vacuum_multixact_failsafe_age
    vacuum_multixact_freeze_min_age vacuum_multixact_freeze_table_age vacuum_truncate
    wal_compression wal_consistency_checking wal_init_zero wal_recycle wal_sender_timeout
    wal_skip_threshold work_mem xmlbinary xmloption zero_damaged_pages
    """
SETTINGS = {
    **_all(Effect.MOVES, _MOVING_SETTINGS),
    **_all(Effect.NONE, "transaction_deferrable transaction_isolation transaction_read_only"),
    **_all(Effect.ENDS, "seed"),
}
"""The built-in settings that a session can change. All with a dot in their name move."""
REPORTED_LITERAL_SETTINGS = (
    *(b"client_encoding", b"standard_conforming_strings"),
    *(b"DateStyle", b"IntervalStyle", b"TimeZone"),
)
"""They decide how a statement's text is read, and the server tells the client their values."""
# These also decide how the text is read, but the server does not report them.
UNREPORTED_LITERAL_SETTINGS = _names(
    "array_nulls backslash_quote lc_monetary timezone_abbreviations transform_null_equals xmloption"
)

_OBJECTS = """
    ACCESS_METHOD AGGREGATE CAST COLLATION CONVERSION DATABASE DEFAULT_PRIVILEGES DOMAIN
    EVENT_TRIGGER EXTENSION FOREIGN_DATA_WRAPPER FOREIGN_TABLE FUNCTION INDEX LANGUAGE
    LARGE_OBJECT MATERIALIZED_VIEW OPERATOR OPERATOR_CLASS OPERATOR_FAMILY OWNED POLICY
    PROCEDURE PUBLICATION ROLE ROUTINE RULE SCHEMA SEQUENCE SERVER STATISTICS SUBSCRIPTION
    SYSTEM TABLE TABLESPACE TEXT_SEARCH_CONFIGURATION TEXT_SEARCH_CONFIGURATION_TABLE
    TEXT_SEARCH_DICTIONARY TEXT_SEARCH_PARSER TEXT_SEARCH_TEMPLATE TRANSFORM TRIGGER TYPE
    USER_MAPPING VIEW
    """
_STATELESS_COMMANDS = """
    ANALYZE BEGIN CHECKPOINT CLUSTER COMMENT COMMIT COMMIT_PREPARED COPY DELETE DISCARD_PLANS
    EXPLAIN FETCH GRANT GRANT_ROLE IMPORT_FOREIGN_SCHEMA INSERT LOCK_TABLE MERGE MOVE NOTIFY
    PREPARE_TRANSACTION REASSIGN_OWNED REFRESH_MATERIALIZED_VIEW REINDEX RELEASE REVOKE
    REVOKE_ROLE ROLLBACK ROLLBACK_PREPARED SAVEPOINT SECURITY_LABEL SELECT SET_CONSTRAINTS SHOW
    START_TRANSACTION TRUNCATE_TABLE UPDATE VACUUM
    """
_DEFINITIONS = " ".join(
    f"{verb}_{kind}" for verb in ("CREATE", "ALTER", "DROP") for kind in _OBJECTS.split()
)
_COMMANDS = {
    **_all(Effect.NONE, _STATELESS_COMMANDS),
    **_all(Effect.MOVES, "SET RESET PREPARE DEALLOCATE DEALLOCATE_ALL DISCARD_SEQUENCES"),
    **_all(Effect.ASK, "LISTEN UNLISTEN DECLARE_CURSOR CLOSE_CURSOR CLOSE_CURSOR_ALL"),
    **_all(Effect.ASK, "DISCARD_ALL DISCARD_TEMP CREATE_TABLE_AS SELECT_INTO " + _DEFINITIONS),
    **_all(Effect.RUNS_CODE, "DO CALL EXECUTE"),
    **_all(Effect.ENDS, "LOAD"),
}
COMMANDS = {tag.replace(b"_", b" "): effect for tag, effect in _COMMANDS.items()}
"""The kinds of statement, by the tag with which the server reports that it has run one.

Any of them may also call functions. A definition may concern a temporary object.
"""
