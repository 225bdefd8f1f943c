"""PostgreSQL actions that are a few statements on the primary, and the statements to undo them.

What concerns only primacy's own objects is not undone, because primacy has to repair it.
"""

from tests.integration.administrator.administrator import Actions

actions = Actions()
RECONNECT = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE datname = 'postgres' AND backend_type = 'client backend'"
)


def change(name, *statements, undo=(), database="app", **traits):
    @actions.add(name, **traits)
    def run(admin):
        admin.sql(*statements, database=database)
        yield
        admin.sql(*([undo] if isinstance(undo, str) else undo))


def damage(name, *statements, **traits):
    @actions.add(name, **traits)
    def run(admin):
        admin.sql(*statements, database="postgres")
        yield
        admin.check_heartbeat()


def for_each(query, template):
    """Return a block that runs `template`, a format(), for each value that `query` returns."""
    return (
        f"DO $do$ DECLARE v text; BEGIN FOR v IN {query} LOOP"
        f" EXECUTE format($f${template}$f$, v); END LOOP; END $do$"
    )


def for_own_roles(template):
    return for_each(r"SELECT rolname FROM pg_roles WHERE rolname LIKE 'primacy\_%'", template)


# ---- primacy's schema

HEARTBEAT = "primacy.heartbeat"
damage("drop-schema", "DROP SCHEMA primacy CASCADE")
damage("rename-schema", "DROP SCHEMA IF EXISTS old CASCADE", "ALTER SCHEMA primacy RENAME TO old")
damage("drop-heartbeat", f"DROP TABLE {HEARTBEAT}")
damage("truncate-heartbeat", f"TRUNCATE {HEARTBEAT}")
damage("extra-heartbeat-row", f"INSERT INTO {HEARTBEAT} VALUES (2, 0) ON CONFLICT DO NOTHING")
damage("overflow-heartbeat", f"UPDATE {HEARTBEAT} SET number = 9223372036854775807")
damage("drop-heartbeat-column", f"ALTER TABLE {HEARTBEAT} DROP COLUMN number")
damage("retype-heartbeat", f"ALTER TABLE {HEARTBEAT} ALTER number TYPE text")
damage("unlogged-heartbeat", f"ALTER TABLE {HEARTBEAT} SET UNLOGGED")
damage("constrain-heartbeat", f"ALTER TABLE {HEARTBEAT} ADD CHECK (number < 0) NOT VALID")
damage(
    "heartbeat-trigger",
    "CREATE OR REPLACE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql"
    " AS $$ BEGIN RAISE 'the audit table is missing'; END $$",
    f"CREATE OR REPLACE TRIGGER audit BEFORE INSERT OR UPDATE ON {HEARTBEAT}"
    " FOR EACH ROW EXECUTE FUNCTION audit()",
)
damage(
    "heartbeat-view",
    f"DROP TABLE {HEARTBEAT}",
    f"CREATE VIEW {HEARTBEAT} AS SELECT 1 AS id, 1::bigint AS number",
)
damage(
    "publish-all-tables",
    "DROP PUBLICATION IF EXISTS everything",
    "CREATE PUBLICATION everything FOR ALL TABLES",
    f"ALTER TABLE {HEARTBEAT} REPLICA IDENTITY NOTHING",
)

# ---- databases

change(
    "close-postgres",
    "ALTER DATABASE postgres ALLOW_CONNECTIONS false",
    RECONNECT,
    undo="ALTER DATABASE postgres ALLOW_CONNECTIONS true",
)
change(
    "close-template1",
    "ALTER DATABASE template1 ALLOW_CONNECTIONS false",
    undo="ALTER DATABASE template1 ALLOW_CONNECTIONS true",
)
change(
    "limit-postgres",
    "ALTER DATABASE postgres CONNECTION LIMIT 0",
    "REVOKE ALL ON DATABASE postgres FROM PUBLIC",
    undo=("ALTER DATABASE postgres CONNECTION LIMIT -1",),
)
change("copy-template", "CREATE DATABASE copy", undo="DROP DATABASE copy")
change(
    "copy-template-files",
    "CREATE DATABASE copy TEMPLATE template0 STRATEGY file_copy ENCODING LATIN1 LOCALE 'C'",
    undo="DROP DATABASE copy",
)

# ---- roles and privileges

