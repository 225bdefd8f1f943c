"""Finds and turns off what would let a copy of PostgreSQL data act outside itself.

The work is done in single-user mode, which starts no worker and no archiver. The changes are made
in the data directory, so every clone and backup of it has them too. All functions block.

An imported or restored copy could otherwise consume the original's subscriptions, run its scheduled
jobs, or write to its WAL archive. `Outbound` lists what is `active`, which acts by itself, and what
acts only `on_request` of a statement. The *overrides* are the settings of ALTER SYSTEM.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from primacy.engines.lending import change_owner
from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.config_file import (
    OVERRIDES_NAME,
    is_managed,
    overrides,
    render_parameters,
)
from primacy.engines.postgresql.parameters import PRELOAD, PRELOADABLE
from primacy.engines.postgresql.programs import bin_dir_of
from primacy.engines.postgresql.settings import AGENT_ROLE, PostgresSettings
from primacy.engines.programs import server_owner
from primacy.engines.seed import Outbound, Report
from primacy.errors import PrimacyError
from primacy.runtime.files import replace_file, sync_tree

ARCHIVING = re.compile(r"archive_mode|(archive|recovery)\w*_(command|library)")
"""The parameters with which a server writes to a WAL archive or deletes from it."""

_PASSIVE_LIBRARIES = {*PRELOADABLE, "passwordcheck", "pgaudit"}
_ISOLATED = {"archive_mode": "off", "max_worker_processes": 0}
"""Without worker processes, the schedulers of extensions that are not known here stay off too."""
_OPTIONS = (
    "--wal-level=logical",  # The data may have logical slots.
    "--archive-mode=on",  # A checkpoint must keep the WAL that is still to be archived.
    "--lock-timeout=10s",  # A prepared transaction would never release its lock.
    "--session-replication-role=replica",  # pg_cron's trigger needs its library preloaded.
)
# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = "SELECT datname FROM pg_database WHERE datname <> 'template0' AND datconnlimit <> -2"
_SUBSCRIPTIONS = (
    "SELECT format('the subscription %I in database %I', subname, datname) FROM pg_subscription"
    " JOIN pg_database ON pg_database.oid = subdbid WHERE subenabled OR subslotname IS NOT NULL"
)
_DETACH_SUBSCRIPTIONS = (
    "UPDATE pg_subscription"
    " SET subenabled = false, subslotname = NULL, subconninfo = 'host=/dev/null'"
)
"""Cuts all subscriptions off from their publishers.

Disabling is not enough, because DROP SUBSCRIPTION would drop the publisher's slots.
"""
_HAS_CRON = (
    "SELECT extname FROM pg_extension JOIN pg_depend ON refobjid = pg_extension.oid"
    " WHERE extname = 'pg_cron' AND deptype = 'e' AND classid = 'pg_class'::regclass"
    " AND objid = to_regclass('cron.job')"
)
"""Returns a row if `cron.job` belongs to pg_cron.

