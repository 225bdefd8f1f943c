"""MariaDB and MySQL actions that consist of statements."""

from contextlib import suppress

import pymysql
from tests.integration.administrator.administrator import Actions

AGENT = "primacy_admin@localhost, primacy_maintenance@localhost"
NODES = "primacy_repl_a, primacy_repl_b, primacy_repl_c"
EVERY = [*AGENT.split(", "), *NODES.split(", ")]

ON_PRIMARY = {
    "drop-database": ["DROP DATABASE primacy"],
    "drop-epochs": ["DROP TABLE primacy.epochs"],
    "empty-tables": [
        f"DELETE FROM primacy.{name}" for name in ("epochs", "heartbeat", "marker", "health")
    ],
    "foreign-epochs": ["REPLACE INTO primacy.epochs VALUES (1, 'x', 7), (4000, 'y', 2)"],
    "alter-tables": [
        "ALTER TABLE primacy.epochs DROP COLUMN node",
        "ALTER TABLE primacy.heartbeat CHANGE n beats BIGINT",
        "ALTER TABLE primacy.health ADD CHECK (n >= 0), MODIFY n VARCHAR(30)",
        "RENAME TABLE primacy.marker TO shop.marker",
        "DROP TABLE shop.marker",
    ],
    "triggers": [
        f"CREATE TRIGGER primacy.no_{name} BEFORE {verb} ON primacy.{name} FOR EACH ROW"
        " SIGNAL SQLSTATE '45000'"
        for name, verb in (("epochs", "INSERT"), ("health", "UPDATE"), ("marker", "UPDATE"))
    ],
    "view-for-table": [
        "DROP TABLE primacy.heartbeat",
        "CREATE VIEW primacy.heartbeat AS SELECT 1 AS id, 'x' AS n",
    ],
    "drop-accounts": [f"DROP USER {AGENT}, {NODES}"],
    "revoke-all": [f"REVOKE ALL PRIVILEGES, GRANT OPTION FROM {AGENT}, {NODES}"],
    "revoke-process": [f"REVOKE PROCESS, SUPER, RELOAD ON *.* FROM {AGENT}"],
    "change-passwords": [f"ALTER USER {each} IDENTIFIED BY 'Rotated-123'" for each in EVERY],
    "expire-passwords": [f"ALTER USER {each} PASSWORD EXPIRE" for each in EVERY],
    "lock-accounts": [f"ALTER USER {each} ACCOUNT LOCK" for each in EVERY],
    "limit-accounts": [
        f"ALTER USER {each} REQUIRE SSL WITH MAX_QUERIES_PER_HOUR 5 MAX_USER_CONNECTIONS 1"
        for each in EVERY
    ],
    "rename-account": [
        "RENAME USER primacy_maintenance@localhost TO former@localhost",
        "DROP USER former@localhost",
    ],
    "maintain-tables": [
        f"{verb} TABLE shop.orders, primacy.heartbeat, primacy.epochs, primacy_demo.writes"
        for verb in ("OPTIMIZE", "ANALYZE", "CHECK")
    ],
    "other-engines": [
        statement
        for engine in ("MyISAM", "MEMORY", "CSV")
        for statement in (
            f"CREATE TABLE shop.other (id INT NOT NULL) ENGINE={engine}",
            "INSERT INTO shop.other VALUES (1)",
            "DROP TABLE shop.other",
        )
    ],
}
ON_EVERY_NODE = {
    "flush": ["FLUSH PRIVILEGES", "FLUSH TABLES", "FLUSH LOGS"],
    "purge-logs": ["FLUSH BINARY LOGS", "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"],
}
VARIABLES = {
    "weak-syncs": {"sync_binlog": 0, "innodb_flush_log_at_trx_commit": 0, "sync_relay_log": 0},
    "sql-mode": {"sql_mode": "ANSI,NO_BACKSLASH_ESCAPES,TRADITIONAL,ONLY_FULL_GROUP_BY"},
    "session-defaults": {
        "sql_safe_updates": 1,
        "completion_type": "RELEASE",
        "lock_wait_timeout": 1,
    },
    "password-lifetime": {"default_password_lifetime": 1},
    "server-id": {"server_id": 7},
    "statement-format": {"binlog_format": "STATEMENT"},
    "scheduler": {"event_scheduler": "ON"},
}
BLOCKING_VARIABLES = {
    "select-limits": {"sql_select_limit": 0, "max_join_size": 1},
    "init-connect": {"init_connect": "CALL nowhere.nothing()"},
    "idle-timeout": {"wait_timeout": 1},
    "few-connections": {"max_connections": 10},
    "one-connection-each": {"max_user_connections": 1},
}
"""These can also keep the application from writing."""

