"""Finds what would keep the warning of an interrupted commit from the router's reply gate.

PostgreSQL logs a warning when a commit's wait for standbys is cancelled. The *reply gate* then
holds replies back until the standbys have that commit. It needs the backend itself to write that
warning, in English, to the file that the router reads. A logging collector writes it too late.
Standbys are checked too, since they may be promoted.
"""

import asyncio
import re
from pathlib import Path

from primacy.codes import FindingCode
from primacy.engines.postgresql.risks import DEFAULTS
from primacy.engines.postgresql.server import Server
from primacy.model import Finding

# For each setting, a pattern for the values that would hide the warning: a logging collector, a log
# that is not on standard error, a level above WARNING, and a language other than English.
_HARMFUL_VALUES = {
    "logging_collector": "on",
    "log_destination": "(?!.*stderr).*",
    # From version 19, the value is a list that can have a level for each type of process.
    "log_min_messages": r"(.*,\s*)?(\w*(backend|worker):)?(error|log|fatal|panic)(,.*)?",
    "lc_messages": r"(?!(C|POSIX|en)([._].*)?$).+",
}
# Returns `name=value` for the server's own settings, with an empty statement, and for the defaults
# of roles and databases, with the beginning of the ALTER statement that changes each.
_SETTINGS = f"""
SELECT json_agg(json_build_array(statement, setting)) FROM (
  SELECT '' AS statement, name || '=' || current_setting(name) AS setting
  FROM unnest(ARRAY{list(_HARMFUL_VALUES)}) name
  UNION ALL {DEFAULTS} WHERE setting ~ '^(log_min|lc)_messages=') settings
"""


def hides_warning(name: str, value: str) -> bool:
    return re.fullmatch(_HARMFUL_VALUES[name], value, re.IGNORECASE) is not None


async def check_log(server: Server) -> list[Finding]:
    """Report the first obstacle, if the cluster has a reply gate."""
    if not server.settings.has_reply_gate:
        return []
    node = server.settings.node
    for statement, setting in await server.sql.value(_SETTINGS):
        name, _, value = setting.partition("=")
        # The defaults of roles and databases are the same on all nodes, so the primary reports
        # them.
        if not hides_warning(name, value) or (statement and not server.role.is_primary):
            continue
        if statement:
            remedy = f"Run: {statement} RESET {name}"
        elif name in server.settings.parameters:
            remedy = "Remove it from postgresql.settings with `primacy config apply`."
        else:
            remedy = f"On {node}, run `ALTER SYSTEM RESET {name}`, and then {_restart(node)}."
        return [_unusable(f"{name} is set to '{value}'", remedy)]
    if await asyncio.to_thread(_is_replaced, server.layout.log, server.pid):
        remedy = f"Leave the rotation of that file to primacy, and run {_restart(node)}."
        return [_unusable(f"{server.layout.log} was moved or deleted", remedy)]
    return []


def _restart(node: str) -> str:
    return f"`primacy restart --node {node} --databases`"


def _is_replaced(log: Path, pid: int) -> bool:
    """Whether the server's standard error no longer goes to the file at `log`."""
    try:
        return not log.exists() or not log.samefile(f"/proc/{pid}/fd/2")
    except OSError:  # The server has ended, or a container hides its descriptors.
        return False


def _unusable(cause: str, remedy: str) -> Finding:
    message = f"the reply gate cannot work, so a failover can lose a confirmed retry: {cause}"
    return Finding("writers", "warning", message, remedy, code=FindingCode.LOG_UNUSABLE)
