"""A directory with an empty cluster of the new version, and the runs of pg_upgrade into it.

After `create`, a workspace has three uses. `check` runs `pg_upgrade --check` beside the live
server, `scratch_server` starts the new cluster for a rehearsal, and `upgrade` does the real
conversion. The last two use the empty cluster up. "Cluster" has PostgreSQL's meaning here: one data
directory.
"""

import asyncio
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path

from primacy.engines.installations import check_path, program_version
from primacy.engines.postgresql import backends
from primacy.engines.postgresql.config_file import (
    OVERRIDES_NAME,
    overrides,
    render_parameters,
    write_owned,
)
from primacy.engines.postgresql.initial_settings import initial_settings, keep_settings
from primacy.engines.postgresql.parameters import DEFAULTS
from primacy.engines.postgresql.programs import PROGRAMS
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.programs import run_collecting
from primacy.engines.trust import check_trusted
from primacy.errors import Rejected
from primacy.replication.upgrade import series_of
from primacy.runtime.files import replace_file, sync_directory
from primacy.runtime.process_tree import kill_together
from primacy.runtime.processes import ProcessName, process_start_time, watch
from primacy.runtime.temporary import short_path_directory
from primacy.runtime.threads import to_its_end

UPGRADE_PROGRAMS = (
    *PROGRAMS,
    *("pg_upgrade", "pg_ctl", "pg_dump", "pg_dumpall", "pg_restore", "pg_resetwal", "pg_checksums"),
    *("psql", "vacuumdb"),
)
CHECKSUMS_BY_DEFAULT_VERSION = 18
TRANSACTION_TIMEOUT_VERSION = 17
INSTALL_USER_NAME = "postgresql-install-user"
JOBS_MAX = 8
DETAIL_CHARS_MAX = 600
PORTS = ("50431", "50432")
"""The ports of the old and the new server. They only name sockets in a private directory."""

# Settings that keep the servers of an upgrade from listening, waiting for standbys or logging
# elsewhere.
_QUIET = {
    "listen_addresses": "",
    "synchronous_standby_names": "",
    "max_slot_wal_keep_size": -1,
    "logging_collector": False,
    "log_destination": "stderr",
    "lc_messages": "C",
    "wal_log_hints": True,
}
# The scratch server's data is thrown away, and it runs beside the live one.
_SCRATCH = {"fsync": False, "shared_buffers": "128MB", "huge_pages": "off", "max_wal_size": "256MB"}
_SESSION = (
    "-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0 -c role=none"
    " -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off"
    r" -c default_transaction_isolation=read\ committed -c default_transaction_deferrable=off"
)
"""The tools must not be subject to the defaults that users have given to roles and databases."""
_CAUSE = re.compile(r"(?:ERROR|FATAL):(?! +terminating).*|from TOC entry .*")
_STAND_IN = "base global pg_multixact pg_subtrans pg_tblspc pg_twophase pg_wal pg_xact"
"""The directories that pg_upgrade expects in the old data directory. See `check`."""


def trusted_version(settings: PostgresSettings, bin_dir: str, *, is_major: bool = False) -> str:
    """Return the version of the programs. Raises `Rejected` if they may not be run. Blocks."""
    check_path(bin_dir)
    names = UPGRADE_PROGRAMS if is_major else PROGRAMS
    present = [name for name in UPGRADE_PROGRAMS if os.path.lexists(Path(bin_dir, name))]
    programs = [Path(bin_dir, name) for name in dict.fromkeys((*names, *present))]
    check_trusted(programs, settings.layout.root, settings.owner)
    if not (version := program_version(Path(bin_dir, "postgres"), settings.owner)):
        raise Rejected(f"{bin_dir}/postgres does not run", hint="Check its installation.")
    return version


def server_parameters(settings: PostgresSettings) -> Mapping[str, object]:
    """Return the settings that a server of another version has to accept."""
    pgdata = settings.layout.pgdata
    return {**DEFAULTS, **initial_settings(pgdata), **overrides(pgdata), **settings.parameters}


async def note_install_user(server: Server) -> None:
    """Let pg_upgrade log in as the role that initdb created, which is the only one it accepts.

    The name is also kept in a file, because the conversion needs it while the server is stopped.
    """
    # That role always has the OID 10.
    name = await server.sql.value("SELECT pg_get_userbyid(10)::text")
    await to_its_end(replace_file, server.layout.run / INSTALL_USER_NAME, [name.encode()])
    if name not in (server.settings.superuser, server.role.install_user):
        await server.configure(install_user=name)


