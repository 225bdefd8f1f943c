"""Checks whether a MariaDB or MySQL server can be adopted. They only read from the server.

The nodes copy the server's files and then follow its binary log. So the versions and file formats
must match, and the log must carry every write. A finding blocks the adoption unless it says
otherwise. A wrong engine, version or account is reported alone.
"""

import json
import re
import time
from collections.abc import Iterator, Mapping

from primacy.engines.mariadb.config_file import SQL_MODE
from primacy.engines.mariadb.connection import Connection, is_mariadb, rows, value
from primacy.engines.mariadb.data_checks import (
    RESERVED_NAME,
    SYSTEM_SCHEMAS,
    Table,
    not_innodb,
    outside,
)
from primacy.engines.mariadb.inexact_logging import versioned_by_transaction
from primacy.engines.mariadb.installation import Version, parse_version
from primacy.engines.mysql.settings import SQL_MODE as MYSQL_SQL_MODE
from primacy.operations.adoption.api import Finding, about

_USER_TABLES = (
    "SELECT table_schema, table_name FROM information_schema.tables"
    f" WHERE table_schema NOT IN {SYSTEM_SCHEMAS}"
)
_WITHOUT_KEY = (
    "table_type = 'BASE TABLE' AND (table_schema, table_name) NOT IN"
    " (SELECT table_schema, table_name FROM information_schema.statistics WHERE non_unique = 0)"
)
_OUTSIDE_ON_MARIADB = """
SELECT DISTINCT CONVERT(BINARY SUBSTRING_INDEX(name, '/', 1) USING filename) AS db,
  CONVERT(BINARY SUBSTRING_INDEX(SUBSTRING_INDEX(name, '/', -1), '#', 1) USING filename) AS name
FROM information_schema.innodb_sys_tablespaces WHERE name LIKE '%/%' AND filename LIKE '/%'"""
"""Lists the tables whose files are outside the data directory. It avoids the column CREATE_OPTIONS,
for which MariaDB would open every view and call users' functions."""
SYSTEM_USERS = r"^(root|mysql|mysql[.].*|mariadb[.]sys|debian-sys-maint)$"
_MYSQL_PRIVILEGES = {"SELECT", "PROCESS", "SUPER", "EVENT", "REPLICATION SLAVE", "BACKUP_ADMIN"}
# The cluster's defaults. A source that differs in the file format cannot be copied, and one that
# differs in behaviour would give its clients other results after the cutover.
_FILE_FORMAT = {
    "lower_case_table_names": "0",
    "innodb_page_size": "16384",
    "innodb_data_file_path": "ibdata1:12M:autoextend",
}
_BEHAVIOUR = {
    "character_set_server": "utf8mb4",
    "time_zone": "SYSTEM",
    "tx_isolation": "REPEATABLE-READ",
    "transaction_isolation": "REPEATABLE-READ",
    "auto_increment_increment": "1",
    "auto_increment_offset": "1",
    "autocommit": "ON",
    "block_encryption_mode": "aes-128-ecb",
    "default_week_format": "0",
    "div_precision_increment": "4",
    "innodb_ft_enable_stopword": "ON",
    "innodb_ft_min_token_size": "3",
    "lc_time_names": "en_US",
    "ngram_token_size": "2",
}
_DEFAULT_COLLATION = (
    "SELECT default_collate_name FROM information_schema.character_sets"
    " WHERE character_set_name = @@global.character_set_server"
)
# The variables that have another name in an option file.
_OPTION_NAMES = {"time_zone": "default_time_zone", "tx_isolation": "transaction_isolation"}


def column(connection: Connection, sql: str, *arguments: object) -> list[str]:
    """Return the first column of a query's rows as text."""
    return [str(next(iter(row.values()))) for row in rows(connection, sql, *arguments)]


