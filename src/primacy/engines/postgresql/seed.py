"""Checks and copies the PostgreSQL data directory from which a new cluster starts."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from primacy.engines.postgresql import initial_settings
from primacy.engines.postgresql.programs import bin_dir_of
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.source_access import is_stricter
from primacy.engines.postgresql.timelines import EPOCH_COMMENT
from primacy.engines.programs import server_owner
from primacy.engines.seed import Report, copy_tree
from primacy.errors import Rejected
from primacy.runtime.files import replace_file, without_links

# Files whose presence rules a directory out, each with the reason.
_OBSTACLES = {
    "postmaster.pid": "its server is running or was not shut down",
    "standby.signal": "it belongs to a standby",
    "recovery.signal": "its recovery has not finished",
    "pg_tblspc/*": "it has tablespaces",
}


def copy_seed(source: Path, target: Path, report: Report) -> None:
    """Copy a stopped primary's data or a base backup. Raises `Rejected` for anything else."""
    problems = [reason for pattern, reason in _OBSTACLES.items() if any(source.glob(pattern))]
    if not (source / "PG_VERSION").is_file():
        problems = ["it is not a PostgreSQL data directory"]
    if problems:
        raise Rejected(
            f"a cluster cannot start from {source}: {'; '.join(problems)}",
            hint="Give the data directory of a stopped primary, or one made by pg_basebackup.",
        )
    copy_tree(source, target, report=report)


def take_over_settings(
    settings: PostgresSettings, source: Path, target: Path, shown: Callable[[str, str], str]
) -> str:
    """Keep in `target` the settings of `source` that decide query results.

    Returns a message that tells the user which settings are kept and which are not. `shown` formats
    the name and value of one that is not.
    """
    advice = "Put what you need in [postgresql.settings] and postgresql.hba"
    # Data from another primacy cluster already has the file of kept settings.
    if (target / initial_settings.FILE_NAME).exists():
        return f"the other cluster's settings and access rules are not taken over. {advice}"
    if (path := initial_settings.configuration_file(source)) is None:
        return f"postgresql.conf was not found, so it and pg_hba.conf are not taken over. {advice}"
    given = initial_settings.read_configuration(path)
    for name in settings.parameters:
        given.pop(name.lower(), None)
    kept = {}
    with suppress(Rejected):  # This host may lack the programs. Then every setting is listed.
        server = str(bin_dir_of(settings, target) / "postgres")
        kept = initial_settings.affecting_results(given, server, server_owner(settings.unix_user))
    initial_settings.keep_settings(target, kept, None)
    dropped = ", ".join(shown(name, value) for name, value in given.items() if name not in kept)
    return (
        f"of {path}, these settings stay in effect: {', '.join(kept) or 'none'}. pg_hba.conf and"
        f" these are not taken over: {dropped or 'none'}. {advice}"
    )


def has_stricter_rules(source: Path, clients: Sequence[str]) -> bool:
    """Whether the data's server may have refused a password from the networks `clients`."""
    path = initial_settings.configuration_file(source)
    # A cluster's data never ran with the files that it contains.
    if not clients or path is None or (source / initial_settings.FILE_NAME).exists():
        return False
    named = initial_settings.read_configuration(path).get("hba_file", "pg_hba.conf")
    rules = path.parent / named
    return rules.is_file() and is_stricter(rules.read_text(errors="replace"), clients)


def remove_epoch_comments(pgdata: Path, owner: tuple[int, int] | None) -> None:
    """Remove from the timeline history files the comments that give each timeline's epoch.

    The files are the server's, so root follows no link to read or replace them.
    """
    for name in [each.name for each in pgdata.glob("pg_wal/*.history")]:
        with without_links(pgdata, "pg_wal") as directory:
            fd = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW)
            with os.fdopen(fd, errors="replace") as file:  # It can name a restore point.
                text = EPOCH_COMMENT.sub("", file.read())
            if text:
                replace_file(directory / name, [text.encode()], owner=owner)
