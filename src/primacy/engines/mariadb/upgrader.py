"""The `Upgrader` of MariaDB and MySQL.

Their data does not tell which programs last used it, so `Installations.current` does. It changes
only after a clean shutdown, because a new major version cannot recover an older one's crash.

The nodes are upgraded one at a time. `assess` checks the new programs against the settings and the
tables, and `switch` stops the server and records them. The next start then runs the *upgrade step*,
which converts the system tables (`lifecycle.py`). A *series* is a major version, such as `10.11`.
`engines/upgrading.py` describes the public methods.

`Installations` is a file in the node's state directory. It has the program directory of each
series, the `current` series, whether the upgrade step `is_step_due`, and what the `last_start` ran.
`self.installed` is the version of the programs that a start would use now. `bin_dir` is a directory
with the new programs.
"""

import asyncio
import shlex
import shutil
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import astuple
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.engines.installations import (
    LastStart,
    check_path,
    program_version,
    read_installations,
    real_directory,
    write_installations,
)
from primacy.engines.installed_programs import InstalledPrograms
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.installation import parse_version, rejected_options, version_problem
from primacy.engines.mariadb.server import maintenance_session, run_as_maintenance
from primacy.engines.mariadb.settings import ChosenPrograms, MariaDbSettings
from primacy.engines.process import SEARCH_PATH, ServerProcess, program_path
from primacy.engines.seals import Seals
from primacy.engines.seed import Report
from primacy.engines.trust import check_trusted
from primacy.engines.upgrading import Assessment
from primacy.errors import Rejected, Unavailable
from primacy.replication.upgrade import Series, numbers_of, series_name, series_of
from primacy.runtime.threads import to_its_end
from primacy.sqlwire.quoting import backquoted

CHECK_TABLE_S = 3600.0
SWITCHOVER_S = 1.0
NAMES_SHOWN = 10

_TABLES = (
    "SELECT TABLE_SCHEMA AS db, TABLE_NAME AS name FROM information_schema.TABLES"
    " WHERE TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED', 'VIEW') AND TABLE_SCHEMA NOT IN"
    " ('mysql', 'sys', 'performance_schema', 'information_schema', 'primacy')"
)


