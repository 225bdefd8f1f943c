"""Finds the clients of a running database server that this release would refuse or block.

The server is asked repeatedly, because many clients connect for a single request.
"""

import json
from collections.abc import Collection
from contextlib import suppress

from primacy.clock import Clock
from primacy.config import Config
from primacy.errors import PrimacyError, Unavailable
lazy from primacy.engines.guard.ack_relay import HOST, TARGET_NAME
lazy from primacy.engines.mariadb.accounts import ADMIN, login
lazy from primacy.engines.mariadb.connection import Session, Target, integer, value
lazy from primacy.engines.mariadb.direct_clients import DirectClients
lazy from primacy.engines.mariadb.observe import is_read_only
lazy from primacy.engines.mariadb.settings import Layout
lazy from primacy.engines.postgresql.hba import covers, own_addresses, parse_rules
lazy from primacy.engines.postgresql.settings import AGENT_ROLE
lazy from primacy.local.engines.postgresql import superuser

Problems = list[tuple[str, str]]
"""Each problem with its remedy."""

SAMPLES = 100
SAMPLE_EVERY_S = 0.03
CLIENTS_SHOWN_MAX = 20

# Physical replication has no database, and a Unix socket no address.
_CLIENTS = """
SELECT DISTINCT usename::text, host(client_addr), NOT pg_is_in_recovery() FROM pg_stat_activity
WHERE datid IS NOT NULL AND client_addr IS NOT NULL
  AND usename <> %s AND usename !~ '^primacy_node_'
"""
_ACKNOWLEDGES_DIRECTLY = "SELECT @@rpl_semi_sync_slave_enabled AND @@sync_relay_log = 1"
ANSWER_S = 10.0


async def cut_off_clients(config: Config, node: str, clock: Clock) -> Problems:
    """Return the problems of the node's present clients."""
    find = _of_postgresql if config.cluster.engine == "postgresql" else _of_mariadb_or_mysql
    return await find(config, node, clock)


def _bypassing(config: Config, node: str, clients: Collection[str]) -> Problems:
    own = config.node(node)
    more = ", and more" if len(clients) > CLIENTS_SHOWN_MAX else ""
    problem = (
        f"the upgrade would cut off these clients, which bypass the routers on port"
        f" {own.database_port}: {', '.join(sorted(clients)[:CLIENTS_SHOWN_MAX])}{more}"
    )
    remedy = (
        f"Connect them to port {own.rw_port}. Or list their networks in router.direct_clients in"
        " the file here, although a failover can then lose a write that was confirmed to them."
    )
    return [(problem, remedy)] if clients else []


async def _of_mariadb_or_mysql(config: Config, node: str, clock: Clock) -> Problems:
    layout, account = Layout(config.state_dir(node)), login(config.secret(), ADMIN)
    target = Target(login=account, where=layout.socket, connect_s=ANSWER_S, read_s=ANSWER_S)
    session = Session("deploy", target)
    direct = DirectClients(config.node(node).database_port, config.router.direct_clients)
    has_relay = config.cluster.engine == "mariadb" and (layout.guard / TARGET_NAME).exists()
    problems: Problems = []
    clients: set[str] = set()
    with suppress(PrimacyError, OSError):  # A server that is down has no clients.
        mode = await session.run(lambda c: value(c, "SELECT @@read_only"), within_s=ANSWER_S)
        for _ in range(0 if is_read_only(mode) else SAMPLES):
            clients.update(it.label for it in await session.run(direct.find, within_s=ANSWER_S))
            await clock.sleep(SAMPLE_EVERY_S)
        if has_relay and await session.run(
            lambda c: integer(c, _ACKNOWLEDGES_DIRECTLY) > 0, within_s=ANSWER_S
        ):
            problem = "the upgrade would block commits, because this replica bypasses its relay"
            problems.append((problem, f"Install certificates that also name {HOST}."))
    session.reset()
    return problems + _bypassing(config, node, clients)


async def _of_postgresql(config: Config, node: str, clock: Clock) -> Problems:
    clients: set[tuple[str, str, bool]] = set()
    try:
        with superuser(config, node) as admin:
            for _ in range(SAMPLES):
                clients.update(admin.execute(_CLIENTS, [AGENT_ROLE]))
                await clock.sleep(SAMPLE_EVERY_S)
    except Unavailable:
        return []  # A server that is down has no clients.
    own = config.node(node)
    admitted = [*own_addresses([own.listen or own.host]), *config.router.direct_clients]
    bypassing = {
        f"{user} at {address}"
        for user, address, is_primary in clients
        if is_primary and not covers(admitted, address)
    }
    problems = _bypassing(config, node, bypassing)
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
