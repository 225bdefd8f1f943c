"""Prepares or repairs a stopped primary's data in single-user mode, which needs no login."""

import tempfile
from collections.abc import Sequence
from pathlib import Path

from primacy.engines.first_user import read_first_user
from primacy.engines.postgresql import catalog, first_user
from primacy.engines.postgresql.programs import Programs
from primacy.engines.postgresql.settings import DATABASES, PostgresSettings, data_version
from primacy.errors import Unavailable

_OPEN_DATABASE = "UPDATE pg_database SET datallowconn = true WHERE datname = current_database()"
_OPTIONS = (
    "--synchronous-commit=local",
    "--default-transaction-read-only=off",
    "--session-preload-libraries=",
    "--local-preload-libraries=",
    "--search-path=pg_catalog",
    "--statement-timeout=0",
    "--log-destination=stderr",
)


async def restore_access(settings: PostgresSettings, pgdata: Path, *, is_new: bool) -> None:
    """Make sure that the agent's roles and database exist and accept it.

    Data that `is_new` to the cluster also gets the heartbeat table and safe subscriptions.
    """
    optional = catalog.creations(settings)
    required = catalog.alterations(settings)
    if is_new:
        optional += catalog.CREATE_HEARTBEAT
        required.append(catalog.SECURE_SUBSCRIPTIONS)
    required.append(_OPEN_DATABASE)
    try:
        await _run(settings, pgdata, DATABASES[0], optional, required)
    except Unavailable as error:
        if f'database "{DATABASES[0]}" does not exist' not in error.what:
            raise
        # This mode ignores ALLOW_CONNECTIONS, so it can use template0.
        await _run(settings, pgdata, "template0", (), [catalog.CREATE_DATABASE])
        await _run(settings, pgdata, DATABASES[0], optional, required)


async def add_first_user(settings: PostgresSettings, pgdata: Path) -> None:
    """Create whichever is missing of the first user and its database, after `restore_access`."""
    if (user := read_first_user(settings.first_user)) is not None:
        await _run(
            settings, pgdata, DATABASES[0], first_user.creations(user), [first_user.check(user)]
        )


async def _run(
    settings: PostgresSettings,
    pgdata: Path,
    database: str,
    optional: Sequence[str],
    required: Sequence[str],
) -> None:
    """Run one-line statements. Those in `optional` may fail, and those in `required` may not."""
    lines = ["SET exit_on_error = off", *optional, "SET exit_on_error = on", *required]
    with tempfile.TemporaryFile() as script:
        script.writelines(f"{line}\n".encode() for line in lines)
        script.seek(0)
        await Programs(settings, data_version(pgdata)).run(
            *("postgres", "--single", "-D", pgdata),
            *(f"--config-file={settings.layout.config_file}", *_OPTIONS, database),
            stdin=script,
        )
