"""Resets server variables that the guarantees depend on after a `SET GLOBAL` changed them.

The required values are those of the option file with which the server was started. `server_id`
differs at each start, so it only has to lie in this node's range. A linked site is recognised by an
ID above `SERVER_ID_BASE`, from which its own GTID domain follows. Nothing is reset there while a
link holds its lock, since it may be changing those variables on purpose.
"""

import re
from collections.abc import Callable, Mapping

import pymysql

from primacy.engines.mariadb.config_file import LENIENT_APPLIER
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import SERVER_IDS_PER_NODE, MariaDbSettings
from primacy.engines.mariadb.sites.identity import LINKS_LOCK, SERVER_ID_BASE

_AS_SELECTED = {"ON": "1", "OFF": "0"}
"""SELECT shows a switch as a number."""


WATCHED = re.compile(
    r"""binlog_(format|row_image) | gtid_(domain_id|strict_mode|mode) | enforce_gtid_consistency
    | innodb_flush_log_at_trx_commit | proxy_protocol_networks | require_secure_transport
    | super_read_only | rpl_semi_sync_(master|source)_(timeout|wait_point|wait_no_\w+)
    | sync_(binlog|relay_log)
    | (slave|replica)_(exec_mode|net_timeout|run_triggers_for_rbr|preserve_commit_order)""",
    re.VERBOSE,
)
"""The variables of the option file that `SET GLOBAL` can change and that the agent resets."""
_DEFAULTS = {
    "mariadb": {
        "init_slave": "",
        "replicate_events_marked_for_skip": "REPLICATE",
        "tx_read_only": "OFF",
    },
    "mysql": {
        "binlog_error_action": "ABORT_SERVER",
        "binlog_order_commits": "ON",
        "init_replica": "",
        "transaction_read_only": "OFF",
    },
}
"""Variables that must keep the server's default, unless the configuration sets them."""


def started_options(settings: MariaDbSettings) -> dict[str, str]:
    """Return the `name = value` lines of the option file that the server was started with."""
    text = settings.layout.config_file.read_text(encoding="utf-8")
    return dict(re.findall(r"^(\w+) += (\S*)", text, re.MULTILINE))


def required_variables(connection: Connection, settings: MariaDbSettings) -> dict[str, str]:
    """Return the watched values with which the server was started.

    They come from its option file, since `settings` can be newer during a rolling restart.
    """
    options = started_options(settings)
    defaults = {"require_secure_transport": "OFF", **_DEFAULTS[settings.dialect.engine]}
    required = {name: value for name, value in defaults.items() if name not in options}
    required |= {name: value for name, value in options.items() if WATCHED.fullmatch(name)}
    # The next two are required only if they have primacy's value, and not one of the user's.
    if options.get("enforce_storage_engine") == "InnoDB":
        required["enforce_storage_engine"] = "InnoDB"
    if options.get("init_slave") == LENIENT_APPLIER:
        required["init_slave"] = LENIENT_APPLIER
    if required.get("binlog_format") != settings.binlog_format:  # MySQL switches it with the role.
        required.pop("binlog_format", None)
    if settings.network.client_tls and not settings.network.requires_tls:
        required.pop("require_secure_transport", None)  # Replicas connect either way.
    supported = {str(row["Variable_name"]) for row in rows(connection, "SHOW GLOBAL VARIABLES")}
    required = {name: value for name, value in required.items() if name in supported}
    # The default is the largest value, which means no limit.
    required["sql_select_limit"] = options.get("sql_select_limit", str(2**64 - 1))
    return {**required, "server_id": options.get("server_id", "0")}


def repair_drift(
    connection: Connection,
    required: Mapping[str, str],
    ack_switch: str,
    receives_directly: Callable[[], bool],
) -> list[str]:
    """Reset each variable that differs from `required`, and describe what was done.

    `sync_relay_log` is required only while the variable `ack_switch` is on, and the receiver does
    not use the acknowledgement relay. Both variables are read in one statement because the agent
    changes them too.
    """
    columns = ", ".join(f"@@global.{name} AS {name}" for name in (*required, ack_switch))
    actual = rows(connection, f"SELECT {columns}, IS_USED_LOCK('{LINKS_LOCK}') AS is_linking")[0]
    server_id = int(str(actual["server_id"]))
    required = dict(required)
    # This is positive only at a linked site, which has another server ID and domain by design.
    site_domain = server_id - SERVER_ID_BASE
    node_number = int(required["server_id"]) // SERVER_IDS_PER_NODE
    is_in_range = server_id // SERVER_IDS_PER_NODE == node_number  # Each start has another id.
    if site_domain > 0 or is_in_range:
        del required["server_id"]
    if site_domain > 0 and "gtid_domain_id" in required:
        required = {} if actual["is_linking"] else {**required, "gtid_domain_id": str(site_domain)}
    reports = []
    for name, wanted in required.items():
        current = "" if actual[name] is None else str(actual[name])
        # Any `sql_select_limit` is allowed except 0, at which no replica can connect.
        is_exempt = name == "sql_select_limit" and current != "0"
        if is_exempt or current in (wanted, _AS_SELECTED.get(wanted)):
            continue
        if name == "sync_relay_log" and not (actual[ack_switch] and receives_directly()):
            continue
        outcome = f"it was reset to {wanted!r}"
        try:
            rows(connection, f"SET GLOBAL {name} = %s", int(wanted) if wanted.isdigit() else wanted)
        except pymysql.MySQLError as error:
            if not connection.open:
                raise
            outcome = f"it cannot be reset ({error.args[-1]}), so restart this node's database"
        reports.append(f"{name} was changed to {current!r}, which breaks the guarantees; {outcome}")
    return reports
