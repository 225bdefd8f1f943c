"""The roles and the heartbeat table that primacy keeps in a server, and its view of sessions.

There is one superuser for the agents, and one replication role for each node. Their passwords are
derived from the cluster secret, and set as SCRAM *verifiers*, the hashed form that the server
stores. This module mostly builds SQL, which `single_user.py`, `repairs.py` and `primary.py` run.

No statement needs an extension, and those on the path of a failover read no table or view, because
a user can lock any of them. The heartbeat does update a table, but waits only 50 ms for a lock, and
is then committed without the table.

`MARKER` is a SELECT that writes a logical message to the WAL. Where other engines write a marker
row, PostgreSQL commits this message, which needs no table. The heartbeat uses it too.
"""

import base64
import hashlib
import hmac
from functools import lru_cache

from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.settings import (
    AGENT_ROLE,
    APPLICATION,
    PASSWORD_VERSIONS,
    PostgresSettings,
    node_role,
)
from primacy.engines.postgresql.settings import MARKER as MARKER
from primacy.sqlwire.scram import salted_password

SCRAM_ITERATIONS = 4096
FAST_ITERATIONS = 1
"""Iterations protect only passwords that can be guessed, and those of
primacy's roles have 256 random bits. They would slow down each login during a failover."""

# A `client_port` of -1 means the Unix socket.
CLIENTS = (
    f"datid IS NOT NULL AND (application_name = '{APPLICATION}'"
    f" AND (client_port = -1 OR usesysid = to_regrole('{AGENT_ROLE}'))) IS NOT TRUE"
)
"""A condition for the sessions and workers in a database, other than those of agents.

An agent's session has the agents' application name, and either the Unix socket or the agents' role.
`IS NOT TRUE` negates only that test, which is in the outer parentheses. Unlike `NOT`, it keeps a
session for which the test is NULL, as it can be for a worker, whose `client_port` is NULL.
"""

CREATE_DATABASE = "CREATE DATABASE postgres TEMPLATE template0"
_HEARTBEAT_OWNERS = (
    "FROM pg_namespace n LEFT JOIN pg_class ON relnamespace = n.oid AND relname = 'heartbeat'"
    " JOIN pg_authid a ON a.oid IN (nspowner, relowner) WHERE nspname = 'primacy'"
)
IS_HEARTBEAT_FOREIGN = f"EXISTS (SELECT {_HEARTBEAT_OWNERS} AND NOT rolsuper)"
"""Whether an ordinary role owns the table or its schema, and could have the agent run its code."""
_REQUIRE_OWN_HEARTBEAT = (
    "LOCK TABLE primacy.heartbeat IN ROW EXCLUSIVE MODE;"
    f" SELECT 1 / (bool_and(rolsuper) AND count(relname) > 0)::int {_HEARTBEAT_OWNERS}"
)
"""Divides by zero unless the table exists and is a superuser's, which cancels later statements.

The lock comes first, because a statement that has waited for one looks its table up again."""
_DEFINE_HEARTBEAT = (
    "CREATE SCHEMA IF NOT EXISTS primacy",
    "CREATE TABLE IF NOT EXISTS primacy.heartbeat (id int PRIMARY KEY, number bigint NOT NULL)"
    " WITH (autovacuum_enabled = false)",
)
ADD_HEARTBEAT_ROW = (
    f"{_REQUIRE_OWN_HEARTBEAT}; INSERT INTO primacy.heartbeat (id, number)"
    " SELECT 1, 0 WHERE NOT EXISTS (SELECT FROM primacy.heartbeat)"
)
CREATE_HEARTBEAT = (*_DEFINE_HEARTBEAT, ADD_HEARTBEAT_ROW)
RENUMBER_HEARTBEAT = f"""
DO $$ BEGIN IF to_regclass('primacy.heartbeat')::oid < 16384 AND NOT {IS_HEARTBEAT_FOREIGN} THEN
  SET LOCAL lock_timeout = '10s'; DROP TABLE primacy.heartbeat; {"; ".join(_DEFINE_HEARTBEAT)};
  INSERT INTO primacy.heartbeat VALUES (1, 0);
END IF; END $$
"""
"""Creates the table anew if its OID is below 16384, the first that users' objects get.

Single-user mode assigns OIDs from the system's range, which a later version may use itself.
"""

MARK_NO_OLD_GRANT = f"COMMENT ON ROLE {AGENT_ROLE} IS 'Used by primacy. Keep this comment.'"
"""Records that `old_grant.py` has nothing to do, in a place that backups and upgrades keep."""

