"""Generates MariaDB's option file, part of which MySQL shares.

Each node has its own `tmpdir`, because a starting server deletes all `#sql*` files there, which
would crash another server that shares it.
"""

import re
from collections.abc import Mapping

from primacy.engines.mariadb.settings import EVENT_SCHEDULER, STRICT_MODE, MariaDbSettings
from primacy.engines.mariadb.tls import tls_options
from primacy.net.names import known

NEVER_MS = 18446744073709551615
"""The longest semi-synchronous timeout there is: 584 million years."""
RELAY_LOG_BYTES_MAX = 64 * 1024 * 1024
"""Applied relay logs are removed file by file: small files keep a salvage short."""
BINARY_LOG_BYTES_MAX = 256 * 1024 * 1024
DAY_S = 86400
APPLIED_BY_AGENT = frozenset({EVENT_SCHEDULER, "init_file"})
"""The configured variables that stay out of the option file.

The scheduler runs only on a primary, and a configured script follows the agent's own.
"""
SQL_MODE = "STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_AUTO_CREATE_USER"
"""The server's default mode without NO_ENGINE_SUBSTITUTION."""
LENIENT_APPLIER = f"SET@@{STRICT_MODE}=0"
"""The value of `init_slave`, which turns `innodb_strict_mode` off for the applier.

Only a serial applier runs `init_slave`, such as that of a link on a site's primary.
"""
PLAIN = re.compile(r"[\w.,:/+*%@=-]*")
"""Matches a value that needs no quotes in an option file, such as `64M` or `/var/lib/x`."""
ESCAPES = {"\\": "\\\\", '"': '\\"', "\r": "\\r", "\t": "\\t"}
OWN_CONNECTIONS = 10
"""Connections reserved for the agent and MariaDB's tools."""
PEER_CONNECTIONS = 4
"""Connections reserved per node: its receiver, one just killed, a history query, and the connection
that a semi-synchronous replica opens when it stops.
"""


Option = tuple[str, str, str]
"""A variable's name, its value, and a comment."""


def operator_options(variables: Mapping[str, str]) -> list[Option]:
    """Return the configured variables, except those that the agent applies itself."""
    return [
        (name, text, "from the configuration")
        for name, text in variables.items()
        if name not in APPLIED_BY_AGENT
    ]


def final_options(settings: MariaDbSettings) -> list[Option]:
    """Return the configured variables, and the options that override them."""
    options = operator_options(settings.further)
    options.append((STRICT_MODE, "OFF", "appliers accept what the primary did; a primary sets it"))
    # While either of these marker files exists, the server must not expire its binary logs.
    if settings.layout.log_hold.exists():
        options.append(("binlog_expire_logs_seconds", "0", "logs are purged once archived"))
    elif settings.layout.copy_hold.exists():
        options.append(("binlog_expire_logs_seconds", "0", "another node needs the logs"))
    return options


def server_config(settings: MariaDbSettings) -> str:
    """Return the text of the option file."""
    sections = [common_options(settings), _mariadb_options(settings), tls_options(settings)]
    return option_file("mariadbd", [*sections, final_options(settings)])


def option_file(group: str, sections: list[list[Option]]) -> str:
    """Format options, of which later ones override earlier ones."""
    head = "# Written by primacy at every start of the server. Changes made here are lost.\n"
    return f"{head}[{group}]\n" + "\n".join(option_lines(each) for each in sections if each)


def common_options(settings: MariaDbSettings) -> list[Option]:
    """Return the options that are the same for MariaDB and MySQL."""
    return [*_identity_options(settings), *_log_options(settings), *_resource_options(settings)]


def _identity_options(settings: MariaDbSettings) -> list[Option]:
    layout = settings.layout
    own_address = settings.peers[settings.node]
    # The host's last known IP address replaces its name, but only if there is exactly one,
    # because MariaDB and MySQL differ in how they bind several.
    bind_addresses = known(settings.bind_host).addresses
    return [
        ("datadir", str(layout.data), ""),
        ("socket", str(layout.socket), "used by the agent"),
        ("pid_file", str(layout.pid_file), ""),
        (
            "init_file",
            str(layout.start_file),
            "restores the agent's accounts if a dump replaced them",
        ),
        ("tmpdir", str(layout.temporary), "private: a starting server empties it"),
        ("log_error", str(layout.server_log), ""),
        ("bind_address", bind_addresses[0] if len(bind_addresses) == 1 else settings.bind_host, ""),
        ("port", str(settings.port), "applications and replicas"),
        ("report_host", own_address.host, "shown by SHOW SLAVE HOSTS"),
        ("report_port", str(own_address.port), ""),
        (
            "server_id",
            str(settings.server_id_of_start(0)),
            "from the node's permanent number",
        ),
        ("skip_name_resolve", "ON", "logins do not wait for DNS"),
    ]


