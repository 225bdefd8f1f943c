"""Checks the settings that stop clients but not the agent, which overrides them.

A preloaded library that is missing makes every login fail, and `default_transaction_read_only`
makes writes fail. The agent's health checks notice neither, so `maintenance.py` runs this check. A
missing library that ALTER SYSTEM has named is removed from the settings, because nobody could log
in to do so. Everything else is reported as a finding.
"""

import asyncio
import re

from primacy.codes import FindingCode
from primacy.engines.postgresql.config_file import overrides, reset_overrides
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.risks import DEFAULTS
from primacy.engines.postgresql.server import Server
from primacy.errors import Unavailable
from primacy.model import Finding

_LIBRARIES = ("session_preload_libraries", "local_preload_libraries")
_LIBRARY_DEFAULTS = f"""
SELECT json_agg(json_build_array(statement, setting)) FROM ({DEFAULTS}) defaults
WHERE setting ~ '^(session|local)_preload_libraries='
"""
_READ_ONLY = "default_transaction_read_only"
_APPLY_PREVIOUS = "Remove it from postgresql.settings with `primacy config apply`."
_EDIT_BY_HAND = (
    "Remove it from postgresql.settings in the file on every host, and run"
    " `primacy restart --rolling --agents --databases`."
)


async def check_login_settings(server: Server) -> list[Finding]:
    """Check the server's settings, and on a primary also the defaults of roles and databases."""
    # `overrides` returns the settings that ALTER SYSTEM has made.
    system_overrides = await asyncio.to_thread(overrides, server.layout.pgdata)
    values = {**system_overrides, **server.settings.parameters}
    findings = []
    for name in _LIBRARIES:
        if not (error := await _load_error(server, name, str(values.get(name, "")))):
            continue
        message = f"nobody can log in because of {name}: {error}"
        if name not in system_overrides:
            findings.append(
                Finding(
                    "database",
                    "critical",
                    message,
                    _EDIT_BY_HAND,
                    is_problem=True,
                    code=FindingCode.LOGINS_FAIL,
                )
            )
            continue
        removed = await asyncio.to_thread(
            reset_overrides, server.settings, server.layout.pgdata, name.__eq__
        )
        await server.configure()
        server.notices.add(
            f"ALTER SYSTEM was undone for {listed(removed)}, which prevented logins: {error}",
            "Install the library on every node before you set it.",
        )
    if re.fullmatch("on|true|yes|1", str(values.get(_READ_ONLY)), re.IGNORECASE):
        remedy = f"On {server.settings.node}, run: ALTER SYSTEM RESET {_READ_ONLY}, and reload."
        findings.append(
            Finding(
                "database",
                "critical" if server.role.is_primary else "warning",
                f"{_READ_ONLY} is on, so clients cannot write while this node is the primary",
                remedy if _READ_ONLY in system_overrides else _APPLY_PREVIOUS,
                is_problem=server.role.is_primary,
                code=FindingCode.READ_ONLY_DEFAULT,
            )
        )
    return findings + (await _check_role_defaults(server) if server.role.is_primary else [])


async def _check_role_defaults(server: Server) -> list[Finding]:
    """Report the first default of a role or database that names a library which cannot load."""
    for statement, setting in await server.sql.value(_LIBRARY_DEFAULTS) or ():
        name, _, libraries = setting.partition("=")
        if error := await _load_error(server, name, libraries):
            message = f"a default for {name} prevents logins: {error}"
            remedy = f"Log in with PGOPTIONS='-c {name}=' and run: {statement} RESET {name}"
            return [
                Finding(
                    "database",
                    "critical",
                    message,
                    remedy,
                    is_problem=True,
                    code=FindingCode.LOGINS_FAIL,
                )
            ]
    return []


async def _load_error(server: Server, name: str, libraries: str) -> str:
    """Return why a library in the list cannot be loaded, or an empty string."""
    for library in filter(None, (each.strip(' "') for each in libraries.split(","))):
        # The server looks for `local_preload_libraries` in its folder of plugins.
        is_plugin = name == "local_preload_libraries" and "/" not in library
        path = (f"$libdir/plugins/{library}" if is_plugin else library).replace("'", "''")
        try:  # A loaded library stays in its session, so this uses a temporary connection.
            with peer_pool(server.settings, server.settings.node) as sql:
                await sql.value(f"LOAD '{path}'")
        except Unavailable as error:
            if "could not access file" not in error.what and "library" not in error.what:
                raise
            return error.what.removeprefix("PostgreSQL: ")
    return ""
