"""Finds the clients of a running PostgreSQL server that this release's access rules would refuse.

The server is asked repeatedly, because many clients connect for a single request.
"""

import json

from primacy.clock import Clock
from primacy.config import Config
from primacy.engines.postgresql.hba import covers, own_addresses, parse_rules
from primacy.engines.postgresql.settings import AGENT_ROLE
from primacy.errors import Unavailable
from primacy.local.engines.postgresql import superuser

SAMPLES = 100
SAMPLE_EVERY_S = 0.03
CLIENTS_SHOWN_MAX = 20

# Physical replication has no database, and a Unix socket no address.
_CLIENTS = """
SELECT DISTINCT usename::text, host(client_addr), NOT pg_is_in_recovery() FROM pg_stat_activity
WHERE datid IS NOT NULL AND client_addr IS NOT NULL
  AND usename <> %s AND usename !~ '^primacy_node_'
"""


async def cut_off_clients(config: Config, node: str, clock: Clock) -> list[tuple[str, str]]:
    """Return the problems of the node's present clients, each with its remedy."""
    clients: set[tuple[str, str, bool]] = set()
    try:
        with superuser(config, node) as admin:
            for _ in range(SAMPLES):
                clients.update(admin.execute(_CLIENTS, [AGENT_ROLE]))
                await clock.sleep(SAMPLE_EVERY_S)
    except Unavailable:
        return []  # A server that is down has no clients.
    problems = []
    own = config.node(node)
    admitted = [*own_addresses([own.listen or own.host]), *config.router.direct_clients]
    bypassing = sorted(
        f"{user} at {address}"
        for user, address, is_primary in clients
        if is_primary and not covers(admitted, address)
    )
    if bypassing:
        more = ", and more" if len(bypassing) > CLIENTS_SHOWN_MAX else ""
        problems.append(
            (
                f"the upgrade would cut off these clients, which bypass the routers on port"
                f" {own.database_port}: {', '.join(bypassing[:CLIENTS_SHOWN_MAX])}{more}",
                f"Connect them to port {own.rw_port}. Or list their networks in"
                " router.direct_clients in the file here, although a failover can then lose a retry"
                " that was confirmed to them.",
            )
        )
    name = config.postgresql.superuser
    is_named = any(each.names(name) for each in parse_rules(config.postgresql.hba))
    if not is_named and any(user == name for user, _, _ in clients):
        rule = json.dumps(f"host all {name} all scram-sha-256")
        problems.append(
            (
                f"the upgrade would cut off the clients that log in as the superuser {name}",
                f"Give them another role, or add {rule} to postgresql.hba with"
                " `primacy config apply`.",
            )
        )
    return problems