SECURE_SUBSCRIPTIONS = (
    "WITH changed AS (UPDATE pg_subscription SET subsynccommit = 'on'"
    " WHERE lower(subsynccommit) NOT IN ('on', 'remote_apply') RETURNING subname)"
    " SELECT array_agg(subname::text) FROM changed"
)
"""Makes the commits of all subscriptions wait for standbys, and names those that it changed.

A subscription confirms what it has committed, and its publisher never sends that again. The shared
catalog is updated directly, because ALTER SUBSCRIPTION works only in the subscription's database.
"""


def heartbeat(level: str, *, has_table: bool) -> str:
    """Return a commit that waits for standbys at `level`, and yields its LSN.

    The commit writes a logical message (`MARKER`). With `has_table` it also updates the heartbeat
    table. The caller passes False if that table is missing or unusable, if its update has just
    failed, or if the agent is connected to another database than `postgres`, which has the table.
    """
    # This adds a second column, so `MARKER` must end with its select list, without FROM or WHERE.
    marker = f"{MARKER}, set_config('synchronous_commit', '{level}', true)"
    if not has_table:
        return marker
    return (
        "SET LOCAL lock_timeout = '50ms'; SET LOCAL statement_timeout = '2s';"
        f" {_REQUIRE_OWN_HEARTBEAT}; UPDATE primacy.heartbeat SET number = number + 1 WHERE id = 1;"
        f" {marker}"
    )


def role_statements(name: str, verifier: str) -> list[str]:
    """Return the statements that give an existing role of primacy its proper attributes."""
    rights = "SUPERUSER" if name == AGENT_ROLE else "NOSUPERUSER"
    return [
        f"ALTER ROLE {name} LOGIN REPLICATION {rights} CONNECTION LIMIT -1"
        f" VALID UNTIL 'infinity' PASSWORD '{verifier}'",
        f"ALTER ROLE {name} RESET ALL",
    ]


def creations(settings: PostgresSettings) -> list[str]:
    """Return the statements that create missing roles. Each fails if its role exists."""
    # Existing data may lack the superuser. Without a password, it can use only the Unix socket.
    superuser = f'CREATE ROLE "{settings.superuser}" LOGIN SUPERUSER'
    return [superuser, *map(creation, verifiers(settings))]


def creation(name: str) -> str:
    """Return the SQL that creates one of primacy's roles, in a single transaction."""
    return f"CREATE ROLE {name}" + (f"; {MARK_NO_OLD_GRANT}" if name == AGENT_ROLE else "")


def alterations(settings: PostgresSettings) -> list[str]:
    """Return the repeatable one-line statements that follow `creations`."""
    return [each for role in verifiers(settings).items() for each in role_statements(*role)]


async def disconnect(sql: Pool, condition: str, *values: object) -> int:
    """Terminate the sessions that match, and return how many there were."""
    sessions = f"FROM pg_stat_get_activity(NULL) WHERE pid <> pg_backend_pid() AND {condition}"
    return int(await sql.value(f"SELECT count(pg_terminate_backend(pid)) {sessions}", *values))


def verifiers(
    settings: PostgresSettings,
    version: int = PASSWORD_VERSIONS[0],
    iterations: int = FAST_ITERATIONS,
) -> dict[str, str]:
    """Return the password verifier of each of primacy's roles.

    `version` says how the passwords are derived from the secret.
    """
    names = (AGENT_ROLE, *map(node_role, settings.peers))
    return {name: _verifier(settings.password(name, version), name, iterations) for name in names}


def generations(settings: PostgresSettings) -> list[dict[str, str]]:
    """Return the verifiers that any release may have set, newest first.

    A *generation* has one verifier for each role. There are three: version 2 of the passwords with
    `FAST_ITERATIONS`, and versions 2 and 1 with `SCRAM_ITERATIONS`. `repairs.py` uses them to
    recognise a role whose verifier is outdated.
    """
    slow = (verifiers(settings, version, SCRAM_ITERATIONS) for version in PASSWORD_VERSIONS)
    return [verifiers(settings), *slow]


@lru_cache(maxsize=256)
def _verifier(password: str, role: str, iterations: int) -> str:
    """Return a SCRAM verifier. Its salt is fixed, so it can be compared with the stored one."""
    salt = hashlib.sha256(role.encode()).digest()[:16]
    key = salted_password(password.encode(), salt, iterations)
    stored = hashlib.sha256(hmac.digest(key, b"Client Key", "sha256")).digest()
    parts = (salt, stored, hmac.digest(key, b"Server Key", "sha256"))
    encoded = (base64.b64encode(part).decode() for part in parts)
    return "SCRAM-SHA-256${}:{}${}:{}".format(iterations, *encoded)
