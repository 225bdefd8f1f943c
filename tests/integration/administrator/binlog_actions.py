"""MariaDB and MySQL actions that use client programs, hold sessions open or control replication."""

import time
from contextlib import ExitStack, contextmanager, suppress

import pymysql
from tests.integration.administrator.administrator import Actions, becomes_true

shared, mariadb, mysql = Actions(), Actions(), Actions()


def actions_of(engine):
    return shared | {"mariadb": mariadb, "mysql": mysql}[engine]


@contextmanager
def held(admin, nodes, *statements):
    """Run statements on each node, in sessions that stay open."""
    with ExitStack() as sessions:
        for node in nodes:
            cursor = sessions.enter_context(admin.session(node))
            for statement in statements:
                cursor.execute(statement)
        yield


def primary(admin):
    return [admin.cluster.primary]


# ---- dumps


@shared.add()
def reload_everything(admin):
    with admin.ledger.paused():
        admin.load(admin.dump("--all-databases", "--single-transaction", "--routines", "--events"))


@shared.add(may_fail_over=True)
def reload_with_flush_after_switchover(admin):
    with admin.ledger.paused():
        dump = admin.dump("--all-databases", "--flush-privileges", "--lock-all-tables")
        assert admin.primacy("switchover").returncode == 0
        admin.load(dump)


@shared.add()
def reload_own_database(admin):
    admin.load(admin.dump("--add-drop-database", "--databases", "primacy", "shop"))


@shared.add()
def dump_a_replica(admin):
    option = "--dump-replica=2" if admin.is_mysql else "--dump-slave=2"
    admin.dump("--all-databases", "--single-transaction", option, node=admin.any_replica())


@mariadb.add()
def reload_users(admin):
    admin.load(admin.dump("--system=users", "--insert-ignore"))


# ---- locks


@shared.add()
def lock_own_tables(admin):
    tables = ("epochs", "heartbeat", "marker", "health")
    statement = "LOCK TABLES " + ", ".join(f"primacy.{name} WRITE" for name in tables)
    with held(admin, admin.cluster.nodes, statement):
        yield


@shared.add()
def lock_own_rows(admin):
    tables = ("health", "heartbeat", "marker", "epochs")
    locks = (f"SELECT * FROM primacy.{name} FOR UPDATE" for name in tables)
    with held(admin, admin.cluster.nodes, "BEGIN", *locks):
        yield


@shared.add()
def lock_accounts_table(admin):
    table = "mysql.user" if admin.is_mysql else "mysql.global_priv"
    with held(admin, admin.cluster.nodes, f"LOCK TABLES {table} WRITE"):
        yield


@shared.add(blocks_writes=True)
def read_lock_on_primary(admin):
    with held(admin, primary(admin), "FLUSH LOCAL TABLES WITH READ LOCK"):
        yield


@shared.add()
def read_lock_on_replicas(admin):
    with held(admin, admin.cluster.replicas, "FLUSH TABLES WITH READ LOCK"):
        yield


@mysql.add()
def backup_lock(admin):
    with held(admin, admin.cluster.nodes, "LOCK INSTANCE FOR BACKUP"):
        yield


@mariadb.add()
def backup_stage_on_replicas(admin):
    with held(admin, admin.cluster.replicas, "BACKUP STAGE START", "BACKUP STAGE BLOCK_COMMIT"):
        yield


@shared.add()
def reports_on_replicas(admin):
    with held(admin, admin.cluster.replicas, "BEGIN", "SELECT COUNT(*) FROM shop.orders"):
        admin.sql(f"ALTER TABLE shop.orders COMMENT = '{admin.rng.random()}'")
        yield


# ---- sessions


def _close(connection):
    with suppress(pymysql.Error):
        connection.close()


def _fill(admin, sessions, node, **login):
    with suppress(pymysql.OperationalError):
        for _ in range(200):
            connection = pymysql.connect(unix_socket=admin.socket(node), ssl_disabled=True, **login)
            sessions.callback(_close, connection)


@shared.add(blocks_writes=True)
def fill_connections(admin):
    admin.sql("CREATE USER IF NOT EXISTS first, second")
    time.sleep(1)
    with ExitStack() as sessions:
        for node in admin.cluster.nodes:
            for user in ("first", "second"):
                _fill(admin, sessions, node, user=user)
        yield


@shared.add()
def kill_the_agents_sessions(admin):
    query = "SELECT ID FROM information_schema.PROCESSLIST WHERE USER LIKE 'primacy\\_%'"
    for node in admin.cluster.nodes:
        with admin.session(node) as cursor:
            cursor.execute(query + " AND USER NOT LIKE '%repl%'")
            for (session,) in cursor.fetchall():
                with suppress(pymysql.OperationalError):
                    cursor.execute(f"KILL {session}")


@shared.add()
def drop_accounts_and_kill_sessions(admin):
    admin.sql("DROP USER primacy_admin@localhost, primacy_maintenance@localhost")
    kill_the_agents_sessions(admin)


# ---- roles of the servers


@shared.add()
def read_only_primary(admin):
    admin.sql("SET GLOBAL read_only = 1")


