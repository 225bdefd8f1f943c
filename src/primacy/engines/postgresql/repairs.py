"""Restores the roles, the database and the table that primacy keeps in a primary.

What is missing is created only once no session seems to be loading a dump, because the dump would
then fail to create it.

Those are the roles of the agent and of each node, the database `postgres`, and `primacy.heartbeat`,
to which the primary writes regularly. A *verifier* is the stored hash of a password. A *notice*
tells the operator of something that has been repaired.
"""

from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.old_grant import take_back_old_grant
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import (
    AGENT_ROLE,
    DATABASES,
    NODE_PREFIX,
    node_role,
)
from primacy.errors import Unavailable
from primacy.model import Finding

_ROLES = f"""
SELECT json_object_agg(rolname, CASE
  WHEN rolcanlogin AND rolreplication AND rolsuper = (rolname = '{AGENT_ROLE}')
   AND rolconnlimit = -1 AND coalesce(rolvaliduntil, 'infinity') = 'infinity'
   AND NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setrole = a.oid AND setdatabase = 0)
  THEN rolpassword END)
FROM pg_authid a WHERE rolname ~ '^({AGENT_ROLE}|{NODE_PREFIX}[a-z0-9_]+)$'
"""
"""Maps each of primacy's roles to its password verifier, or to null if it was altered."""
# A condition for the WAL senders that acknowledge, but whose role is no longer that of a node.
_IS_ORPHAN = f"""
backend_type = 'walsender' AND application_name ~ ':ack:'
AND NOT starts_with(pg_get_userbyid(usesysid), '{NODE_PREFIX}')
"""
# Whether a session seems to be loading a dump, judging by its recent DROP, CREATE or ALTER.
_IS_LOADING = rf"""
SELECT EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE {catalog.CLIENTS}
  AND query ~* '^\s*(drop|create|alter)\s' AND (application_name = 'pg_restore'
   OR state_change > now() - interval '3 s' OR query ~* '^\s*\w+\s+database' AND state = 'active'))
"""
_HEARTBEAT = f"""
SELECT coalesce((SELECT 'altered' WHERE {catalog.IS_HEARTBEAT_FOREIGN}), (SELECT CASE
  WHEN relkind = 'r' AND 2 = (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid
    AND (attname, atttypid) IN (('id', 'int'::regtype), ('number', 'bigint'::regtype)))
  THEN CASE WHEN relhasindex THEN 'present' ELSE 'loading' END ELSE 'altered' END
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE (nspname, relname) = ('primacy', 'heartbeat')), 'missing')
"""
"""The table's state: missing, altered, present, or loading if it has no key yet."""
_ADD_ROW = f"SET LOCAL lock_timeout = '50ms'; {catalog.ADD_HEARTBEAT_ROW}"
_LEAVE = "Nothing is needed. Leave primacy's own objects out of such changes."


