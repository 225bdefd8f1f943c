"""Finds PostgreSQL's programs and runs them as the server's user.

A `version` is a major version, and 0 means that none is asked for. `pgdata` is a data directory.
After `primacy upgrade`, a node remembers a directory of programs for each major version, which
takes precedence over the configured one.
"""

import re
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO

from primacy.engines.installations import program_version, read_installations
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.settings import APPLICATION, PostgresSettings
from primacy.engines.postgresql.settings import data_version as data_version
from primacy.engines.programs import run_collecting, server_owner
from primacy.errors import Rejected, Unavailable
from primacy.model import NodeId

PROGRAMS = ("postgres", "initdb", "pg_basebackup", "pg_controldata", "pg_rewind", "pg_waldump")
RPM_PACKAGES = ("postgresql-server", "postgresql-contrib")
VERSION_MIN = 15


def find_bin_dir(configured: str = "", *, pgdata: Path | None = None, version: int = 0) -> Path:
    """Return the directory of the server programs, or raise `Rejected`.

    Unless one is configured, prefer the packaged version that matches `pgdata` or `version`, then
    the one on PATH, then the newest packaged version.
    """
    version = version if pgdata is None else data_version(pgdata)
    places = [Path(configured)]
    if not configured:
        # Debian has /usr/lib/postgresql/16/bin, and the PGDG packages for RHEL /usr/pgsql-16/bin.
        packaged = {
            int(re.sub(r"\D", "", path.parent.name.partition(".")[0])): path
            for pattern in ("lib/postgresql/[0-9]*/bin", "pgsql-[0-9]*/bin")
            for path in Path("/usr").glob(pattern)
        }
        places = [packaged[version] for version in sorted(packaged, reverse=True)]
        if on_path := shutil.which("postgres"):
            places.insert(0, Path(on_path).resolve().parent)
        if matching := packaged.get(version):
            places.insert(0, matching)
    for place in places:
        if all((place / name).exists() for name in PROGRAMS):
            return place
    # No directory is complete. Name one that has at least the server.
    for place in places:
        if (place / "postgres").exists():
            missing = [name for name in PROGRAMS if not (place / name).exists()]
            raise Rejected(
                f"{place} has PostgreSQL's server, but not {', '.join(missing)}",
                hint=f"Install the rest of its programs. {_install_hint(version)}",
            )
    raise Rejected(
        f"PostgreSQL's server programs were not found{f' in {configured}' if configured else ''}",
        hint=f"Install them or set postgresql.bin_dir. {_install_hint(version)}",
    )


def _install_hint(version: int) -> str:
    """Name the packages of a major version, or with 0 those of the distribution's own."""
    debian = f"postgresql-{version}" if version else "postgresql"
    rpms = (name.replace("-", f"{version or ''}-") for name in RPM_PACKAGES)
    return (
        f"On Debian: apt-get install --no-install-recommends {debian}."
        f" On RHEL: dnf install {' '.join(rpms)}"
    )


def version_problem(version: str) -> str:
    """Explain why a version such as `14.9` cannot be used. Empty if it can, or is unknown."""
    if not version or int(version.partition(".")[0]) >= VERSION_MIN:
        return ""
    return (
        f"PostgreSQL {version} is not supported. Install version {VERSION_MIN} or later, and set"
        " postgresql.bin_dir if the old one stays on PATH"
    )


def chosen_bin_dir(settings: PostgresSettings, version: int = 0) -> str:
    """Return the directory that an upgrade has chosen for a major version, if any.

    Without a version, return the one for the node's data.
    """
    series = str(version or settings.layout.version)
    server = str(Path(settings.bin_dir, "postgres"))
    installed = read_installations(settings.layout.root)
    return installed.directory(series, settings.bin_dir, server, server_owner(settings.unix_user))


def bin_dir_of(settings: PostgresSettings, pgdata: Path | None = None) -> Path:
    """Return the directory of the programs for `pgdata`, by default the node's own data."""
    pgdata = pgdata or settings.layout.pgdata
    chosen = chosen_bin_dir(settings, version := data_version(pgdata))
    return find_bin_dir(chosen or settings.bin_dir, version=version or settings.version)


def version_warnings(settings: PostgresSettings, pgdata: Path) -> list[str]:
    """Warn if this host would start `pgdata` with the programs of another major version."""
    try:
        place = bin_dir_of(settings, pgdata)
    except Rejected:
        return []
    wanted = data_version(pgdata)
    found = program_version(place / "postgres", server_owner(settings.unix_user))
    if found.partition(".")[0] in ("", str(wanted)):
        return []
    return [
        f"the data is of PostgreSQL {wanted}, and cannot start with version {found} in {place}."
        f" Install version {wanted}, or name its programs in postgresql.bin_dir."
        f" {_install_hint(wanted)}"
    ]


class Programs:
    """The programs of one installation. Cancelling a call kills the program and waits for it."""

    def __init__(self, settings: PostgresSettings, version: int = 0) -> None:
        """`version` is the major version of the programs. With 0, it is that of the node's data."""
        self._settings = settings
        self._version = version

    def path(self, name: str) -> str:
        """Return the path of a program. It is looked up each time, since an upgrade changes it."""
        if not self._version:
            return str(bin_dir_of(self._settings) / name)
        chosen = chosen_bin_dir(self._settings, self._version)
        return str(find_bin_dir(chosen or self._settings.bin_dir, version=self._version) / name)

    async def run(
        self,
        name: str,
        *arguments: str | Path,
        server: tuple[str, NodeId] | None = None,
        login: Mapping[str, str] | None = None,
        stdin: IO[bytes] | None = None,
        on_line: Callable[[str], None] | None = None,
        tolerated: tuple[str, ...] = (),
    ) -> str:
        """Run a program and return the end of its output.

        For a program that connects to a node, `server` has the option for the connection string and
        that node, such as `("--dbname", "b")`, and `login` overrides parts of the string. `on_line`
        is called in another thread. A failure raises `Unavailable` unless the output has a
        `tolerated` text.
        """
        environment = {}
        if server is not None:
            login = {
                **self._settings.login(server[1]),
                "application_name": APPLICATION,
                **(login or {}),
            }
            environment["PGPASSWORD"] = login.pop("password")
            arguments = (*arguments, server[0], conninfo(login))
        code, output = await run_collecting(
            [self.path(name), *map(str, arguments)],
            owner=self._settings.owner,
            environment=environment,
            stdin=stdin,
            on_line=on_line,
        )
        if code != 0 and not any(text in output for text in tolerated):
            last = " ".join(output.strip().splitlines()[-4:])
            raise Unavailable(f"{name} failed: {last}", hint="Check the server logs.")
        return output

    async def control_data(self, pgdata: Path) -> dict[str, str]:
        """Return the fields of the control file, by their labels in pg_controldata."""
        lines = (await self.run("pg_controldata", pgdata)).splitlines()
        return {label: value.strip() for label, _, value in (n.partition(":") for n in lines)}