@shared.add()
def writable_replica(admin):
    admin.sql("SET GLOBAL read_only = 0", node=admin.any_replica())


@shared.add()
def no_semi_sync(admin):
    admin.sql(f"SET GLOBAL rpl_semi_sync_{'source' if admin.is_mysql else 'master'}_enabled = 0")


@shared.add()
def stop_replicas(admin):
    for node in admin.cluster.replicas:
        admin.sql("STOP REPLICA", node=node)


@shared.add()
def stop_appliers(admin):
    for node in admin.cluster.replicas:
        admin.sql("STOP REPLICA SQL_THREAD", node=node)
    yield


def _reconfigure(admin, node, *statements):
    """The agent restarts a stopped replica at once, so it can take a few attempts."""

    def attempt():
        with suppress(pymysql.OperationalError):
            return admin.sql("STOP REPLICA", *statements, node=node) is not None

    assert becomes_true(attempt)


@shared.add()
def reset_replica(admin):
    _reconfigure(admin, admin.any_replica(), "RESET REPLICA ALL")


@shared.add()
def delay_replicas(admin):
    delay = "MASTER TO MASTER" if not admin.is_mysql else "REPLICATION SOURCE TO SOURCE"
    for node in admin.cluster.replicas:
        _reconfigure(admin, node, f"CHANGE {delay}_DELAY = 3600", "START REPLICA")


@shared.add()
def filter_a_replica(admin):
    statement = "SET GLOBAL replicate_ignore_db = 'primacy_demo'"
    if admin.is_mysql:
        statement = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB = (primacy_demo)"
    _reconfigure(admin, admin.any_replica(), statement, "START REPLICA")


def _reset_log(admin, node):
    with suppress(pymysql.OperationalError):  # MariaDB refuses while replicas are reading.
        admin.sql("RESET BINARY LOGS AND GTIDS" if admin.is_mysql else "RESET MASTER", node=node)


@shared.add(may_fail_over=True)
def reset_log_of_primary(admin):
    _reset_log(admin, admin.cluster.primary)


@shared.add()
def reset_log_of_replica(admin):
    _reset_log(admin, admin.any_replica())


@shared.add(reports="writers")
def replicate_from_elsewhere(admin):
    statement = (
        "CHANGE MASTER 'old' TO MASTER_HOST = '127.0.0.1', MASTER_PORT = 1, MASTER_USER = 'u'"
    )
    if admin.is_mysql:
        statement = (
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = 1,"
            " SOURCE_USER = 'u' FOR CHANNEL 'old'"
        )
    admin.sql(statement)


@shared.add()
def scheduled_event(admin):
    admin.sql(
        "CREATE EVENT shop.tick ON SCHEDULE EVERY 1 SECOND"
        " DO INSERT INTO orders (note) VALUES ('')",
        "SET GLOBAL event_scheduler = ON",
    )
    yield
    admin.sql("DROP EVENT shop.tick")


# ---- plugins and storage engines


@mariadb.add(reports="writers")
def aria_table(admin):
    admin.sql(
        "SET SESSION enforce_storage_engine = NULL",
        "CREATE OR REPLACE TABLE shop.legacy (id INT PRIMARY KEY) ENGINE=Aria",
    )


@mariadb.add()
def password_policy(admin):
    for node in admin.cluster.nodes:
        admin.sql("INSTALL SONAME 'simple_password_check'", node=node)
    admin.sql("DROP USER primacy_admin@localhost, primacy_repl_a")
    yield
    for node in admin.cluster.nodes:
        admin.sql("UNINSTALL SONAME IF EXISTS 'simple_password_check'", node=node)


@mysql.add("password-policy")
def validate_password(admin):
    component = "COMPONENT 'file://component_validate_password'"
    for node in admin.cluster.nodes:
        admin.sql(f"INSTALL {component}", node=node)
    admin.sql("DROP USER primacy_admin@localhost, primacy_repl_a")
    yield
    for node in admin.cluster.nodes:
        with suppress(pymysql.OperationalError):
            admin.sql(f"UNINSTALL {component}", node=node)


@mysql.add()
def uninstall_plugins(admin):
    for plugin in ("clone", "rpl_semi_sync_source", "rpl_semi_sync_replica"):
        with suppress(pymysql.OperationalError):
            admin.sql(f"UNINSTALL PLUGIN {plugin}", node=admin.any_replica())


@mysql.add()
def set_persist(admin):
    for node in admin.cluster.nodes:
        admin.sql("SET PERSIST sync_binlog = 0", "SET PERSIST_ONLY read_only = OFF", node=node)


@mysql.add(blocks_writes=True)
def offline_mode(admin):
    admin.sql("SET GLOBAL offline_mode = ON")


@mysql.add()
def mandatory_role(admin):
    admin.sql("CREATE ROLE IF NOT EXISTS everyone")
    time.sleep(1)
    for node in admin.cluster.nodes:
        admin.sql(
            "SET GLOBAL mandatory_roles = everyone, GLOBAL activate_all_roles_on_login = 1",
            node=node,
        )
