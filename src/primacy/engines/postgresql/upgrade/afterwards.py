"""What remains to be done on the primary once the new version accepts writes."""

import asyncio

from primacy.engines.postgresql.connection import SESSION, peer_pool, socket_login
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.server import Server
from primacy.engines.programs import run_collecting
from primacy.engines.seed import Report
from primacy.errors import Unavailable

KEEPS_STATISTICS_VERSION = 18

# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = "SELECT array_agg(datname) FROM pg_database WHERE datallowconn AND datconnlimit > -2"
_OUTDATED = (
    "SELECT array_agg(name) FROM pg_available_extensions WHERE installed_version <> default_version"
)
_UNANALYZED_PARENTS = """
SELECT array_agg(c.oid::regclass::text) FROM pg_class c
WHERE relkind = 'p' AND relpersistence <> 't' AND NOT EXISTS (
  SELECT FROM pg_statistic WHERE starelid = c.oid)
"""
"""The partitioned tables without statistics. Neither vacuumdb nor autovacuum analyzes them."""


async def analyze(server: Server, report: Report) -> list[str]:
    """Gather the statistics that pg_upgrade has not kept, and name the outdated extensions."""
    settings, loop = server.settings, asyncio.get_running_loop()
    argv = [server.programs.path("vacuumdb"), "--all", "--analyze-in-stages", "--no-password"]
    if server.version >= KEEPS_STATISTICS_VERSION:
        argv.append("--missing-stats-only")

    def show(line: str) -> None:
        loop.call_soon_threadsafe(report, line.removeprefix("vacuumdb: ").strip())

    with socket_login(settings) as login:
        code, output = await run_collecting(
            [
                *argv,
                f"--port={login['port']}",
                f"--username={login['user']}",
                "--host=/proc/self/cwd",  # The socket directory's own path may be too long.
            ],
            owner=settings.owner,
            environment={"PGOPTIONS": SESSION["options"]},
            cwd=server.layout.sockets,
            on_line=show,
        )
    if code != 0:
        last = " ".join(output.strip().splitlines()[-2:])
        raise Unavailable(f"vacuumdb failed: {last}", hint="Check the server log.")
    notes = []
    for database in await server.sql.value(_DATABASES):
        with peer_pool(settings, settings.node, database) as sql:
            only = "ONLY " if server.version >= KEEPS_STATISTICS_VERSION else ""
            for name in await sql.value(_UNANALYZED_PARENTS) or ():
                report(f"analyzing {name} in database {database}")
                await sql.value(f"ANALYZE {only}{name}", within_s=None)
            if names := await sql.value(_OUTDATED):
                notes.append(
                    f"newer versions of {listed(names)} are available in database {database}."
                    " Run ALTER EXTENSION ... UPDATE for each."
                )
    return notes