ONLY = {
    "mariadb": (
        {
            "delete-accounts": [
                "DELETE FROM mysql.global_priv WHERE User LIKE 'primacy%'",
                "FLUSH PRIVILEGES",
            ],
            "drop-grant-table": ["DROP TABLE mysql.procs_priv"],
        },
        {
            "statement-timeout": {"max_statement_time": 0.000001},
            "oracle-mode": {"sql_mode": "ORACLE"},
            "read-only-default": {"tx_read_only": 1},
            "semi-sync-timeout": {"rpl_semi_sync_master_timeout": 1},
            "init-replica": {"init_slave": "CALL nowhere.nothing()"},
            "other-domain": {"gtid_domain_id": 5},
        },
    ),
    "mysql": (
        {
            "delete-accounts": [
                "DELETE FROM mysql.user WHERE User LIKE 'primacy%'",
                "FLUSH PRIVILEGES",
            ],
            "drop-grant-table": ["DROP TABLE mysql.procs_priv"],
            "read-only-database": ["ALTER DATABASE primacy READ ONLY = 1"],
        },
        {
            "statement-timeout": {"max_execution_time": 1},
            "read-only-default": {"transaction_read_only": 1},
            "semi-sync-timeout": {"rpl_semi_sync_source_timeout": 1},
            "init-replica": {"init_replica": "CALL nowhere.nothing()"},
            "super-read-only": {"super_read_only": 1},
            "password-history": {"password_history": 5, "password_require_current": 1},
            "secure-transport": {"require_secure_transport": 1},
        },
    ),
}
RESET_BY_AGENT = ("sync_", "innodb_flush", "rpl_", "gtid_", "binlog_", "server_id", "super_")
FORMAT_IS_IN_USE = 3747
"""MySQL refuses to change `binlog_format` on a replica whose applier is running."""


def on_primary(statements):
    return lambda admin: admin.sql(*statements)


def on_every_node(statements):
    return lambda admin: [admin.sql(*statements, node=node) for node in admin.cluster.nodes]


def with_variables(variables):
    def run(admin):
        before = {}
        for node in admin.cluster.nodes:
            with admin.session(node) as cursor:
                for name, value in variables.items():
                    cursor.execute(f"SELECT @@global.{name}")
                    before[name] = cursor.fetchone()[0]
                    try:
                        cursor.execute(f"SET GLOBAL {name} = %s", (value,))
                    except pymysql.OperationalError as error:
                        if error.args[0] != FORMAT_IS_IN_USE:
                            raise
        yield
        for node in admin.cluster.nodes:
            with admin.session(node) as cursor:
                for name, value in before.items():
                    if not name.startswith(RESET_BY_AGENT):
                        with suppress(pymysql.OperationalError):
                            cursor.execute(f"SET GLOBAL {name} = %s", (value,))

    return run


def no_autocommit(admin):
    """The ledger rests, because its driver believes MySQL's greeting that autocommit is on."""
    with admin.ledger.paused():
        yield from with_variables({"autocommit": 0})(admin)


def actions_of(engine):
    actions, (statements, variables) = Actions(), ONLY[engine]
    for name, each in (ON_PRIMARY | statements).items():
        actions.add(name)(on_primary(each))
    for name, each in ON_EVERY_NODE.items():
        actions.add(name)(on_every_node(each))
    for name, each in (VARIABLES | BLOCKING_VARIABLES | variables).items():
        blocks = name in BLOCKING_VARIABLES or name == "statement-timeout"
        actions.add(name, blocks_writes=blocks)(with_variables(each))
    actions.add(blocks_writes=True)(no_autocommit)
    return actions