def findings(
    connection: Connection, engine: str, installed: Version | None, configured: Mapping[str, str]
) -> Iterator[Finding]:
    """Yield the obstacles and warnings for the source on `connection`.

    `installed` is the version of the cluster's server, and `configured` its variables.
    """
    variable_rows = rows(connection, "SHOW GLOBAL VARIABLES")
    variables = {str(row["Variable_name"]): str(row["Value"]) for row in variable_rows}
    version = variables["version"]
    source_engine = "mariadb" if "MariaDB" in version else "mysql"
    grants = " ".join(each for each in column(connection, "SHOW GRANTS") if " ON *.* " in each)
    has_privileges = engine == "mysql" and all(each in grants for each in _MYSQL_PRIVILEGES)
    if source_engine != engine:
        yield Finding(f"the source is version {version}", f"Begin its URL with {source_engine}://.")
    elif installed and (parse_version(version) or ())[:2] != installed[:2]:
        yield Finding(
            f"the source is version {version}, and this host has {installed[0]}.{installed[1]}",
            f"Upgrade the source, or set {engine}.server to a program of the same series.",
        )
    elif not has_privileges and "ALL PRIVILEGES" not in grants:
        yield Finding("the account lacks privileges", "Use an account that has ALL ON *.*.")
    else:
        yield from _replication(connection, engine, variables)
        yield from (_mysql(connection, variables) if engine == "mysql" else _mariadb(connection))
        yield from _contents(connection)
        yield from _settings(connection, engine, variables, configured)


def _replication(
    connection: Connection, engine: str, variables: Mapping[str, str]
) -> Iterator[Finding]:
    is_mysql = engine == "mysql"
    log_format = variables["binlog_format"]
    if variables["log_bin"] != "ON":
        yield Finding("the binary log is off", "Set log_bin on the source and restart it.")
    if log_format == "STATEMENT" or (is_mysql and log_format != "ROW"):
        remedy = "Run SET GLOBAL binlog_format = ROW, and have all clients reconnect."
        yield Finding(f"binlog_format is {log_format}", remedy)
    logs = rows(connection, "SHOW BINARY LOG STATUS" if is_mysql else "SHOW MASTER STATUS")
    if any(row["Binlog_Do_DB"] or row["Binlog_Ignore_DB"] for row in logs):
        remedy = "Remove binlog_do_db and binlog_ignore_db, and restart the source."
        yield Finding("the binary log omits some databases", remedy)
    if rows(connection, "SHOW REPLICA STATUS" if is_mysql else "SHOW ALL SLAVES STATUS"):
        yield Finding("the source is a replica", "Adopt its primary, or run RESET REPLICA ALL.")
    if variables.get("wsrep_on") == "ON" or variables.get("group_replication_group_name"):
        yield Finding("the source is part of a cluster", "Make it a standalone server first.")


def _mariadb(connection: Connection) -> Iterator[Finding]:
    """Report the accounts that `read_only` would not stop, if there are any."""
    read_only_admin = 1 << 33  # The bit of this privilege in an account's `access` mask.
    query = (
        "SELECT IF(Host = '', QUOTE(User), CONCAT(QUOTE(User), '@', QUOTE(Host)))"
        " FROM mysql.global_priv WHERE CAST(JSON_VALUE(Priv, '$.access') AS UNSIGNED) & %s"
        " AND User NOT RLIKE %s AND User <> %s"
    )
    own_user = str(value(connection, "SELECT CURRENT_USER()")).rpartition("@")[0]
    yield from about(
        column(connection, query, read_only_admin, SYSTEM_USERS, own_user),
        "these accounts could still write to the source after the cutover",
        "Run REVOKE READ_ONLY ADMIN ON *.* FROM each of them.",
    )
    yield Finding(
        "read_only does not stop root or the account in the URL",
        "Make sure that no application uses them.",
        is_blocking=False,
    )


