"""The server variables on which the replay of a binary log depends, for MariaDB and MySQL.

The server builds rows and indexes again as it replays, and runs the logged statements again. The
log carries only a few variables with each statement, so the archive records the others.
`tests/integration/backup/testdata/` lists all remaining variables, with the reason why they do not
count.

A test fails if an installed server has a variable that is in neither list.
"""

import re
from collections.abc import Iterator, Mapping

from primacy.codes import FindingCode
from primacy.engines.mariadb.option_names import bare, is_one_of
from primacy.model import Finding

ROUNDED_TO_MIN = 0.9
"""The server rounds sizes down to whole blocks, which leaves at least this share."""


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


STORED = _names("""
    aria_block_size aria_page_checksum character_set_server collation_server
    column_compression_threshold column_compression_zlib_level column_compression_zlib_strategy
    column_compression_zlib_wrap default_storage_engine default_tmp_storage_engine
    enforce_storage_engine ft_max_word_len ft_min_word_len innodb_checksum_algorithm
    innodb_compression_algorithm innodb_compression_default innodb_compression_level
    innodb_data_file_path innodb_default_row_format innodb_file_per_table innodb_fill_factor
    innodb_ft_enable_stopword innodb_ft_max_token_size innodb_ft_min_token_size
    innodb_ft_server_stopword_table innodb_ft_user_stopword_table
    innodb_instant_alter_column_allowed innodb_native_foreign_keys innodb_optimize_fulltext_only
    innodb_page_size innodb_stats_persistent lower_case_table_names myisam_block_size
    myisam_data_pointer_size mysql56_temporal_format ngram_token_size innodb_undo_tablespaces
    mhnsw_default_distance mhnsw_default_m
""")
"""These decide how tables and indexes are stored."""

MEANING = _names("""
    alter_algorithm authentication_policy automatic_sp_privileges block_encryption_mode
    caching_sha2_password_digest_rounds character_set_collations default_regex_flags
    default_week_format div_precision_increment explicit_defaults_for_timestamp ft_boolean_syntax
    ft_query_expansion_limit group_concat_max_len innodb_autoinc_lock_mode max_recursive_iterations
    max_sort_length old old_alter_table old_mode old_passwords partial_revokes password_history
    password_reuse_interval replica_type_conversions restrict_fk_on_non_standard_key
    slave_ddl_exec_mode slave_type_conversions standard_compliant_cte
    system_versioning_alter_history time_zone updatable_views_with_limit
    windowing_use_high_precision xa_detach_on_prepare mhnsw_ef_search innodb_ddl_buffer_size
""")
"""These decide what a logged statement or row does."""

LIMITS = _names("""
    cte_max_recursion_depth innodb_ft_cache_size innodb_ft_result_cache_limit
    innodb_ft_total_cache_size innodb_sort_buffer_size max_heap_table_size max_points_in_geometry
    max_sp_recursion_depth regexp_stack_limit regexp_time_limit sort_buffer_size
    temptable_max_mmap temptable_max_ram thread_stack tmp_disk_table_size
    max_tmp_session_space_usage max_tmp_total_space_usage
""")
"""With a lower value, a statement that succeeded on the primary can fail."""

RECORDED = STORED | MEANING | LIMITS
FOR_CLIENTS = _names("""
    auto_increment_increment auto_increment_offset autocommit completion_type default_time_zone
    lc_time_names sql_auto_is_null sql_generate_invisible_primary_key sql_mode
    sql_require_primary_key transaction_isolation
""")
"""No replay needs these options, but they decide what a restored cluster's clients get. The archive
records those that the configuration sets."""
ZONE = "system_time_zone"
"""Recorded as the name of the host's zone, which the time zone SYSTEM stands for."""

_FROM_CONFIGURATION = re.compile(
    r"(early_)?plugin_\w+|keyring_\w+|\w+_key_management\w*|provider_\w+|ft_stopword_file"
    r"|character_sets_dir|allow_suspicious_udfs|mecab_rc_file|aria_encrypt_tables"
    r"|default_table_encryption|innodb_(default_)?encrypt\w+|innodb_(redo|undo)_log_encrypt"
)
_PREPARED_WITH = ("innodb_page_size", "innodb_data_file_path", "innodb_undo_tablespaces")
# These accept values such as `Europe/Berlin` and `ibdata1:12M:autoextend`, and no other paths.
_ZONE_NAME = re.compile(r"[\w+-]{1,40}(/[\w+-]{1,40}){0,2}")
_DATA_FILES = re.compile(r"\w[\w.-]*:\w+(;\w[\w.-]*:\w+)*(:\w+)*")
OWN_LIBRARIES = ("auth_socket.so", "mysql_clone.so", "semisync_replica.so", "semisync_source.so")
"""The plugins that primacy loads into MySQL."""


def is_from_configuration(name: str) -> bool:
    """Whether an option names code or a file, or needs a plugin. No archive may supply those."""
    return bool(_FROM_CONFIGURATION.fullmatch(bare(name)))


def recorded_in(configured: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in configured.items() if is_one_of(name, RECORDED)}


def unquoted(text: str) -> str:
    """Remove the quotes around a value, as an option file does and the command line does not."""
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"" else text


def trusted(values: Mapping[str, str]) -> dict[str, str]:
    """Keep only what may be taken from an archive, whatever it contains."""
    allowed = {name: text for name, text in values.items() if name in RECORDED and "\0" not in text}
    if not _DATA_FILES.fullmatch(allowed.get("innodb_data_file_path", "")):
        allowed.pop("innodb_data_file_path", None)
    return allowed


def prepare_options(values: Mapping[str, str]) -> list[str]:
    """What `mariadb-backup --prepare` must be told, since `--no-defaults` hides it."""
    trusted_values = trusted({bare(name): unquoted(text) for name, text in values.items()})
    return [f"--{name}={trusted_values[name]}" for name in _PREPARED_WITH if name in trusted_values]


def environment(values: Mapping[str, str]) -> dict[str, str]:
    """Return the environment that gives a server the recorded time zone, if that is valid."""
    return {"TZ": zone} if _ZONE_NAME.fullmatch(zone := values.get(ZONE, "")) else {}


def reduced_variables(
    configured: Mapping[str, str], actual: Mapping[str, str]
) -> Iterator[Finding]:
    """Report the numbers that a server has reduced by more than rounding explains.

    It does so without an error, for example to fit its limit on open files.
    """
    for name, text in configured.items():
        size, value = re.fullmatch(r"(\d{1,20})([kmg]?)", text.lower()), actual.get(name, "")
        if size and value.isdecimal():
            wanted = int(size[1]) * 1024 ** " kmg".index(size[2] or " ")
            if 0 < int(value) < ROUNDED_TO_MIN * wanted:
                yield Finding(
                    "database",
                    "warning",
                    f"its server runs with {name} = {value} instead of {text}",
                    "Its log says why. Remove the cause, or configure the lower value.",
                    code=FindingCode.SETTING_REDUCED,
                    item=name,
                )