class Workspace:
    """STATE_DIR/upgrade/NAME. Only `work` belongs to the server's user."""

    def __init__(self, server: Server, name: str, bin_dir: str = "") -> None:
        if not name.isalnum():
            raise Rejected(f"{name!r} is not the name of an upgrade", hint="Start another one.")
        self._server = server
        self._settings = server.settings
        self._bin_dir = bin_dir
        self.root = server.layout.upgrade / name
        self.work = self.root / "work"
        self.pgdata = self.work / "pgdata"
        self._fresh = self.root / "fresh"
        """A file that exists while `pgdata` is as initdb left it."""

    @property
    def install_user(self) -> str:
        try:
            return (self._server.layout.run / INSTALL_USER_NAME).read_text(encoding="utf-8")
        except FileNotFoundError:
            return self._settings.superuser

    async def create(self) -> None:
        """Create the empty cluster, with the properties that pg_upgrade cannot change."""
        settings, programs = self._settings, self._server.programs
        version = await asyncio.to_thread(trusted_version, settings, self._bin_dir, is_major=True)
        check_path(str(self.root))
        if self._fresh.exists():
            return
        await to_its_end(self._make_directories)
        control = await programs.control_data(settings.layout.pgdata)
        options = [f"--wal-segsize={int(control['Bytes per WAL segment']) >> 20}"]
        if int(control["Data page checksum version"]):
            options.append("--data-checksums")
        elif series_of(version)[0] >= CHECKSUMS_BY_DEFAULT_VERSION:
            options.append("--no-data-checksums")
        await self.run(
            *("initdb", "--encoding=UTF8", "--locale=C.UTF-8", "--auth=reject", "--no-sync"),
            *(*options, f"--username={self.install_user}", "-D", str(self.pgdata)),
        )
        self._fresh.touch()

    def _make_directories(self) -> None:
        self.remove()
        for path in (self.root.parent, self.root):
            path.mkdir(exist_ok=True)
            path.chmod(0o711)
        self.work.mkdir(mode=0o700)
        if owner := self._settings.owner:
            os.chown(self.work, *owner)

    def remove(self) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self.root)

    async def run(
        self,
        name: str,
        *arguments: str,
        script: str = "",
        on_line: Callable[[str], None] | None = None,
    ) -> str:
        """Run a program of the new version. A failure raises `Rejected`."""
        options = _SESSION
        if self._server.version >= TRANSACTION_TIMEOUT_VERSION:
            options += " -c transaction_timeout=0"
        with tempfile.TemporaryFile() as stdin:
            stdin.write(script.encode())
            stdin.seek(0)
            code, output = await run_collecting(
                [str(Path(self._bin_dir, name)), *arguments],
                owner=self._settings.owner,
                environment={"PGOPTIONS": options},
                stdin=stdin,
                cwd=self.work,
                on_line=on_line,
            )
        if code != 0:
            reason = await asyncio.to_thread(self._explain, output)
            raise Rejected(f"{name} failed: {reason}", hint="Remove the cause and try again.")
        return output

    async def check(self) -> None:
        """Run pg_upgrade's checks against the running server.

        pg_upgrade first tries to start the old server, so it is given a directory that has the
        real one's control file and process ID but no data.
        """
        with self._sockets() as sockets:
            stand_in = await to_its_end(self._make_stand_in, sockets)
            port = self._settings.peer(self._settings.node).port
            await self._pg_upgrade(stand_in, sockets, str(port), "--check")

    @asynccontextmanager
    async def scratch_server(self) -> AsyncIterator[Path]:
        """Run the new cluster as pg_upgrade would, and yield the directory of its socket."""
        self._fresh.unlink()
        with self._sockets() as sockets:
            _, new_conf = await to_its_end(self._write_configuration, _SCRATCH)
            # -b is the server's mode for a binary upgrade.
            options = f"--config-file={new_conf} -b -p {PORTS[1]} -k {sockets}"
            control = ("pg_ctl", "-D", str(self.pgdata), "--wait", "--timeout=3600")
            try:
                await self.run(*control, "--log=scratch.log", "-o", options, "start")
                yield sockets
            finally:
                try:
                    with suppress(Rejected):  # Unlike a kill, this frees its shared memory.
                        await self.run(*control, "--mode=immediate", "stop")
                finally:
                    await end_conversion(self._settings)

    async def upgrade(self) -> None:
        """Run pg_upgrade on the stopped server's data, and leave that data usable."""
        self._fresh.unlink()
        try:
            with self._sockets() as sockets:
                jobs = f"--jobs={min(JOBS_MAX, os.cpu_count() or 1)}"
                await self._pg_upgrade(self._settings.layout.pgdata, sockets, PORTS[0], jobs)
        finally:
            await end_conversion(self._settings)
            await backends.kill_backends(self._settings)
        await to_its_end(self._keep_overrides)

    async def _pg_upgrade(self, old: Path, sockets: Path, port: str, *options: str) -> None:
        old_conf, new_conf = await to_its_end(self._write_configuration, {})
        await self.run(
            *("pg_upgrade", "--link", "--no-sync", *options),
            *(f"--username={self.install_user}", f"--socketdir={sockets}"),
            f"--old-bindir={Path(self._server.programs.path('postgres')).parent}",
            *(f"--new-bindir={self._bin_dir}", f"--old-datadir={old}", f"--old-port={port}"),
            *(f"--new-datadir={self.pgdata}", f"--new-port={PORTS[1]}"),
            f"--old-options=--config-file={old_conf}",
            f"--new-options=--config-file={new_conf}",
        )

    @contextmanager
    def _sockets(self) -> Iterator[Path]:
        """Yield a private directory whose path is short enough for a socket.

        Its link `live` leads to the running server's sockets.
        """
        with tempfile.TemporaryDirectory(prefix="primacy-", dir=short_path_directory()) as name:
            Path(name, "live").symlink_to(self._settings.layout.sockets)
            if owner := self._settings.owner:
                os.chown(name, *owner)
            yield Path(name)

    def _make_stand_in(self, sockets: Path) -> Path:
        """Create the directory that `check` passes off as the old server's, and return it."""
        pgdata, stand_in = self._settings.layout.pgdata, self.root / "stand-in"
        folders = [stand_in, *(stand_in / name for name in _STAND_IN.split())]
        for folder in folders:
            folder.mkdir(mode=0o700)
        lines = (pgdata / "postmaster.pid").read_text().splitlines()
        # This line names the directory of the server's socket.
        lines[4] = str(sockets / "live")
        (stand_in / "postmaster.pid").write_text("\n".join([*lines, ""]))
        for name in ("PG_VERSION", "global/pg_control"):
            shutil.copyfile(pgdata / name, stand_in / name, follow_symlinks=False)
        if owner := self._settings.owner:
            for path in (*stand_in.rglob("*"), stand_in):
                os.lchown(path, *owner)
        return stand_in

    def _write_configuration(self, for_new: Mapping[str, object]) -> Sequence[str]:
        """Write the old and the new server's configuration, and return the two file names.

        `for_new` are further settings for the new server.
        """
        settings = self._settings
        hba = self.work / "pg_hba.conf"
        write_owned(hba, "local all all trust\n", settings.owner)
        shared = {**server_parameters(settings), **_QUIET, "hba_file": hba}
        files = {
            f"{_marker(settings)}old.conf": {**shared, "cluster_name": settings.tag},
            f"{_marker(settings)}new.conf": {**shared, "archive_mode": False, **for_new},
        }
        for name, values in files.items():
            write_owned(self.work / name, render_parameters(values), settings.owner)
        return list(files)

    def _keep_overrides(self) -> None:
        """Copy the kept settings and those of ALTER SYSTEM to the new data."""
        if kept := initial_settings(self._settings.layout.pgdata):
            keep_settings(self.pgdata, kept, self._settings.owner)
        source = self._settings.layout.pgdata / OVERRIDES_NAME
        if source.is_file() and not source.is_symlink():
            replace_file(
                self.pgdata / OVERRIDES_NAME, [source.read_bytes()], owner=self._settings.owner
            )

    def _explain(self, output: str) -> str:
        """Quote the failure and the files that it names, since they are about to be removed."""
        lines = [line.strip() for line in output.splitlines()]
        first = next((n for n, line in enumerate(lines) if re.search(r"fatal$|\*failure", line)), 0)
        skipped = re.compile(r"$|-+$|\*failure|Failure, exiting|.* (ok|fatal)$|Performing ")
        # Keep the last lines from the first failure on, without rules and checks that have passed.
        text = " ".join([line for line in lines[first:] if not skipped.match(line)][-12:])
        for path in sorted(self.pgdata.glob("pg_upgrade_output.d/**/*.*")):
            if str(path) in text and path.is_file() and not path.is_symlink():
                content = path.read_text(errors="replace")
                errors = _CAUSE.findall(content)
                is_aborted = not errors and "terminating connection" in content
                quoted = " ".join(" ".join(errors or [content]).split())[:DETAIL_CHARS_MAX]
                text = text.replace(str(path), path.name) + ("" if is_aborted else f" [{quoted}]")
        return text