def _log_options(settings: MariaDbSettings) -> list[Option]:
    return [
        ("log_bin", "binlog", ""),
        ("binlog_row_image", "FULL", "diverged rows can be saved and undone"),
        ("sync_binlog", "1", "a commit is on the disk before it is sent"),
        ("innodb_flush_log_at_trx_commit", "1", "and in the tables as well"),
        ("binlog_expire_logs_seconds", str(settings.log_days * DAY_S), "the default is never"),
        ("read_only", "ON", "only the agent enables writes"),
        ("relay_log", "relay", "a fixed name: survives a new host name"),
        ("relay_log_recovery", "OFF", "the relay log may hold the only copy of a commit"),
        ("sync_relay_log", "1", "relaxed if the replica's relay syncs, or it is silent"),
        ("max_relay_log_size", str(RELAY_LOG_BYTES_MAX), "a salvage reads little"),
        (EVENT_SCHEDULER, "OFF", "the agent switches it on while this node is primary"),
    ]


def _mariadb_options(settings: MariaDbSettings) -> list[Option]:
    return [
        ("proxy_protocol_networks", ",".join(settings.proxy_networks), "the router on this host"),
        ("gtid_domain_id", "0", "one primary, one domain: sequences order the log"),
        ("gtid_strict_mode", "ON", "without it a diverged server rejoins silently"),
        ("log_slave_updates", "ON", "any replica can be promoted"),
        ("binlog_format", settings.binlog_format, "only ROW allows a rewind"),
        ("max_binlog_size", str(BINARY_LOG_BYTES_MAX), "the end of the log is found quickly"),
        ("enforce_storage_engine", "InnoDB", "other engines diverge after a crash"),
        ("skip_symbolic_links", "ON", "ignores DATA DIRECTORY, whose files no copy would have"),
        ("sql_mode", SQL_MODE, "the default, but ENGINE=MyISAM becomes InnoDB and no error"),
        ("automatic_sp_privileges", "OFF", "replicas would grant what the primary does not"),
        ("performance_schema", "OFF", "memory and start time"),
        ("skip_slave_start", "ON", "a thread started too early throws the relay log away"),
        ("slave_net_timeout", "2", "a silent primary is noticed"),
        ("slave_parallel_threads", "8", "shorter catch-up; commits stay in order"),
        ("slave_parallel_mode", "optimistic", ""),
        ("init_slave", LENIENT_APPLIER, "for an applier that runs on a primary"),
        ("slave_run_triggers_for_rbr", "NO", "the log already has the effects of triggers"),
        ("slave_transaction_retries", "1000000", "a reader's row lock never stops the applier"),
        ("slave_exec_mode", "STRICT", "a conflict stops the applier, never skips a row"),
        ("rpl_semi_sync_slave_enabled", "OFF", "only a recorded member acknowledges"),
        ("rpl_semi_sync_master_enabled", "OFF", "the agent switches it on"),
        ("rpl_semi_sync_master_wait_point", "AFTER_SYNC", "rows are invisible until acknowledged"),
        ("rpl_semi_sync_master_timeout", str(NEVER_MS), "only the agent degrades, on record"),
        ("rpl_semi_sync_master_wait_no_slave", "ON", "commits wait even without a replica"),
        ("rpl_semi_sync_slave_kill_conn_timeout", "1", "the minimum; the agent closes it sooner"),
    ]


def _resource_options(settings: MariaDbSettings) -> list[Option]:
    connections = connections_max(settings)
    kept_free = reserved_connections(settings)
    return [
        ("innodb_buffer_pool_size", str(settings.buffer_pool_bytes), ""),
        ("innodb_buffer_pool_dump_at_shutdown", "OFF", "a stop is quick"),
        ("innodb_buffer_pool_load_at_startup", "OFF", ""),
        ("max_connections", str(connections), ""),
        (
            "max_user_connections",
            str(max(connections - kept_free, 1)),
            "leaves connections for the agent and the replicas",
        ),
        ("max_allowed_packet", "64M", "equal on all nodes, so every row can replicate"),
        ("character_set_server", "utf8mb4", ""),
    ]


def quoted(text: str) -> str:
    """Quote a value for an option file, unless it is plain or already quoted.

    Otherwise `#` would begin a comment, backslash escapes would be expanded, and surrounding quotes
    and spaces would be stripped.
    """
    if PLAIN.fullmatch(text) or (len(text) > 1 and text[0] == text[-1] and text[0] in "'\""):
        return text
    return '"' + "".join(ESCAPES.get(each, each) for each in text) + '"'


def reserved_connections(settings: MariaDbSettings) -> int:
    return OWN_CONNECTIONS + PEER_CONNECTIONS * len(settings.peers)


def connections_max(settings: MariaDbSettings) -> int:
    """Return the connection limit, preferring a configured `max_connections` variable."""
    configured = settings.further.get("max_connections", "")
    return int(configured) if configured.isdigit() else settings.connections_max


def option_lines(lines: list[Option]) -> str:
    return "".join(
        f"{name:38} = {quoted(value)}" + (f"  # {reason}" if reason else "") + "\n"
        for name, value, reason in lines
    )
