"""PostgreSQL actions that use client programs, hold sessions open or act on several nodes."""

import shutil
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import psycopg
import tomlkit
from tests.integration.administrator.administrator import Actions, becomes_true
from tests.integration.administrator.checks import check_writable

actions = Actions()


def on_every_node(admin, *statements):
    """A promotion or a rewind ends a node's sessions, and a reset can hide the server's notice."""

    def has_run(node):
        try:
            admin.sql(*statements, node=node)
        except psycopg.OperationalError as error:
            if error.sqlstate not in (None, psycopg.errors.AdminShutdown.sqlstate):
                raise
            return False
        return True

    for node in admin.cluster.nodes:
        assert becomes_true(partial(has_run, node))


# ---- dumps and restores


@actions.add()
def restore_clean(admin):
    dump = admin.scratch / "postgres.dump"
    admin.tool("pg_dump", "-Fc", "-f", dump, database="postgres")
    options = ("--clean", "--if-exists", "--single-transaction")
    admin.tool("pg_restore", *options, dump, database="postgres")


@actions.add()
def restore_in_parallel(admin):
    dump = admin.scratch / "app.dump"
    shutil.rmtree(dump, ignore_errors=True)
    admin.tool("pg_dump", "-Fd", "-j2", "-f", dump)
    admin.tool("pg_restore", "--clean", "--create", "-j2", dump, database="postgres")


@actions.add()
def reload_globals(admin):
    _reload_dumpall(admin, "--globals-only")


@actions.add()
def reload_dumpall_clean(admin):
    with admin.ledger.paused():
        _reload_dumpall(admin, "--clean", "--if-exists")


def _reload_dumpall(admin, *options):
    dump = admin.scratch / "all.sql"
    admin.tool("pg_dumpall", *options, "-f", dump)
    admin.tool("psql", "-Xqf", dump, database="postgres")


@actions.add()
def base_backup(admin):
    copy, login = admin.scratch / "base", _replication_login(admin)
    admin.program(admin.path("pg_basebackup"), *login, "-D", copy, "-c", "fast", "-N")
    shutil.rmtree(copy)


def _replication_login(admin):
    """Only the superuser on the Unix socket may replicate under the default access rules."""
    config, node = admin.cluster.config, admin.cluster.primary
    sockets = config.state_dir(node) / "run" / "postgresql"
    return "-h", sockets, "-p", str(config.node(node).database_port), "-U", "postgres"


@actions.add()
def unfinished_backup(admin):
    with admin.session() as session:
        session.execute("SELECT pg_backup_start('nightly', true)")
        yield


@actions.add()
def maintenance_programs(admin):
    for name in ("vacuumdb", "reindexdb", "clusterdb"):
        admin.program(admin.path(name), "--all", "--maintenance-db", admin.login())


@actions.add()
def drop_postgres(admin):
    admin.sql("DROP DATABASE postgres WITH (FORCE)")
    yield
    with suppress(psycopg.errors.DuplicateDatabase):
        admin.sql("CREATE DATABASE postgres")


# ---- locks


def lock(name, tables, database="postgres", **traits):
    @actions.add(name, **traits)
    def run(admin):
        with admin.session(database=database) as session:
            session.execute(f"BEGIN; LOCK TABLE {tables}")
            yield


lock("lock-heartbeat", "primacy.heartbeat")
lock("lock-ledger", "demo_writes", "primacy_demo", blocks_writes=True)
lock("lock-subscriptions", "pg_subscription, pg_replication_origin")
lock("lock-catalog", "pg_class, pg_proc, pg_namespace")
lock("lock-roles", "pg_authid, pg_db_role_setting", blocks_writes=True)
lock("lock-databases", "pg_database", blocks_writes=True)


@actions.add()
def lock_heartbeat_row(admin):
    with admin.session(database="postgres") as session:
        session.execute("BEGIN; SELECT FROM primacy.heartbeat FOR UPDATE")
        yield


@actions.add()
def prepare_with_heartbeat_locked(admin):
    """The lock survives restarts and failovers."""
    admin.sql("BEGIN; LOCK primacy.heartbeat; PREPARE TRANSACTION 'lock'", database="postgres")
    yield
    admin.sql("ROLLBACK PREPARED 'lock'", database="postgres")


@actions.add()
def forbid_ddl(admin):
    """An event trigger that freezes the schema must not keep primacy from repairing its own."""
    admin.sql(
        "CREATE OR REPLACE FUNCTION frozen() RETURNS event_trigger LANGUAGE plpgsql"
        " AS $$ BEGIN RAISE 'the schema is frozen'; END $$",
        "BEGIN; DROP SCHEMA primacy CASCADE;"
        " CREATE EVENT TRIGGER frozen ON ddl_command_start EXECUTE FUNCTION frozen(); COMMIT",
        database="postgres",
    )
    yield
    admin.sql("DROP EVENT TRIGGER frozen", database="postgres")


@actions.add()
def reports_on_replicas(admin):
    """Replay waits for the reports, for as long as `max_standby_streaming_delay` allows."""
    with ExitStack() as stack:
        for node in admin.cluster.replicas:
            session = stack.enter_context(admin.session(node))
            session.execute("BEGIN; SELECT count(*) FROM orders")
        admin.sql("ALTER TABLE orders ALTER note SET DEFAULT ''")
        yield


# ---- connections


@contextmanager
def _all_connections(admin, nodes):
    logins = [admin.login(node) for node in nodes]
    with ExitStack() as stack:
        for login in logins:
            with suppress(psycopg.OperationalError):
                while True:
                    stack.callback(psycopg.connect(login).close)
        yield


