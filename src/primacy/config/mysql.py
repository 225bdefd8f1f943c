"""The `[mysql]` section. Its rules are those of `[mariadb]`, with MySQL's variable names."""

from collections.abc import Iterable, Iterator

from primacy.config.mariadb import OWNED_SETTINGS, BinlogServer
from primacy.config.problems import Problem

NODE_NAME_MAX = 32 - len("primacy_repl_")
"""MySQL's user names have up to 32 characters, and each node has an account with this prefix."""
# The variables that primacy sets itself on MySQL, besides those that it sets on MariaDB.
_ALSO_OWNED = """
    binlog_encryption binlog_error_action binlog_order_commits disabled_storage_engines
    enforce_gtid_consistency gtid_mode init_file log_replica_updates persisted_globals_load
    plugin_load replica_exec_mode replica_net_timeout replica_preserve_commit_order
    replica_skip_errors skip_replica_start slave_preserve_commit_order sql_replica_skip_counter
    super_read_only
"""


class MySql(BinlogServer):
    """Settings of the MySQL engine."""

    section = "mysql"
    owned = OWNED_SETTINGS.union(_ALSO_OWNED.split()) - {"symbolic_links"}

    server: str = "mysqld"
    """Name or path of the server program. A name is looked up in `PATH`."""
    binlog: str = "mysqlbinlog"
    """Name or path of the program that reads binary logs. A name is first tried beside `server`."""


def node_name_problems(names: Iterable[str]) -> Iterator[Problem]:
    """Yield the node names that do not fit into the name of a replication account."""
    for name in names:
        if len(name) > NODE_NAME_MAX:
            rule = f"with MySQL, a data node's name has at most {NODE_NAME_MAX} characters"
            yield Problem(f"nodes.{name}", "", rule)