def _mysql(connection: Connection, variables: Mapping[str, str]) -> Iterator[Finding]:
    if variables["gtid_mode"] != "ON":
        yield Finding("GTIDs are off", "Set enforce_gtid_consistency and gtid_mode to ON.")
    if "clone_buffer_size" not in variables:
        remedy = "Run INSTALL PLUGIN clone SONAME 'mysql_clone.so'."
        yield Finding("the clone plugin is not installed", remedy)
    query = "SELECT path FROM information_schema.innodb_datafiles WHERE path LIKE '/%.ibd'"
    yield from about(
        column(connection, query), "these files are outside the data directory", "Move them there."
    )


def _contents(connection: Connection) -> Iterator[Finding]:
    """Check the source's tables and accounts."""

    def tables(query: str) -> list[Table]:
        found = rows(connection, f"{query} ORDER BY 1, 2")
        return [Table(*map(str, row.values())) for row in found]

    with_directory = f"{_USER_TABLES} AND create_options LIKE '%DATA DIRECTORY%'"
    has_reserved_name = column(connection, "SHOW DATABASES LIKE 'primacy'")
    for each in (
        *([RESERVED_NAME] if has_reserved_name else []),
        *not_innodb(tables(f"{_USER_TABLES} AND engine <> 'InnoDB'")),
        *outside(tables(_OUTSIDE_ON_MARIADB if is_mariadb(connection) else with_directory)),
        *(versioned_by_transaction(connection) if is_mariadb(connection) else []),
    ):
        yield Finding(each.problem, each.remedy)
    yield from about(
        list(map(str, tables(f"{_USER_TABLES} AND {_WITHOUT_KEY}"))),
        "these tables have no primary key, so their changes replicate slowly",
        "Add a primary key.",
        is_blocking=False,
    )
    accounts = rows(
        connection, "SELECT User, Host FROM mysql.user WHERE User NOT RLIKE %s", SYSTEM_USERS
    )
    # A host name has a letter and, unlike an IPv6 address, no colon.
    by_host_name = [row for row in accounts if re.fullmatch(r"[^:]*[a-z][^:]*", str(row["Host"]))]
    yield from about(
        [f"{row['User']}@{row['Host']}" for row in by_host_name],
        "the cluster does not resolve host names, so these accounts cannot log in over TCP",
        "Create accounts for an address pattern or for '%'.",
        is_blocking=False,
    )


def _settings(
    connection: Connection, engine: str, variables: Mapping[str, str], configured: Mapping[str, str]
) -> Iterator[Finding]:
    """Compare the variables that matter most to the files and to applications."""
    defaults = {**_FILE_FORMAT, **_BEHAVIOUR}
    defaults["sql_mode"] = MYSQL_SQL_MODE if engine == "mysql" else SQL_MODE
    defaults["group_concat_max_len"] = "1024" if engine == "mysql" else "1048576"
    defaults["collation_server"] = str(value(connection, _DEFAULT_COLLATION))
    if column(connection, "SELECT 1 FROM information_schema.events WHERE status = 'ENABLED'"):
        # The scheduler's setting matters only if there are events.
        defaults["event_scheduler"] = "OFF"
    for name, default in defaults.items():
        option = _OPTION_NAMES.get(name, name)
        actual = variables.get(name, default).removesuffix(",NO_ENGINE_SUBSTITUTION")
        if actual != default and option not in configured:
            yield Finding(
                f"{name} is {actual!r} on the source and {default!r} in the cluster",
                f"Set {engine}.settings.{option} = {json.dumps(actual)}"
                + ("." if name in _FILE_FORMAT else f", or {json.dumps(default)} to change it."),
            )
    zone, follows_host = variables["system_time_zone"], variables["time_zone"] == "SYSTEM"
    if follows_host and zone not in time.tzname and "default_time_zone" not in configured:
        yield Finding(
            f"the source uses its host's time zone, {zone}, and this host has {time.tzname[0]}",
            f'Set {engine}.settings.default_time_zone to the source\'s zone, or to "SYSTEM" to'
            " change it.",
        )