change("roles-nologin", for_own_roles("ALTER ROLE %I NOLOGIN"))
change("roles-unprivileged", for_own_roles("ALTER ROLE %I NOSUPERUSER NOREPLICATION"))
change("roles-new-password", for_own_roles("ALTER ROLE %I PASSWORD 'rotated'"))
change("roles-expired", for_own_roles("ALTER ROLE %I VALID UNTIL '2001-01-01'"))
change("roles-limited", for_own_roles("ALTER ROLE %I CONNECTION LIMIT 0"))
change("roles-dropped", for_own_roles("DROP ROLE %I"))
change("roles-impatient", for_own_roles("ALTER ROLE %I SET statement_timeout = 1"))
change(
    "role-renamed",
    "ALTER ROLE primacy_agent RENAME TO former_agent",
    undo="DROP ROLE former_agent",
)
change("superuser-password", "ALTER ROLE postgres PASSWORD 'new' VALID UNTIL '2001-01-01'")
change("superuser-nologin", "ALTER ROLE postgres NOLOGIN", undo="ALTER ROLE postgres LOGIN")
change(
    "superuser-renamed",
    "ALTER ROLE postgres RENAME TO boss",
    undo=for_each(
        "SELECT rolname FROM pg_roles WHERE oid = 10 AND to_regrole('postgres') IS NULL",
        "ALTER ROLE %I RENAME TO postgres",
    ),
)
damage(
    "revoke-catalogs",
    "REVOKE ALL ON ALL TABLES IN SCHEMA pg_catalog FROM PUBLIC",
    "REVOKE ALL ON SCHEMA public, primacy FROM PUBLIC",
)

# ---- defaults of roles and databases

DEFAULTS = {
    "statement_timeout": "1",
    "lock_timeout": "1",
    "idle_session_timeout": "1",
    "idle_in_transaction_session_timeout": "1",
    "default_transaction_read_only": "on",
    "default_transaction_isolation": "serializable",
    "search_path": "nowhere",
    "role": "app",
    "session_replication_role": "replica",
    "session_preload_libraries": "missing",
    "client_encoding": "SJIS",
    "DateStyle": "German",
    "IntervalStyle": "iso_8601",
    "bytea_output": "escape",
    "standard_conforming_strings": "off",
    "array_nulls": "off",
    "client_min_messages": "debug5",
    "exit_on_error": "on",
    "temp_file_limit": "0",
}
for parameter, value in DEFAULTS.items():
    change(
        f"default-{parameter.lower().replace('_', '-')}",
        f"ALTER ROLE postgres SET {parameter} = '{value}'",
        f"ALTER DATABASE postgres SET {parameter} = '{value}'",
        RECONNECT,
        undo=("ALTER ROLE postgres RESET ALL", "ALTER DATABASE postgres RESET ALL"),
    )
change(
    "all-roles-read-only",
    "ALTER ROLE ALL SET default_transaction_read_only = on",
    undo="ALTER ROLE ALL RESET ALL",
    blocks_writes=True,
)
for name, scope in (("role", "ROLE demo"), ("database", "DATABASE primacy_demo")):
    change(
        f"{name}-weakens-commits",
        f"ALTER {scope} SET synchronous_commit = off",
        reports="writers",
    )

# ---- maintenance and schema changes

damage("vacuum-full-catalogs", "VACUUM (FULL, FREEZE, ANALYZE)")
damage("reindex-catalogs", "REINDEX SYSTEM postgres", "REINDEX SCHEMA CONCURRENTLY primacy")
change(
    "rewrite-ledger",
    "CLUSTER demo_writes USING demo_writes_pkey",
    "REINDEX TABLE CONCURRENTLY demo_writes",
    database="primacy_demo",
)
change("checkpoint", "CHECKPOINT", "SELECT pg_switch_wal()", "SELECT pg_create_restore_point('p')")
change(
    "reset-statistics",
    "SELECT pg_stat_reset(), pg_stat_reset_shared('archiver'), pg_stat_reset_shared('wal')",
    "SELECT pg_stat_reset_replication_slot(NULL), pg_reload_conf()",
)
change(
    "bulk-load",
    "CREATE TABLE bulk AS SELECT n, repeat('x', 500) FROM generate_series(1, 100000) n",
    undo="DROP TABLE bulk",
)
change(
    "unlogged-table",
    "CREATE UNLOGGED TABLE cache AS SELECT * FROM orders",
    undo=("ALTER TABLE cache SET LOGGED", "DROP TABLE cache"),
)
change(
    "many-tables",
    "CREATE SCHEMA many",
    for_each("SELECT generate_series(1, 1000)", "CREATE TABLE many.t%s (n int)"),
    undo="DROP SCHEMA many CASCADE",
)
change(
    "in-place-tablespace",
    "SET allow_in_place_tablespaces = on",
    "CREATE TABLESPACE fast LOCATION ''",
    "ALTER TABLE orders SET TABLESPACE fast",
    undo=("ALTER TABLE orders SET TABLESPACE pg_default", "DROP TABLESPACE fast"),
)
damage(
    "extensions",
    for_each(
        "SELECT unnest(ARRAY['citext', 'hstore', 'intarray', 'pg_stat_statements', 'amcheck'])",
        "CREATE EXTENSION IF NOT EXISTS %I",
    ),
)
change(
    "prepared-transaction",
    "BEGIN; UPDATE orders SET note = 'held' WHERE id = 1; PREPARE TRANSACTION 'held'",
    undo="COMMIT PREPARED 'held'",
)

# ---- sessions and replication

change(
    "terminate-everyone",
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
    " AND backend_type IN ('client backend', 'walsender', 'logical replication launcher')",
)
change(
    "physical-slot",
    "SELECT pg_create_physical_replication_slot('offsite', true)"
    " WHERE 'offsite' NOT IN (SELECT slot_name FROM pg_replication_slots)",
)
