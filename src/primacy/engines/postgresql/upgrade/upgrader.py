"""The `Upgrader` of PostgreSQL. The version of the data decides which programs are used.

`engines/upgrading.py` describes the public methods. For a minor upgrade, `switch` stops a standby
and records the new directory of programs (`engines/installations.py`). For a major one, this class
only checks and registers the programs, and `converter.py` changes the data. It also deals with
packages that were replaced under a running server.

A `bin_dir` is a directory of PostgreSQL's programs. `series_of` gives a version's major version as
a tuple, such as `(16,)`. `trusted_version` returns the version of a directory's programs, and
raises if they may not be run.
"""

import asyncio
import math
import os
import re
import secrets
import tempfile
from functools import partial
from pathlib import Path

from primacy.codes import ReasonCode
from primacy.engines.installations import (
    program_version,
    read_installations,
    real_directory,
    short_version,
    write_installations,
)
from primacy.engines.installed_programs import InstalledPrograms
from primacy.engines.postgresql.config_file import render_parameters, write_owned
from primacy.engines.postgresql.programs import Programs, chosen_bin_dir
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.upgrade.checks import VersionCheck
from primacy.engines.postgresql.upgrade.workspace import (
    Workspace,
    server_parameters,
    trusted_version,
)
from primacy.engines.programs import run_collecting
from primacy.engines.seed import Report
from primacy.engines.upgrading import Assessment
from primacy.errors import Conflict, Rejected
from primacy.replication.upgrade import series_name, series_of
from primacy.runtime.threads import to_its_end

RECEIVER_FAILURES_MIN = 6
RESTART_AGAIN_AFTER_S = 300.0


class PostgresUpgrader:
    def __init__(self, server: Server) -> None:
        self._server = server
        self._settings = server.settings
        self.installed = InstalledPrograms(server.process, server.clock)
        self.bin_dir = ""
        self._restarted_at_s = -math.inf

    async def refresh(self) -> None:
        """Look up again which programs this node would start, and their version."""

        def read_programs() -> None:
            self.bin_dir = chosen_bin_dir(self._settings, self._server.version)
            find_server = partial(self._server.programs.path, "postgres")
            self.installed.refresh(find_server, self._settings.owner)

        await asyncio.to_thread(read_programs)

    async def require_major(self, major: int) -> None:
        """Raise `Rejected` if the programs would be of another version, and so misread the data."""
        server = Programs(self._settings, major).path("postgres")
        version = await asyncio.to_thread(program_version, server, self._settings.owner)
        if major and version and series_of(version) != (major,):
            raise self.installed.refuse(
                f"it needs PostgreSQL {major}, but {server} is version {version}",
                f"Install version {major} on its host (on Debian, the package postgresql-{major})."
                " The node then continues by itself.",
            )
        self.installed.accept()

    async def restart_for_receiver(self, standby: Standby) -> None:
        """End a standby that cannot load its WAL receiver. The agent then starts it again.

        It acknowledges nothing, so this cannot block writes, and a new primary may be waiting for
        it. An updated system library can have the same effect as replaced programs.
        """
        server, target = self._server, standby.target
        if target is None or not target.lacks_receiver:
            return
        await self.refresh()
        # Programs of another major version could not start this data again.
        if series_of(self.installed.version) != (server.version,):
            return
        is_replaced = self.installed.replacement(short_version((await server.sample()).version))
        is_lasting = target.failures >= RECEIVER_FAILURES_MIN
        may_repeat = server.clock.now_s() - self._restarted_at_s >= RESTART_AGAIN_AFTER_S
        if standby.target is target and (is_replaced or (is_lasting and may_repeat)):
            self._restarted_at_s = server.clock.now_s()
            server.notices.add_restart(
                ReasonCode.RECEIVER_MISSING,
                "its server was restarted, because it could not load its WAL receiver",
                "Nothing is needed if its packages were updated.",
            )
            await server.kill()

    async def assess(self, bin_dir: str, report: Report) -> Assessment:
        """Check whether the programs in `bin_dir` could take over. The server is not changed."""
        version = await asyncio.to_thread(trusted_version, self._settings, bin_dir)
        workspace = Workspace(self._server, f"check{secrets.token_hex(4)}", bin_dir)
        check = VersionCheck(self._server, workspace)
        try:
            if series_of(version)[0] > self._server.version:
                return await check.major(version, report)
            if reasons := await self.refused_settings(bin_dir):
                blockers = [f"the new server refuses its settings: {reasons}"]
            else:
                blockers = await check.minor()
            return Assessment(version=version, blockers=blockers)
        finally:
            await to_its_end(workspace.remove)

    async def refused_settings(self, bin_dir: str) -> str:
        """Return why the server program in `bin_dir` refuses the present settings, if it does."""
        with tempfile.TemporaryDirectory() as folder:
            text = render_parameters(server_parameters(self._settings))
            write_owned(Path(folder, "postgresql.conf"), text, self._settings.owner)
            if owner := self._settings.owner:
                os.chown(folder, *owner)
            # With -C, the server only reads its configuration and prints one setting.
            argv = [f"{bin_dir}/postgres", "-C", "port", "-D", folder]
            code, output = await run_collecting(argv, owner=self._settings.owner)
        reasons = re.findall(r"(?:LOG|FATAL): +(.*?)(?: in file .*)?$", output, re.MULTILINE)
        return ("; ".join(reasons) or output.strip()) if code else ""

    async def register(self, bin_dir: str) -> None:
        """Record the programs of another major version, for the time when the data has it."""
        version = await asyncio.to_thread(trusted_version, self._settings, bin_dir)
        if series_of(version)[0] != self._server.version:
            await self._choose(version, bin_dir)

    async def switch(self, bin_dir: str) -> None:
        """Stop this standby, and have its next start use `bin_dir`. "" keeps the directory."""
        if self._server.role.is_primary:
            raise Conflict("the server is the primary", hint="Switch over first.")
        if not bin_dir:
            await self._server.stop()
            return
        version = await asyncio.to_thread(trusted_version, self._settings, bin_dir)
        if series_of(version)[0] != self._server.version:
            raise Rejected(
                f"version {version} cannot use data of version {self._server.version}",
                hint="Cancel the job, and run `primacy upgrade --check`.",
            )
        await self._server.stop()
        await self._choose(version, bin_dir)

    async def match(self, version: str) -> None:
        """Prepare to clone a donor that runs `version`. Raises if its programs are missing."""
        await self.require_major(series_of(version)[0])
        self._server.donor_version = series_of(version)[0]

    async def _choose(self, version: str, bin_dir: str) -> None:
        """Record `bin_dir` as the directory of the programs for this version's major version."""
        root = self._server.layout.root
        chosen = {series_name(version): bin_dir}
        installations = read_installations(root)
        current_series = str(self._server.version)
        is_recorded = current_series in chosen or current_series in installations.directories
        if self._server.version and not is_recorded:
            # Backups of this version must stay restorable when the configuration moves on.
            chosen[current_series] = real_directory(self._server.programs.path("postgres"))
        await to_its_end(
            write_installations, root, installations.adding(self._settings.bin_dir, chosen)
        )
        await self.refresh()
