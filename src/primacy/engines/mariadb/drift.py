"""Resets server variables that the guarantees depend on after a `SET GLOBAL` changed them."""

import re
from collections.abc import Mapping

import pymysql

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import LINKS_LOCK, SERVER_ID_BASE

_AS_SELECTED = {"ON": "1", "OFF": "0"}


WATCHED = re.compile(
    r"""binlog_(format|row_image) | gtid_(domain_id|strict_mode) | innodb_flush_log_at_trx_commit
    | proxy_protocol_networks | replicate_ignore_table | require_secure_transport | super_read_only
    | rpl_semi_sync_(master|source)_(timeout|wait_point|wait_no_\w+) | sync_(binlog|relay_log)
    | (slave|replica)_(exec_mode|net_timeout|run_triggers_for_rbr|preserve_commit_order)""",
    re.VERBOSE,
)
"""The variables of the option file that `SET GLOBAL` can change and that the agent resets."""
_FILTERS = ("do_db", "ignore_db", "do_table", "wild_do_table", "wild_ignore_table")


def required_variables(settings: MariaDbSettings) -> dict[str, str]:
    """Return the watched values with which the server was started. The agent's own settings can
    be newer, during a rolling restart."""
    text = settings.layout.config_file.read_text(encoding="utf-8")
    lines = re.findall(r"^(\w+) += (\S*)", text, re.MULTILINE)
    required = {name: value for name, value in lines if WATCHED.fullmatch(name)}
    if settings.dialect.engine == "mariadb":
        required |= {f"replicate_{each}": "" for each in _FILTERS}
    if required.get("binlog_format") != settings.binlog_format:  # MySQL switches it with the role.
        required.pop("binlog_format", None)
    if not settings.network.requires_tls:
        required.pop("require_secure_transport", None)
    return required


def repair_drift(connection: Connection, required: Mapping[str, str], ack_switch: str) -> list[str]:
    """Reset each variable that differs from `required`, and describe what was done.

    `sync_relay_log` is required only while the variable `ack_switch` is on. Both are read in one
    statement because the agent changes them too.
    """
    columns = ", ".join(f"@@global.{name} AS {name}" for name in (*required, ack_switch))
    site = f"@@global.server_id AS server_id, IS_USED_LOCK('{LINKS_LOCK}') AS is_linking"
    actual = rows(connection, f"SELECT {columns}, {site}")[0]
    if (domain := int(str(actual["server_id"])) - SERVER_ID_BASE) > 0 and required:
        required = {} if actual["is_linking"] else {**required, "gtid_domain_id": str(domain)}
    reports = []
    for name, wanted in required.items():
        found = "" if actual[name] is None else str(actual[name])
        is_exempt = name == "sync_relay_log" and not actual[ack_switch]
        if is_exempt or found in (wanted, _AS_SELECTED.get(wanted)):
            continue
        outcome = f"it was reset to {wanted!r}"
        try:
            rows(connection, f"SET GLOBAL {name} = %s", int(wanted) if wanted.isdigit() else wanted)
        except pymysql.MySQLError as error:
            if not connection.open:
                raise
            outcome = f"it cannot be reset ({error.args[-1]}), so restart this node's database"
        reports.append(f"{name} was changed to {found!r}, which breaks the guarantees; {outcome}")
    return reports
