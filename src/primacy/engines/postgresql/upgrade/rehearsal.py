"""Loads the running server's schemas into a scratch server of the new version.

`pg_upgrade --check` does not try this, although it is the step of an upgrade that fails most
often. The programs and their options are those that pg_upgrade uses. No table data is copied.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path

from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import DATABASES
from primacy.engines.postgresql.text import encoded
from primacy.engines.postgresql.upgrade.workspace import PORTS, Workspace
from primacy.engines.seed import Report
from primacy.errors import Rejected

LOCK_WAIT_S = 60
REASON_CHARS_MAX = 600

_DUMP = (
    *("--binary-upgrade", "--quote-all-identifiers", "--no-tablespaces", "--no-sync"),
    *("--no-password", f"--lock-wait-timeout={LOCK_WAIT_S}s"),
)
_ERROR = re.compile(r"(?:ERROR|FATAL): +(.*)")
# Takes `TABLE orders` from a line such as `from TOC entry 215; 1259 16390 TABLE orders owner`.
_OBJECT = re.compile(r"from TOC entry \d+; \d+ \d+ (.*?) \S*$")


async def renumber_heartbeat(server: Server) -> None:
    """Give primacy's own table an OID that a new version cannot have taken for itself."""
    with peer_pool(server.settings, server.settings.node, DATABASES[0]) as sql:
        await sql.value(catalog.RENUMBER_HEARTBEAT, within_s=None)


async def rehearse(
    server: Server, workspace: Workspace, databases: Iterable[str], report: Report
) -> list[str]:
    """Return a blocker for each database whose schema the new version does not accept.

    The workspace's cluster must be empty, and cannot be used for an upgrade afterwards.
    """
    await renumber_heartbeat(server)
    try:
        async with workspace.scratch_server() as sockets:
            rehearsal = _Rehearsal(server, workspace, sockets)
            report("loading the roles into a scratch server")
            await rehearsal.load_roles()
            blockers = []
            # `DATABASES` is `postgres` and `template1`. The latter goes first, as in pg_upgrade.
            for name in sorted(databases, key=lambda name: (name != DATABASES[1], name)):
                report(f"loading the schema of database {name} into a scratch server")
                blockers += await rehearsal.load_schema(name)
            return blockers
    except Rejected as error:
        return [f"the upgrade could not be rehearsed: {_reason(error.what)}"]


class _Rehearsal:
    """Dumps from the live server and loads into the scratch server, both through `sockets`."""

    def __init__(self, server: Server, workspace: Workspace, sockets: Path) -> None:
        self._workspace = workspace
        port = server.settings.peer(server.settings.node).port
        user = workspace.install_user
        self._live = {"host": str(sockets / "live"), "port": str(port), "user": user}
        self._scratch = {"host": str(sockets), "port": PORTS[1], "user": user}

    async def load_roles(self) -> None:
        await self._workspace.run(
            *("pg_dumpall", *_DUMP, "--globals-only", "--no-role-passwords", "--file=roles.sql"),
            f"--dbname={conninfo(self._live)}",
        )
        await self._workspace.run(
            *("psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=on", "--file=roles.sql"),
            f"--dbname={conninfo(self._scratch | {'dbname': DATABASES[1]})}",
        )

    async def load_schema(self, database: str) -> list[str]:
        """Copy one database's schema, and return a blocker if that fails.

        initdb has created `postgres` and `template1`, so each is replaced from the other.
        """
        await self._workspace.run(
            *("pg_dump", *_DUMP, "--schema-only", "--format=custom", "--file=schema"),
            f"--dbname={conninfo(self._live | {'dbname': os.fsdecode(encoded(database))})}",
        )
        login_database = DATABASES[0] if database == DATABASES[1] else DATABASES[1]
        options = ["--clean"] if database in DATABASES else []
        causes: list[str] = []

        # Errors are collected as they pass, since the failed statement after them can be very long.
        def collect_cause(line: str) -> None:
            if line.startswith("pg_restore: ") and (_OBJECT.search(line) or _ERROR.search(line)):
                causes.append(line.rstrip("\n"))

        try:
            await self._workspace.run(
                *("pg_restore", *options, "--create", "--exit-on-error", "--verbose", "schema"),
                f"--dbname={conninfo(self._scratch | {'dbname': login_database})}",
                on_line=collect_cause,
            )
        except Rejected as error:
            culprit = next(filter(None, map(_OBJECT.search, causes)), None)
            reason = _reason(causes[-1] if causes else error.what)
            return [
                f"the new version cannot load {culprit[1] if culprit else 'the schema'} of database"
                f" {database}: {reason}. Change or drop that object, or use a minor"
                " release of the new version that is at least as recent as the running one."
            ]
        return []


def _reason(output: str) -> str:
    error = _ERROR.search(output)
    return (error[1] if error else output)[:REASON_CHARS_MAX].rstrip(". ")
