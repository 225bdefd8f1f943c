"""The settings of one MySQL server, and the option file generated from them.

Replicas ignore changes to the server's own replication tables. A dump of all databases drops
`mysql.slave_worker_info`, for example, which would stop the applier that is using it.
"""

from dataclasses import dataclass
from pathlib import Path

from primacy.engines.mariadb import config_file as shared
from primacy.engines.mariadb.dialect import Dialect
from primacy.engines.mariadb.password_hashes import caching_sha2_hash
from primacy.engines.mariadb.settings import MariaDbSettings, Programs
from primacy.engines.mariadb.tls import tls_options

PLUGINS = "semisync_source.so;semisync_replica.so;mysql_clone.so;auth_socket.so"
PERMANENT_PLUGINS = ("rpl_semi_sync_source", "rpl_semi_sync_replica", "clone", "auth_socket")
DISABLED_ENGINES = "MyISAM,MRG_MyISAM,MEMORY,ARCHIVE,CSV,BLACKHOLE,FEDERATED"
SQL_MODE = (
    "ONLY_FULL_GROUP_BY,STRICT_TRANS_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO"
)
"""The server's default without NO_ENGINE_SUBSTITUTION."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MySqlSettings(MariaDbSettings):
    """One node's MySQL server. Of `programs`, only `server` and `binlog` are used."""

    program_names = Programs(server="mysqld", binlog="mysqlbinlog")
    dialect = Dialect(
        engine="mysql",
        source="source",
        replica="replica",
        accounts_table="mysql.user",
        password_hash=caching_sha2_hash,
        hash_clause="IDENTIFIED WITH caching_sha2_password AS",
        account_limits="MAX_USER_CONNECTIONS 1000",  # With 0, the global limit would apply.
        connection_admin="CONNECTION_ADMIN",
        all_channels="SHOW REPLICA STATUS",
        set_delay=(
            "STOP REPLICA SQL_THREAD",
            "CHANGE REPLICATION SOURCE TO SOURCE_DELAY = {}",
            "START REPLICA SQL_THREAD",
        ),
        local_tables=(
            *("mysql.slave_master_info", "mysql.slave_relay_log_info", "mysql.slave_worker_info"),
            *("mysql.gtid_executed", "mysql.innodb_index_stats", "mysql.innodb_table_stats"),
        ),
        reload_tls="ALTER INSTANCE RELOAD TLS",
    )

    def server_id_of_start(self, starts: int) -> int:
        """Return the same id for every start. The primary counts acknowledgements by server id,
        so a replica with a new one could acknowledge a commit twice."""
        del starts
        return MariaDbSettings.server_id_of_start(self, 0)


def replica_format(settings: MariaDbSettings) -> str:
    """Return the log format of a replica. In STATEMENT format it could not apply row events."""
    return "MIXED" if settings.binlog_format == "STATEMENT" else settings.binlog_format


def server_config(settings: MariaDbSettings) -> str:
    """Return the text of the option file. Each option has a name, a value and a comment."""
    mysql_options = [
        ("plugin_load_add", PLUGINS, ""),
        *((name, "FORCE_PLUS_PERMANENT", "cannot be uninstalled") for name in PERMANENT_PLUGINS),
        *(
            ("replicate_ignore_table", table, "a dump of all databases would stop the applier")
            for table in settings.dialect.local_tables
        ),
        ("mysqlx", "OFF", "a second SQL port would bypass the router"),
        ("persisted_globals_load", "OFF", "SET PERSIST would override this file"),
        ("gtid_mode", "ON", ""),
        ("enforce_gtid_consistency", "ON", ""),
        ("binlog_format", replica_format(settings), ""),
        ("max_binlog_size", "64M", "the end of the log is found quickly"),
        ("super_read_only", "OFF", "it would block the agent's health checks"),
        ("skip_replica_start", "ON", "only the agent starts replication"),
        ("replicate_same_server_id", "ON", "GTIDs already prevent loops"),
        ("replica_net_timeout", "2", "a silent primary is noticed"),
        ("innodb_parallel_read_threads", "1", "ALTER TABLE numbers the rows alike on all nodes"),
        ("replica_parallel_workers", "8", ""),
        ("replica_preserve_commit_order", "ON", "the applied transactions have no gaps"),
        ("replica_transaction_retries", "1000000", "a reader's row lock never stops the applier"),
        ("replica_exec_mode", "STRICT", "a conflict stops the applier"),
        ("rpl_semi_sync_source_wait_point", "AFTER_SYNC", "rows are invisible until acknowledged"),
        ("rpl_semi_sync_source_timeout", str(shared.NEVER_MS), "only the agent degrades"),
        ("rpl_semi_sync_source_wait_no_replica", "ON", "commits wait even without a replica"),
        ("disabled_storage_engines", DISABLED_ENGINES, "a clone copies only InnoDB"),
        ("sql_mode", SQL_MODE, "a disabled engine is replaced by InnoDB"),
        ("max_connect_errors", "4294967295", "all clients have the router's address"),
    ]
    if not Path("/var/lib/mysql-files").exists():
        mysql_options.append(("secure_file_priv", "NULL", "a packaged server needs that folder"))
    sections = [shared.common_options(settings), mysql_options, tls_options(settings)]
    return shared.option_file("mysqld", [*sections, shared.final_options(settings)])