Another table of that name could run a user's code.
"""
_CRON_JOBS = (
    "SELECT format('the pg_cron job %s in database %I', coalesce(jobname::text, jobid::text),"
    " current_database()) FROM cron.job WHERE active"
)
_FOREIGN_SERVERS = (
    "SELECT format('the foreign server %I in database %I', srvname, current_database())"
    " FROM pg_foreign_server"
)


def find_outbound(settings: PostgresSettings, pgdata: Path, report: Report) -> Outbound:
    """List what the settings of ALTER SYSTEM and the catalogs of all databases would start."""
    kept = {k: v for k, v in overrides(pgdata).items() if v and not is_managed(settings, k)}
    commands = sorted(filter(ARCHIVING.fullmatch, kept.keys() - {"archive_mode"}))
    outbound = Outbound(active=[f"the {name} of ALTER SYSTEM" for name in commands])
    preloaded = str(settings.parameters.get(PRELOAD, kept.get(PRELOAD, "")))
    libraries = {Path(each).stem for each in re.findall(r'[^\s,"]+', preloaded)}
    for name in sorted(libraries - _PASSIVE_LIBRARIES - {"pg_cron"}):
        outbound.active.append(f"any background workers of the library {name}")
    try:
        with _single_user(settings, pgdata) as server:
            outbound.active += _texts(server, None, _SUBSCRIPTIONS)
            outbound.warnings += _about_superuser(server, settings.superuser)
            for database in _texts(server, None, _DATABASES):
                report(f"looking for scheduled jobs in {database}")
                outbound.on_request += _texts(server, database, _FOREIGN_SERVERS)
                if _texts(server, database, _HAS_CRON):
                    outbound.active += _texts(server, database, _CRON_JOBS)
    except PrimacyError as error:
        outbound.active.append(f"any subscriptions and jobs, which cannot be listed: {error.what}")
    return outbound


def isolate(settings: PostgresSettings, pgdata: Path, report: Report) -> list[str]:
    """Turn off all that `find_outbound` calls active, and return notes about the result."""
    with _single_user(settings, pgdata) as server:
        server.query(None, _DETACH_SUBSCRIPTIONS, *_OPTIONS)
        for database in _texts(server, None, _DATABASES):
            report(f"turning off scheduled jobs in {database}")
            if _texts(server, database, _HAS_CRON):
                server.query(database, "UPDATE cron.job SET active = false", *_OPTIONS)
    _replace_overrides(pgdata / OVERRIDES_NAME)
    if configured := [name for name in _ISOLATED if is_managed(settings, name)]:
        return [f"postgresql.settings overrides the isolation's {' and '.join(configured)}"]
    return ["this copy has max_worker_processes = 0, so it runs no parallel queries either"]


def _about_superuser(server: ScratchServer, name: str) -> list[str]:
    """Warn if the configured superuser's name belongs to an ordinary role in this data.

    Otherwise the superuser exists, or the first start creates it.
    """
    if name not in _texts(server, None, "SELECT rolname FROM pg_roles WHERE NOT rolsuper"):
        return []
    others = set(_texts(server, None, "SELECT rolname FROM pg_roles WHERE rolsuper")) - {AGENT_ROLE}
    return [
        f"{name} is an ordinary role in this data, so `primacy sql --admin` would lack most rights."
        f" Set postgresql.superuser to one of its superusers: {', '.join(sorted(others))}"
    ]


def _replace_overrides(path: Path) -> None:
    """Remove the archiving settings from ALTER SYSTEM's file, and add those of `_ISOLATED`."""
    text = os.fsdecode(path.read_bytes()) if path.is_file() and not path.is_symlink() else ""
    lines = text.split("\n")
    kept = [f"{each}\n" for each in lines if each and not ARCHIVING.match(each.strip().lower())]
    replace_file(path, map(os.fsencode, [*kept, render_parameters(_ISOLATED)]))


def _texts(server: ScratchServer, database: str | None, query: str) -> list[str]:
    """Return the sorted values of a one-column query. With None, it runs in any database.

    They are selected in hexadecimal, because they are read from the server's text output.
    """
    encoded = f"SELECT encode(textsend(line::text), 'hex') AS result FROM ({query}) AS q (line)"
    return sorted(server.names(database, encoded, *_OPTIONS))


@contextmanager
def _single_user(settings: PostgresSettings, pgdata: Path) -> Iterator[ScratchServer]:
    """Lend the data to the server's user, and yield a way to query it in single-user mode."""
    owner = server_owner(settings.unix_user)
    bin_dir = bin_dir_of(settings, pgdata)
    try:
        if owner is not None:
            change_owner(pgdata, owner)
        yield ScratchServer(
            pgdata=pgdata, bin_dir=bin_dir, owner=owner, configured=settings.parameters
        )
    finally:
        if owner is not None:
            change_owner(pgdata, (os.geteuid(), os.getegid()))
        sync_tree(pgdata)
