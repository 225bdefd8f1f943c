"""Keeps the warning of an interrupted commit within sight of the router's reply gate.

The gate learns from the server's log that a commit has stopped waiting for standbys. The settings
in `HIDING_VALUES` would keep that warning out of the log. `config_file.py` leaves them out of the
server's settings, and `HidingDefaults` removes them from roles and databases.

What remains needs a restart of the server, and `check_log` reports it. Until then, the gate commits
a barrier before every reply.
"""

import asyncio
import os
from pathlib import Path

from primacy.codes import FindingCode
from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.config_file import left_out
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.parameters import BARRIER_REQUEST, HIDING_VALUES, hides_warning
from primacy.engines.postgresql.server import SET_ASIDE_SHOWN_S, Server
from primacy.model import Finding

_DEFAULTS = f"""
SELECT json_build_array(now(), ARRAY(
  SELECT json_build_array(setrole::int8, setdatabase::int8, setting)
  FROM pg_db_role_setting, unnest(setconfig) setting
  WHERE split_part(setting, '=', 1) = ANY (ARRAY{list(HIDING_VALUES)})))
"""
_REMOVE_DEFAULT = """
UPDATE pg_db_role_setting SET setconfig = array_remove(setconfig, %s)
WHERE (setrole, setdatabase) = (%s::oid, %s::oid)
RETURNING concat_ws(' in ', (SELECT 'the role ' || rolname FROM pg_authid WHERE oid = setrole),
  (SELECT 'the database ' || datname FROM pg_database WHERE oid = setdatabase))
"""
_MAY_HAVE_DEFAULT = (
    f"{catalog.CLIENTS} AND %s::oid IN (0, usesysid) AND %s::oid IN (0, datid)"
    " AND backend_start > %s::timestamptz - interval '1 s'"
)


class HidingDefaults:
    """Removes such defaults of roles and databases, and ends the sessions that may have them."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._clean_at = "-infinity"
        """The server's time when it last had none."""

    async def remove(self) -> None:
        server, sql = self._server, self._server.sql
        if not (server.settings.has_reply_gate and server.role.is_open):
            return
        now, defaults = await sql.value(_DEFAULTS)
        for role, database, setting in defaults:
            if not hides_warning(*setting.split("=", 1)):
                continue
            owner = await sql.value(_REMOVE_DEFAULT, setting, role, database)
            await catalog.disconnect(sql, _MAY_HAVE_DEFAULT, role, database, self._clean_at)
            await request_barrier(server, "a default may have hidden a warning")
            server.notices.add(
                f"the default {setting} of {owner or 'all roles'} was removed, and its sessions"
                " were ended, because it hid interrupted commits from the reply gate",
                'Nothing is needed. Such defaults require router.interrupted_commits = "allow".',
                for_s=SET_ASIDE_SHOWN_S,
            )
        self._clean_at = now


async def request_barrier(server: Server, reason: str) -> None:
    """Make the reply gate hold all replies until the standbys have every commit so far."""

    def append() -> None:
        with os.fdopen(os.open(server.layout.log, os.O_WRONLY | os.O_APPEND), "wb") as log:
            log.write(b"\n%b\tbecause %b\n" % (BARRIER_REQUEST, reason.encode()))

    await asyncio.to_thread(append)


async def check_log(server: Server) -> list[Finding]:
    """Report what slows the reply gate down, and the configured settings that are left out."""
    settings = server.settings
    if not settings.has_reply_gate:
        return []
    findings, cause = [], ""
    if await server.sql.value("SHOW logging_collector") == "on":
        cause = "its server was started with logging_collector"
    elif await asyncio.to_thread(_is_replaced, server.layout.log, server.pid):
        cause = f"{server.layout.log} was moved or deleted"
    if cause:
        message = f"while it is the primary, every reply waits for a replica, because {cause}"
        scope = "--rolling" if server.role.is_primary else f"--node {settings.node}"
        remedy = f"Run `primacy restart {scope} --databases`."
        findings.append(
            Finding("writers", "warning", message, remedy, code=FindingCode.LOG_UNUSABLE)
        )
    if names := listed(left_out(settings, settings.parameters)):
        message = f"these settings are not applied, because the reply gate needs the log: {names}"
        remedy = "Remove them from postgresql.settings with `primacy config apply`."
        findings.append(Finding("database", "warning", message, remedy))
    return findings


def _is_replaced(log: Path, pid: int) -> bool:
    """Whether the server's standard error no longer goes to the file at `log`."""
    try:
        return not log.exists() or not log.samefile(f"/proc/{pid}/fd/2")
    except OSError:  # The server has ended, or a container hides its descriptors.
        return False
