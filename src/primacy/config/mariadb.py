"""The `[mariadb]` section, and the rules for the server variables in it.

These rules need no server. The installed server checks names and values separately, when a file
is checked or applied.
"""

import re
from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from primacy.config.base import Section
from primacy.config.problems import Problem
from primacy.engines.mariadb.option_names import bare, is_one_of, normalised, switch_value

OWNED_SETTINGS = frozenset(
    """
    aria_log_dir_path bind_address binlog_directory binlog_do_db binlog_format binlog_ignore_db
    binlog_row_image binlog_storage_engine datadir debug_no_sync encrypt_binlog gtid_domain_id
    gtid_strict_mode init_rpl_role innodb_buffer_pool_size innodb_data_home_dir
    innodb_flush_log_at_trx_commit innodb_log_group_home_dir innodb_undo_directory log_basename
    log_bin log_bin_index log_error log_slave_updates master_info_file pid_file port
    proxy_protocol_networks read_only relay_log relay_log_index relay_log_info_file
    relay_log_recovery report_host report_port server_id skip_grant_tables skip_slave_start
    slave_exec_mode slave_net_timeout slave_run_triggers_for_rbr slave_skip_errors socket
    symbolic_links sync_binlog sync_relay_log tmpdir user wsrep_on
    """.split()  # noqa: SIM905 - a list of words is easier to read than 40 quoted lines.
)
"""Variables that the guarantees depend on, or that other configuration keys set."""

# All variables with these prefixes are refused like `OWNED_SETTINGS`.
_OWNED_FAMILIES = ("rpl_semi_sync_", "replicate_")
_SET_BY_TLS = ("ssl_ca", "ssl_cert", "ssl_key", "require_secure_transport")
_CHOOSE_ENGINE = ("default_storage_engine", "enforce_storage_engine")
_NOT_TRANSACTIONAL = frozenset(
    {"myisam", "mrg_myisam", "merge", "aria", "memory", "heap", "csv", "archive", "blackhole"}
)
_INTERPRETED = ("event_scheduler", "max_connections")
"""The agent reads these too, so they must be written under their full names."""


class BinlogServer(Section):
    """The settings that the MariaDB and MySQL engines share."""

    section: ClassVar[str]
    owned: ClassVar[frozenset[str]] = OWNED_SETTINGS

    user: str = "mysql"
    """Operating-system user of the server when primacy runs as root."""
    clone_mb_s: Annotated[int, Field(ge=0, le=100_000)] = 200
    """Rate limit in MB/s when a replica is cloned from the primary; 0 means no limit."""
    innodb_buffer_pool_mb: Annotated[int, Field(ge=16)] = 128
    """Size of the InnoDB buffer pool. If the key is absent, `cluster.cache_size` applies."""
    binlog_format: Literal["row", "mixed", "statement"] = "row"
    """How changes are logged. A node with diverged statements is cloned instead of rewound."""
    accept_replica_divergence: bool = False
    """Allow `binlog_format = "statement"`, with which replicas can silently get different data."""
    settings: dict[str, str | int | bool] = {}
    """Additional server variables. Those on which safety depends are refused."""

    @property
    def variables(self) -> dict[str, str]:
        """`settings` with normalised names, as text."""
        return {normalised(name): str(value) for name, value in self.settings.items()}

    @property
    def has_certificate(self) -> bool:
        return any(is_one_of(name, ["ssl_cert"]) for name in self.settings)

    def problems(self, *, has_tls: bool = False) -> Iterator[Problem]:
        """Yield every setting that must not be used as it is written."""
        if self.binlog_format == "statement" and not self.accept_replica_divergence:
            rule = (
                "a statement with UUID(), or LIMIT without ORDER BY, gives each replica different"
                ' data without an error. Use "mixed", or set accept_replica_divergence = true'
            )
            yield Problem(f"{self.section}.binlog_format", repr(self.binlog_format), rule)
        for key, value in self.settings.items():
            if rule := _broken_rule(normalised(key), str(value), self.owned):
                yield Problem(f"{self.section}.settings.{key}", repr(value), rule)
            elif has_tls and is_one_of(key, _SET_BY_TLS):
                rule = "the [tls] section sets this variable: leave it out"
                yield Problem(f"{self.section}.settings.{key}", repr(value), rule)


class MariaDb(BinlogServer):
    """Settings of the MariaDB engine."""

    section = "mariadb"

    server: str = "mariadbd"
    """Name or path of the server program."""
    install_db: str = "mariadb-install-db"
    """Name or path of the program that initialises a data directory."""
    backup: str = "mariadb-backup"
    """Name or path of the program that copies a running server. `mbstream` is found beside it."""
    binlog: str = "mariadb-binlog"
    """Name or path of the program that reads binary logs."""
    client: str = "mariadb"
    """Name or path of the command-line client."""


def _broken_rule(name: str, value: str, owned: frozenset[str]) -> str:
    """Return the rule that a variable breaks, or an empty string.

    The server also accepts a name that is abbreviated or has a prefix such as `loose_`. `is_one_of`
    and `bare` allow for that.
    """
    if not re.fullmatch(r"[a-z0-9_]+", name) or "\n" in value:
        return "not the name of a variable with a value on one line"
    if is_one_of(name, owned) or bare(name).startswith(_OWNED_FAMILIES):
        return "primacy sets this one itself because its guarantees depend on it: leave it out"
    for full in _INTERPRETED:
        if name != full and is_one_of(name, [full]):
            return f"write this variable as {full}"
    if name == "event_scheduler" and switch_value(value) is None:
        return 'must be "ON" or "OFF"'
    if is_one_of(name, _CHOOSE_ENGINE) and value.strip(" '\"").lower() in _NOT_TRANSACTIONAL:
        return "a crash or a copy can lose the rows of such tables: use InnoDB"
    if is_one_of(name, ["init_connect"]) and "sql_log_bin" in value.lower():
        return "sql_log_bin would keep the clients' writes from the replicas: leave it out"
    return ""