class BinlogUpgrader:
    """Implements `Upgrader` for MariaDB. MySQL overrides the checks."""

    # These make the server program check its options and exit.
    check_arguments: tuple[str, ...] = ("--help", "--verbose")

    def __init__(
        self,
        settings: MariaDbSettings,
        process: ServerProcess,
        seals: Seals,
        stop: Callable[[], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._process = process
        self._seals = seals
        self._stop = stop
        self.installed = InstalledPrograms(process, clock)
        self.bin_dir = ""

    async def refresh(self) -> None:
        """Look again at the directory and the version of the installed programs."""

        def look() -> None:
            programs = self._settings.installed
            self.bin_dir = programs.bin_dir if isinstance(programs, ChosenPrograms) else ""
            self.installed.refresh(partial(program_path, programs.server), self._settings.owner)

        await asyncio.to_thread(look)

    async def check_start(self, incarnation: str) -> None:
        """Raise `Rejected` if a package has brought another major version than the data last had.

        Such a start cannot be undone, so an upgrade, the configuration or a file must ask for it.
        """
        await self.refresh()
        if not (series := series_name(self.installed.version)):
            return
        state_dir = self._settings.state_dir
        recorded = read_installations(state_dir)
        start = LastStart(incarnation, self._settings.programs.server, series)
        last = recorded.last_start or start
        # The data and the configured program are as at the last start, and only the series differs.
        is_replaced = last != start and replace(last, series=series) == start
        consent = state_dir / f"accept-{series}"
        if is_replaced and not recorded.is_step_due:
            if not consent.exists():
                remedy = f"Install version {last.series} again."
                if numbers_of(series) > numbers_of(last.series):
                    remedy += (
                        " To upgrade this node instead, which cannot be undone, run"
                        f" `touch {shlex.quote(str(consent))}` on its host."
                    )
                raise self.installed.refuse(
                    f"its data is of version {last.series}, but its programs have been replaced"
                    f" by version {self.installed.version}",
                    remedy,
                )
            recorded = replace(recorded, is_step_due=True)
        await to_its_end(write_installations, state_dir, replace(recorded, last_start=start))
        consent.unlink(missing_ok=True)
        self.installed.accept()

    def _trusted_version(self, bin_dir: str) -> str:
        """Return the version in `bin_dir`, after checking that its programs are safe to run."""
        check_path(bin_dir)
        programs = self._settings.programs_in(bin_dir)
        owner = self._settings.owner
        check_trusted(map(Path, self._needed(programs)), self._settings.state_dir, owner)
        if not (version := program_version(programs.server, owner)):
            raise Rejected(f"{programs.server} does not run", hint="Check its installation.")
        return version

    def _needed(self, programs: ChosenPrograms) -> list[str]:
        """Return the paths of all programs that the node would run from that installation."""
        # mariadb-upgrade runs the client and mariadb-check from its own directory.
        helpers = [str(Path(programs.upgrade).with_name(n)) for n in ("mariadb", "mariadb-check")]
        named = [each for each in astuple(programs) if each != programs.bin_dir]
        return [*named, programs.upgrade, *helpers]

    async def assess(self, bin_dir: str, report: Report) -> Assessment:
        """List what blocks an upgrade to the programs in `bin_dir`, without changing anything."""
        settings = self._settings
        version = await asyncio.to_thread(self._trusted_version, bin_dir)
        programs = settings.programs_in(bin_dir)
        arguments = (*programs.server_options, *self.check_arguments)
        refused = await asyncio.to_thread(
            rejected_options, programs.server, settings.further, arguments, settings.owner
        )
        section = f"[{settings.dialect.engine}.settings]"
        blockers = [
            f"the new server refuses a setting: {why}. Change {section}." for why in refused
        ]

        def query(connection: Connection) -> list[str]:
            running = series_of(_version(connection))
            found = list(self._of_versions(connection, running, version))
            return found + (_of_data(connection) if series_of(version) > running else [])

        report("checking the accounts and tables")
        session = maintenance_session(settings, "upgrade", read_s=CHECK_TABLE_S)
        try:
            blockers += await session.run(query, within_s=24 * CHECK_TABLE_S)
        finally:
            session.reset()
        return Assessment(version=version, blockers=blockers, pause_s=SWITCHOVER_S)

    def _of_versions(self, connection: Connection, running: Series, version: str) -> Iterator[str]:
        """Yield the reasons against an upgrade from `running` to `version`."""
        del connection, running
        if problem := version_problem(parse_version(version)):
            yield f"{problem.partition('. Upgrade')[0]}. Choose a later version."

    async def register(self, bin_dir: str) -> None:
        """Record `bin_dir` for its series, unless the node runs that series already."""
        series = series_name(await asyncio.to_thread(self._trusted_version, bin_dir))
        await self.refresh()
        if series != series_name(self.installed.version):
            await self._save({series: bin_dir})

    async def switch(self, bin_dir: str) -> None:
        """Shut the server down cleanly, and make its next start use the programs in `bin_dir`."""
        # Without a directory, the node restarts on its installed programs, as in a minor upgrade.
        if bin_dir:
            series = series_name(await asyncio.to_thread(self._trusted_version, bin_dir))
            await self._shut_down()
            await self._save({series: bin_dir}, current=series, is_step_due=True)
            return
        await self._shut_down()
        if shutil.which(self._settings.installed.upgrade, path=SEARCH_PATH):
            state_dir = self._settings.state_dir
            due = replace(read_installations(state_dir), is_step_due=True)
            await to_its_end(write_installations, state_dir, due)

    async def _shut_down(self) -> None:
        await run_as_maintenance(self._settings, _prepare_shutdown)
        log = self._settings.layout.server_log
        offset = log.stat().st_size
        await self._stop()
        with log.open("rb") as file:
            file.seek(offset)
            if b"Shutdown complete" not in file.read():
                raise Unavailable(
                    "the server did not shut down cleanly", hint="It recovers in its old version."
                )

    async def match(self, version: str) -> None:
        """Before a clone, change to the programs of the donor's major version, if that differs.

        They cannot use this node's data, so the server is killed and the data is marked as torn.
        """
        await self.refresh()
        self.installed.accept()
        series = series_name(version)
        if series == series_name(self.installed.version):
            return
        if series not in read_installations(self._settings.state_dir).directories:
            raise self.installed.refuse(
                f"the donor runs version {version}, and this node {self.installed.version}",
                f"Install version {series} on its host. The node then continues by itself.",
            )
        await self._process.kill()
        await to_its_end(self._seals.note, is_torn=True)
        await self._save({}, current=series, is_step_due=False)

    async def _save(self, directories: dict[str, str], **changes: object) -> None:
        """Add `directories`, by series, to the `Installations`, and set the fields in `changes`."""
        settings = self._settings
        installed = read_installations(settings.state_dir)
        current_series = series_name(self.installed.version)
        if current_series and current_series not in installed.directories:
            # A clone or a restore may need this version when the configuration has moved on.
            directories = {
                current_series: real_directory(program_path(settings.installed.server))
            } | directories
        changed = replace(installed.adding(settings.programs.server, directories), **changes)
        await to_its_end(write_installations, settings.state_dir, changed)
        await self.refresh()


def _version(connection: Connection) -> str:
    return str(rows(connection, "SELECT @@version AS version")[0]["version"]).partition("-")[0]


def _prepare_shutdown(connection: Connection) -> None:
    """Make sure that the shutdown is clean. With the value 2, InnoDB stops as if it had crashed."""
    rows(connection, "SET GLOBAL innodb_fast_shutdown = 1")


def _of_data(connection: Connection) -> list[str]:
    """Describe the tables and views that fail `CHECK TABLE ... FOR UPGRADE`."""
    blockers = []
    for table in rows(connection, _TABLES):
        name = backquoted(*table.values())
        results = rows(connection, f"CHECK TABLE {name} FOR UPGRADE")
        if errors := [
            row["Msg_text"] for row in results if str(row["Msg_type"]).lower() == "error"
        ]:
            blockers.append(f"{name} fails CHECK TABLE: {errors[0]}. Repair or drop it.")
    if len(blockers) > NAMES_SHOWN:
        blockers[NAMES_SHOWN:] = [f"{len(blockers) - NAMES_SHOWN} more tables fail CHECK TABLE."]
    return blockers
