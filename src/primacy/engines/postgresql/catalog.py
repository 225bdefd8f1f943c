"""The roles, heartbeat table and replication slots that primacy keeps in a server."""

import base64
import hashlib
import hmac
from functools import lru_cache

from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.settings import AGENT_ROLE, NODE_PREFIX, PostgresSettings, node_role

SCRAM_ITERATIONS = 4096
MARKER = "SELECT pg_logical_emit_message(true, 'primacy', '') - '0/0'"
"""Makes the transaction flush the WAL, and labels it as primacy's own in a WAL dump."""

HEARTBEAT = (
    "UPDATE primacy.heartbeat SET number = number + 1"
    f" RETURNING set_config('synchronous_commit', %s, true), ({MARKER})"
)


def bootstrap_statements(settings: PostgresSettings) -> list[str]:
    """Return idempotent one-line statements that prepare a new or restored database."""
    superuser = f'"{settings.superuser}"'
    return [
        # Existing data may lack this role. Without a password, it can use only the Unix socket.
        f"DO $do$ BEGIN IF to_regrole('{superuser}') IS NULL"
        f" THEN CREATE ROLE {superuser} LOGIN SUPERUSER; END IF; END $do$",
        "CREATE SCHEMA IF NOT EXISTS primacy",
        "CREATE TABLE IF NOT EXISTS primacy.heartbeat (id int PRIMARY KEY, number bigint NOT NULL)"
        " WITH (autovacuum_enabled = false)",
        "INSERT INTO primacy.heartbeat VALUES (1, 0) ON CONFLICT DO NOTHING",
        *(_role_statement(name, verifier) for name, verifier in _verifiers(settings).items()),
    ]


async def sync_roles(sql: Pool, settings: PostgresSettings) -> None:
    """On the primary, create the roles of new nodes and drop those of removed nodes."""
    wanted = _verifiers(settings)
    query = (
        "SELECT json_object_agg(rolname, rolpassword) FROM pg_authid"
        f" WHERE rolname ~ '^({AGENT_ROLE}|{NODE_PREFIX}[a-z0-9_]+)$'"
    )
    present = await sql.value(query) or {}
    for name, verifier in wanted.items():
        if present.get(name) != verifier:
            await sql.value(_role_statement(name, verifier))
    for name in present.keys() - wanted.keys():
        await disconnect(sql, "usename = %s", name)
        await sql.value(f"DROP ROLE IF EXISTS {name}")


async def disconnect(sql: Pool, condition: str, *values: object) -> int:
    """Terminate the sessions in pg_stat_activity that match, and return how many there were."""
    query = f"SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE {condition}"
    return int(await sql.value(query, *values))


async def create_slots(sql: Pool, names: list[str]) -> None:
    """Create the physical slots that are missing, and replace those that have lost their WAL."""
    await drop_slots(sql, "slot_name = ANY(%s) AND wal_status = 'lost'", names)
    await sql.value(
        "SELECT count(pg_create_physical_replication_slot(name, true)) FROM unnest(%s::text[]) name"
        " WHERE name NOT IN (SELECT slot_name FROM pg_replication_slots)",
        names,
    )


async def drop_slots(sql: Pool, condition: str, *values: object) -> None:
    await sql.value(
        "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots"
        f" WHERE NOT active AND {condition}",
        *values,
    )


def _role_statement(name: str, verifier: str) -> str:
    rights = "SUPERUSER" if name == AGENT_ROLE else "NOSUPERUSER"
    return (
        f"DO $do$ BEGIN IF to_regrole('{name}') IS NULL THEN CREATE ROLE {name}; END IF;"
        f" ALTER ROLE {name} LOGIN REPLICATION {rights} PASSWORD '{verifier}'; END $do$"
    )


def _verifiers(settings: PostgresSettings) -> dict[str, str]:
    names = (AGENT_ROLE, *map(node_role, settings.peers))
    return {name: _verifier(settings.password(name), name) for name in names}


@lru_cache(maxsize=64)
def _verifier(password: str, role: str) -> str:
    """Return a SCRAM verifier. Its salt is fixed, so it can be compared with the stored one."""
    salt = hashlib.sha256(role.encode()).digest()[:16]
    key = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, SCRAM_ITERATIONS)
    stored = hashlib.sha256(hmac.digest(key, b"Client Key", "sha256")).digest()
    parts = (salt, stored, hmac.digest(key, b"Server Key", "sha256"))
    encoded = (base64.b64encode(part).decode() for part in parts)
    return "SCRAM-SHA-256${}:{}${}:{}".format(SCRAM_ITERATIONS, *encoded)
