"""Lists what administrators have given one server by statements that the binary log leaves out.

These are plugins, `CREATE SERVER` entries, resource groups, and variables changed by `SET GLOBAL`.
A new primary would lack them, so each node publishes its list, and `cluster/left_behind.py`
compares them. Variables that primacy sets or that match the configuration are left out.
"""

import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress

import pymysql

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.drift import WATCHED, started_options
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.replication.records import EXTENSION, GLOBAL_VARIABLE, SERVER_OBJECT, LocalObject

OBJECTS_MAX = 20
"""Of each kind."""

_SHARED = (
    (EXTENSION, "SELECT name, '' FROM mysql.plugin"),
    (SERVER_OBJECT, "SELECT CONCAT('SERVER ', Server_name), CONCAT(Host, Db) FROM mysql.servers"),
)
_QUERIES = {
    "mariadb": (
        *_SHARED,
        (
            GLOBAL_VARIABLE,
            "SELECT LOWER(VARIABLE_NAME), GLOBAL_VALUE FROM information_schema.SYSTEM_VARIABLES"
            " WHERE GLOBAL_VALUE_ORIGIN = 'SQL' AND NOT GLOBAL_VALUE <=> DEFAULT_VALUE",
        ),
    ),
    "mysql": (
        *_SHARED,
        (EXTENSION, "SELECT component_urn, '' FROM mysql.component"),
        (
            SERVER_OBJECT,
            "SELECT CONCAT('RESOURCE GROUP ', RESOURCE_GROUP_NAME), ''"
            " FROM information_schema.RESOURCE_GROUPS WHERE RESOURCE_GROUP_NAME NOT IN"
            " ('USR_default', 'SYS_default', 'SYS_internal')",
        ),
        (
            GLOBAL_VARIABLE,
            "SELECT VARIABLE_NAME, VARIABLE_VALUE FROM performance_schema.global_variables"
            " JOIN performance_schema.variables_info USING (VARIABLE_NAME)"
            " WHERE VARIABLE_SOURCE = 'DYNAMIC'",
        ),
    ),
}
"""Each query returns a name and a definition."""
_SET_BY_AGENT = re.compile(
    r"""read_only | server_id | (binlog_)?expire_logs_\w+ | auto_increment_\w+ | offline_mode
    | innodb_(fast_shutdown|log_checkpoint_now|strict_mode) | max_binlog_size | log_warnings
    | (rpl_semi_sync|gtid|slave|replica|replicate|clone)_\w+""",
    re.VERBOSE,
)
_SPELLINGS = {"1": "on", "true": "on", "0": "off", "false": "off"}
"""A switch can be written in several ways."""


def read_first_values(connection: Connection, settings: MariaDbSettings) -> dict[str, str]:
    """Return MySQL's global variables, as a baseline for `read_local_objects`.

    MySQL marks a variable as changed even after a mere `SET SESSION`, so its value must differ too.
    """
    if settings.dialect.engine != "mysql":
        return {}
    variables = rows(connection, "SHOW GLOBAL VARIABLES")
    return {str(row["Variable_name"]): str(row["Value"]) for row in variables}


def read_local_objects(
    connection: Connection, settings: MariaDbSettings, first_values: Mapping[str, str]
) -> tuple[LocalObject, ...]:
    """List the objects, each with a checksum of its definition.

    A replica's object of the same name and definition can replace the primary's.
    """
    configured = started_options(settings) | dict(settings.further)

    def is_changed(name: str, text: str) -> bool:
        if WATCHED.fullmatch(name) or _SET_BY_AGENT.fullmatch(name):
            return False
        usual = (_normalised(each[name]) for each in (configured, first_values) if name in each)
        return _normalised(text) not in usual

    def read(kind: str, query: str) -> Iterator[LocalObject]:
        with suppress(pymysql.ProgrammingError):  # Loading a dump drops the system tables.
            for row in rows(connection, f"{query} ORDER BY 1"):
                name, text = map(str, row.values())
                if kind != GLOBAL_VARIABLE or is_changed(name, text):
                    yield LocalObject(kind, name, is_copy=True, checksum=zlib.crc32(text.encode()))

    queries = _QUERIES[settings.dialect.engine]
    return tuple(each for query in queries for each in list(read(*query))[:OBJECTS_MAX])


def _normalised(text: str) -> str:
    plain = text.strip("\"'").lower()
    return _SPELLINGS.get(plain, plain)