@actions.add(blocks_writes=True)
def fill_primary(admin):
    with _all_connections(admin, [admin.cluster.primary]):
        yield


@actions.add(blocks_writes=True)
def fill_every_node(admin):
    with _all_connections(admin, admin.cluster.nodes):
        yield


@actions.add()
def kill_idle_sessions(admin):
    """A script that ends or cancels the sessions of others, again and again."""
    with admin.session() as session:
        for function in ("pg_terminate_backend", "pg_cancel_backend") * 15:
            session.execute(
                f"SELECT {function}(pid) FROM pg_stat_activity"
                " WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
            )
            time.sleep(0.2)


# ---- settings of the server


def alter_system(name, parameter, value, **traits):
    @actions.add(name, **traits)
    def run(admin):
        with suppress(psycopg.errors.FeatureNotSupported):  # Disabled from version 17 on.
            on_every_node(admin, f"ALTER SYSTEM SET {parameter} = '{value}'", RELOAD)
        yield
        with suppress(psycopg.errors.FeatureNotSupported):
            on_every_node(admin, f"ALTER SYSTEM RESET {parameter}", RELOAD)


RELOAD = "SELECT pg_reload_conf()"
alter_system("system-no-standbys", "synchronous_standby_names", "")
alter_system("system-no-upstream", "primary_conninfo", "")
alter_system("system-apply-delay", "recovery_min_apply_delay", "1h")
alter_system("system-port", "port", "1")
alter_system("system-wal-level", "wal_level", "minimal")
alter_system("system-no-senders", "max_wal_senders", "0")
alter_system("system-no-slots", "max_replication_slots", "0")
alter_system("system-huge-pages", "huge_pages", "on")
alter_system("system-missing-library", "shared_preload_libraries", "missing")
alter_system("system-no-tracking", "track_activities", "off")
alter_system("system-log-everything", "log_statement", "all")
alter_system("system-quiet-log", "log_min_messages", "panic")
alter_system("system-read-only", "default_transaction_read_only", "on", blocks_writes=True)


@contextmanager
def _applied(admin, settings):
    """Apply server settings, yield the command's result, and apply the previous file again."""
    old, new = admin.scratch / "old.toml", admin.scratch / "new.toml"
    shutil.copy(admin.cluster.config_path, old)
    tree = tomlkit.parse(old.read_text())
    tree["postgresql"]["settings"].update(settings)
    new.write_text(tomlkit.dumps(tree))
    yield admin.primacy("config", "apply", str(new), "--timeout", "40")
    check_writable(admin)
    done = admin.primacy("config", "apply", str(old))
    assert done.returncode == 0, done.stderr


@actions.add(may_fail_over=True)
def apply_logging(admin):
    with _applied(admin, {"event_source": "app", "log_destination": "csvlog,jsonlog"}) as done:
        assert done.returncode == 0, done.stderr
        yield


@actions.add(may_fail_over=True)
def apply_bad_setting(admin):
    with _applied(admin, {"huge_pages": "on", "shared_buffers": "900GB"}) as done:
        assert done.returncode != 0
        yield


# ---- replication


@actions.add()
def pause_replay(admin):
    for node in admin.cluster.replicas:
        admin.sql("SELECT pg_wal_replay_pause()", node=node)
    yield
    on_every_node(admin, "SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()")


@actions.add()
def promote_replica(admin):
    with suppress(psycopg.OperationalError):  # The agent may stop the server at once.
        admin.sql("SELECT pg_promote(false)", node=admin.any_replica())


@actions.add()
def drop_slots(admin):
    def is_dropped():
        with suppress(psycopg.errors.ObjectInUse):
            admin.sql(
                "SELECT pg_terminate_backend(active_pid, 1000), pg_drop_replication_slot(slot_name)"
                " FROM pg_replication_slots"
            )
            return True

    assert becomes_true(is_dropped)


@actions.add()
def use_up_slots(admin):
    for node in admin.cluster.nodes:
        admin.sql(
            "SELECT pg_create_physical_replication_slot('spare_' || n) FROM generate_series(1,"
            " current_setting('max_replication_slots')::int"
            " - (SELECT count(*) FROM pg_replication_slots)) n",
            node=node,
        )
    yield
    _drop_slots_named(admin, "spare")


@actions.add()
def logical_slot(admin):
    admin.sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
    yield
    _drop_slots_named(admin, "feed")


def _drop_slots_named(admin, prefix):
    on_every_node(
        admin,
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
        f" WHERE starts_with(slot_name, '{prefix}')",
    )


@actions.add()
def receive_wal(admin):
    folder = admin.scratch / "wal"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    argv = [admin.path("pg_receivewal"), *_replication_login(admin), "--synchronous", "-D", folder]
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as receiver:
        try:
            yield
        finally:
            receiver.kill()


@actions.add()
def disabled_subscription(admin):
    admin.sql(
        "CREATE SUBSCRIPTION later CONNECTION 'dbname=app' PUBLICATION orders"
        " WITH (connect = false, slot_name = NONE)"
    )
    yield
    admin.sql("DROP SUBSCRIPTION later")


def stop_server(name, mode, choose):
    @actions.add(name, may_fail_over=True)
    def run(admin):
        node = choose(admin)
        ((pgdata,),) = admin.sql("SHOW data_directory", node=node)
        owner = (admin.cluster.config.state_dir(node) / "data" / "pgdata").owner()
        admin.program(admin.path("pg_ctl"), "stop", "-W", "-m", mode, "-D", pgdata, user=owner)


for mode in ("smart", "fast", "immediate"):
    stop_server(f"stop-primary-{mode}", mode, lambda admin: admin.cluster.primary)
stop_server("stop-replica-smart", "smart", lambda admin: admin.any_replica())
