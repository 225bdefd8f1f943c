"""Takes back a privilege that releases up to 0.8.0 granted to the first user unasked.

`SET ON PARAMETER session_replication_role` lets a user skip other owners' triggers and foreign
keys. Only shards need it, so it stays on a server that has a shard's schema in any database.

The catalog does not say who made a grant, because all superusers' grants look alike. It counts as
primacy's if it has no grant option, and its role owns the database of the same name and is defined
by a file that `init`, `deploy` or `up` has written. A comment on the agent's role is committed with
the revocation, so an administrator's later grant stays. New clusters have it from the start.
"""

from pathlib import Path

from primacy.engines.first_user import read_first_user
from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import AGENT_ROLE

_PRIVILEGE = "SET ON PARAMETER session_replication_role"
_IS_MARKED = f"SELECT shobj_description(to_regrole('{AGENT_ROLE}'), 'pg_authid') IS NOT NULL"
_HOLDERS = """
SELECT string_agg(quote_ident(rolname), ', ')
FROM pg_parameter_acl, aclexplode(paracl), pg_authid a, pg_database
WHERE parname = 'session_replication_role' AND privilege_type = 'SET' AND NOT is_grantable
  AND grantee = a.oid AND NOT rolsuper AND grantor = 10
  AND datname = rolname AND datdba = a.oid AND rolname = ANY(%s::text[])
"""
"""10 is the OID of the first superuser, in whose name all superusers grant."""
_DATABASES = """
SELECT json_agg(datname) FROM pg_database
WHERE datallowconn AND datconnlimit > -2 AND NOT datistemplate
"""


async def take_back_old_grant(server: Server) -> None:
    """Call this on a primary. It is safe to repeat."""
    if await server.sql.value(_IS_MARKED):
        return
    holders = await server.sql.value(_HOLDERS, _first_users(server.settings.first_user))
    if not holders or await _is_shard(server):
        await server.sql.value(catalog.MARK_NO_OLD_GRANT)
        return
    await server.sql.value(f"REVOKE {_PRIVILEGE} FROM {holders}; {catalog.MARK_NO_OLD_GRANT}")
    server.notices.add(
        f"{holders} may no longer set session_replication_role, which only shards need",
        f"Nothing is needed. To allow it again, run: GRANT {_PRIVILEGE} TO {holders}",
    )


def _first_users(definition: Path | None) -> list[str]:
    """The user in the first user's file, and those whose password files lie near it."""
    if definition is None:
        return []
    patterns = ("*.password", "administrator/*.password")  # `deploy` leaves the latter on a host.
    names = [path.stem for each in patterns for path in definition.parent.glob(each)]
    return [*names, first.name] if (first := read_first_user(definition)) else names


async def _is_shard(server: Server) -> bool:
    for database in await server.sql.value(_DATABASES) or ():
        with peer_pool(server.settings, server.settings.node, database) as sql:
            if await sql.value("SELECT to_regclass('primacy_shard.fence') IS NOT NULL"):
                return True
    return False
