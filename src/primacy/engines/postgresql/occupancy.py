"""Measures the applications' connections, and frees those of abandoned statements.

The routers stop admitting writers before blocked commits fill the server, but a burst of retries
can be faster. The sessions whose clients have gone are then ended. That makes their commits
visible, so the reply gate closes, and the read-only ports have room again.
"""

import asyncio
from pathlib import Path

import msgspec

from primacy.engines.occupancy import Occupancy
from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import AGENT_ROLE

_ESTABLISHED = "01"
_APPLICATIONS = (
    f"backend_type = 'client backend' AND {catalog.CLIENTS}"
    f" AND usesysid IS DISTINCT FROM to_regrole('{AGENT_ROLE}')"
)
_OCCUPANCY = f"""
WITH sessions AS (
  SELECT *, {_APPLICATIONS} AS is_application FROM pg_stat_get_activity(NULL)
  WHERE backend_type = 'client backend'
), holder AS (
  SELECT pg_get_userbyid(usesysid) || coalesce(' (' || nullif(application_name, '') || ')', '')
    AS name, count(*) AS held
  FROM sessions WHERE is_application GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 1)
SELECT json_strip_nulls(json_build_object(
  'used', count(*) FILTER (WHERE is_application),
  'busy', count(*) FILTER (WHERE is_application AND state = 'active'),
  'limit', current_setting('max_connections')::int - count(*) FILTER (WHERE NOT is_application)
    - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true)::int, 0),
  'holder', (SELECT name FROM holder), 'held', (SELECT held FROM holder)))::text
FROM sessions
"""
_ABANDONED = (
    f"{_APPLICATIONS} AND (wait_event = 'SyncRep' OR wait_event_type = 'Lock') AND client_port > 0"
    " AND client_port <> ALL(%s::int[]) AND query_start < now() - interval '2 s'"
)


async def check_occupancy(server: Server) -> None:
    """Set `server.occupancy`, from which the agent derives the findings."""
    sql, settings, sample = server.sql, server.settings, server.latest_sample
    server.occupancy = msgspec.json.decode(await sql.value(_OCCUPANCY), type=Occupancy)
    if not server.occupancy.free and settings.has_reply_gate and sample and sample.waiting:
        ports = await asyncio.to_thread(_connected_ports, settings.peer(settings.node).port)
        if ports and await catalog.disconnect(sql, _ABANDONED, ports):
            server.notices.add(
                "blocked writes filled the server, so those whose clients had gone were ended",
                "Nothing is needed. Their outcome is unknown, as after any timeout.",
            )


def _connected_ports(port: int) -> list[int]:
    """Return the ports of the clients that are still connected to a local `port`."""
    # A single reading can miss a socket while others are opened or closed.
    tables = (each.read_text() for each in 2 * list(Path("/proc/net").glob("tcp*")))
    sockets = (line.split()[1:4] for table in tables for line in table.splitlines()[1:])
    return [
        int(remote[-4:], 16)
        for local, remote, state in sockets
        if state == _ESTABLISHED and int(local[-4:], 16) == port
    ]