class Repairs:
    """Steps that run about once a second on a primary. Each returns what it cannot repair."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._sql = server.sql
        self._notices = server.notices
        self._known_roles = {AGENT_ROLE, *map(node_role, server.settings.peers)}
        """The roles that should exist already, so that creating one of them is a repair."""
        self._missing_roles: set[str] = set()
        """The wanted roles that the last round did not find."""
        self._left_over: set[str] = set()
        """The roles of removed nodes that the last round found."""
        self._may_have_old_grant = True

    async def roles(self) -> list[Finding]:
        """Restore changed and dropped roles, create those of new nodes, and drop removed ones."""
        present = await self._sql.value(_ROLES) or {}
        wanted = await self._renew_passwords(present)
        # A dump creates a role soon after it has dropped it, so wait for one round.
        was_missing, self._missing_roles = self._missing_roles, wanted.keys() - present.keys()
        deferred = (self._missing_roles - was_missing) & self._known_roles
        damaged = [name for name in wanted.keys() - deferred if present.get(name) != wanted[name]]
        for name in damaged:
            create = [] if name in present else [catalog.creation(name)]
            await self._sql.value("; ".join(create + catalog.role_statements(name, wanted[name])))
        if restored := self._known_roles.intersection(damaged):
            message = f"these roles were changed or dropped, and are restored: {listed(restored)}"
            self._notices.add(message, _LEAVE)
        self._known_roles = set(wanted)
        if damaged:  # A session of a dropped role would be unknown to the next agent.
            await catalog.disconnect(self._sql, _IS_ORPHAN)
        # The role of a removed node is dropped once it has been seen in two rounds in a row.
        was_left, self._left_over = self._left_over, present.keys() - wanted.keys()
        for name in was_left & self._left_over:
            await catalog.disconnect(self._sql, "usesysid = to_regrole(%s)", name)
            await self._sql.value(f"DROP ROLE IF EXISTS {name}")
        if self._may_have_old_grant:
            await take_back_old_grant(self._server)
            self._may_have_old_grant = False
        return []

    async def _renew_passwords(self, present: dict[str, str | None]) -> dict[str, str]:
        """Move the roles to the newest passwords, and return their verifiers.

        All roles change in one transaction, because a standby takes the password of its own role
        to be of the same version as the agent's. Open connections are not affected.
        """
        wanted, *older = catalog.generations(self._server.settings)
        if outdated := [n for n in wanted if any(present.get(n) == each[n] for each in older)]:
            await self._sql.value(
                "; ".join(f"ALTER ROLE {name} PASSWORD '{wanted[name]}'" for name in outdated)
            )
            present.update({name: wanted[name] for name in outdated})
        return wanted

    async def database(self) -> list[Finding]:
        """Recreate or reopen the database `postgres` if a user has dropped or closed it."""
        name = DATABASES[0]
        query = "SELECT datallowconn FROM pg_database WHERE datname = %s"
        if (is_open := await self._sql.value(query, name)) or await self._sql.value(_IS_LOADING):
            return []
        if is_open is None:
            await self._sql.value(catalog.CREATE_DATABASE, within_s=None)
        else:
            with peer_pool(self._server.settings, self._server.settings.node) as sql:
                await sql.value(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
        self._notices.add(
            f"the database {name} was dropped, renamed or closed, and is available again",
            f"To keep users out, run: REVOKE CONNECT ON DATABASE {name} FROM PUBLIC",
        )
        return []

    async def heartbeat_table(self) -> list[Finding]:
        """Create the heartbeat table or its row if that is missing, and report an altered table."""
        if self._sql.database != DATABASES[0]:
            return []
        state = await self._sql.value(_HEARTBEAT)
        self._server.has_heartbeat_table = state == "present"
        if state == "missing" and not await self._sql.value(_IS_LOADING):
            await self._sql.value("; ".join(catalog.CREATE_HEARTBEAT))
            self._notices.add("primacy.heartbeat was dropped, and is created again", _LEAVE)
        elif state == "present" and not self._server.heartbeat_error:
            try:
                await self._sql.value(_ADD_ROW)
            except Unavailable as error:
                if "lock timeout" not in error.what:
                    raise
        if state == "altered" or (state == "present" and self._server.heartbeat_error):
            remedy = "In the database postgres, run: DROP SCHEMA primacy CASCADE"
            message = "primacy.heartbeat was altered"
            if self._server.heartbeat_error:
                message += f": {self._server.heartbeat_error}"
            return [Finding("database", "warning", message, remedy)]
        return []

    async def subscriptions(self) -> list[Finding]:
        """Make the commits of all subscriptions wait for standbys."""
        if names := await self._sql.value(catalog.SECURE_SUBSCRIPTIONS):
            self._notices.add(
                "synchronous_commit is now on for these subscriptions, so that a failover cannot"
                f" lose their rows: {listed(names)}",
                "Nothing is needed. Create subscriptions WITH (synchronous_commit = on).",
            )
        return []