def _marker(settings: PostgresSettings) -> str:
    """Return the prefix of the configuration files, by which an upgrade's processes are found.

    It is on the command line of pg_upgrade, and of the servers that it starts for this node.
    """
    return f"upgrade-{settings.tag}-"


async def end_conversion(settings: PostgresSettings) -> None:
    """End what is left of pg_upgrade, and let the old version start again.

    pg_upgrade renames the old control file because the two clusters share files. That is harmless
    until the new one is started, which happens only after it has replaced the old one.
    """
    killed = await asyncio.to_thread(kill_together, lambda: _processes(settings))
    for name in killed:
        if process := watch(name.pid, started=name.started):
            with closing(process):
                await process.exited()
    control = settings.layout.pgdata / "global" / "pg_control"
    if control.with_suffix(".old").exists() and not control.exists():
        control.with_suffix(".old").rename(control)
        await to_its_end(sync_directory, control.parent)


def _processes(settings: PostgresSettings) -> list[ProcessName]:
    option = f"--config-file={_marker(settings)}".encode()
    user = (settings.owner or (os.geteuid(),))[0]
    found = []
    for entry in os.scandir("/proc"):
        with suppress(OSError):
            is_own = entry.name.isdigit() and entry.stat().st_uid == user
            if is_own and option in Path(entry, "cmdline").read_bytes():
                found.append(ProcessName(int(entry.name), process_start_time(int(entry.name)) or 0))
    return found
