"""Starts the server in the right role, waits until it answers, and stops it.

`--init-rpl-role=SLAVE` removes a crashed primary's unacknowledged transactions from its binary log,
and `MASTER` keeps them. Only a former primary that is to become a replica starts as SLAVE, and only
if `recovery/truncation.py` allows it. A replica starts as MASTER, because everything in its log
came from a primary. The code calls that truncation a *cut*.

`recovery/__init__.py` lists what is corrected before a launch. Three failures lead to a second
attempt: a refused truncation, prepared transactions in a new copy, and missing grant tables.

`notes` is the node's durable state. Its `led_epoch` is nonzero if the node was a primary and has
not followed another one since. Only a linked site has an identity for `read_identity` to return.

`notes.is_cut` says that the log has been truncated since the node was primary. A *false* entry is
one that a crash or a rollback has left in the log, although it does not match the data. The
*upgrade step* upgrades the system tables after a change of the server's version.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

import msgspec

from primacy.engines.api import ServerState
from primacy.engines.guard.child import StartRefused, read_spec
from primacy.engines.guard.supervisor import SPEC_NAME
from primacy.engines.in_force import pending_setting
from primacy.engines.installations import read_installations, write_installations
from primacy.engines.mariadb.accounts import MAINTENANCE, login
from primacy.engines.mariadb.binlog.files import mark_interrupted_shutdown
from primacy.engines.mariadb.binlog.transactions import last_logged
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.errors import is_about_the_account
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.node_number import NodeNumber
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.recovery.ddl_log import close_entries, has_open_entries, logged_entries
from primacy.engines.mariadb.recovery.log_correction import (
    Correction,
    correct_log,
    cut_torn_transaction,
    find_correction,
    find_false_position,
    flag_recovered_changes,
)
from primacy.engines.mariadb.recovery.orphaned_transactions import (
    ROLLBACK_OPTIONS,
    have_prevented_start,
)
from primacy.engines.mariadb.recovery.position_table import is_missing, note_start, position_sql
from primacy.engines.mariadb.recovery.salvage import forget_salvage
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.shutdown import allow_shutdown, end_commits
from primacy.engines.mariadb.sites import recovery as site_recovery
from primacy.engines.mariadb.sites.identity import read_identity, write_identity
from primacy.engines.mariadb.system_tables import RELOAD_ACCOUNTS, recreating_statements
from primacy.engines.mariadb.upgrade_step import upgrade_tables
from primacy.engines.mariadb.variables import reduced_variables
from primacy.engines.node_state import NodeStateFile, replace_durably
from primacy.engines.process import ServerProcess
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.model import Epoch, Finding
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event

_NO_NETWORK = "--skip-networking"
_REFUSES_CUT = "Cannot truncate the binary log"
_LACKS_GRANT_TABLES = re.compile(r"privilege (system|tables)|Table 'mysql\.\w+' doesn't exist")
_NOT_IN_THE_DATA = re.compile(
    r"Address already in use|Bind on|Cannot assign requested address|unknown (variable|option)"
    r"|Error while setting value|Cannot allocate memory|Too many open files|is not installed"
    r"|Can't open shared library|SSL error|init_file|Illegal or unknown",
    re.IGNORECASE,
)
"""Errors at a start that come from the host or the settings, so that a new copy would not help."""


class Tuning(msgspec.Struct, frozen=True):
    """The settings that an operator can change on a running cluster and that can break a start."""

    buffer_pool_bytes: int
    further: dict[str, str]


class Lifecycle:
    """Starts and stops the server of one node."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        settings: MariaDbSettings,
        *,
        directory: Directory,
        notes: NodeStateFile,
        process: ServerProcess,
        server: LocalServer,
        number: NodeNumber,
        notices: Notices,
    ) -> None:
        self._settings = settings
        self._directory = directory
        self._notes = notes
        self._process = process
        self._server = server
        self._number = number
        self._notices = notices
        self.before_launch: Callable[[bool], Awaitable[bool]] = _never_truncate
        """Is told whether a truncation of the log is wanted, and returns whether it is safe."""
        self.outside_failure = ""
        """Why the last start failed, if a new copy of the data would not help."""
        self._working_file = settings.layout.secrets / "working-settings.json"
        self.settings_error = ""
        """Why the server runs with its previous variables instead of the configured ones."""
        self.setting_findings: list[Finding] = []
        """The configured variables that the running server does not have."""
        self.is_recreating_tables = False
        self.is_step_due = read_installations(settings.state_dir).is_step_due
        """The server counts as stopped until its upgrade step has run, even under a new agent."""
        self.is_starting = False
        """True from the launch until the first answer, when silence does not mean a hang."""
        self._is_private = False
        """Whether the last server was started without a port, and so must be started again."""
        with suppress(StartRefused):
            self._is_private = _NO_NETWORK in read_spec(settings.layout.guard / SPEC_NAME).argv

    async def start(self, *, as_primary: bool) -> None:
        """Start the server. If it is already running, only complete an earlier call.

        `as_primary` means only that the log is not truncated. Once the server answers, it is
        restarted if its log needs a correction. Any upgrade step then runs, and a new copy is told
        its position.
        """
        state, reason = self._directory.state()
        if state is not ServerState.STOPPED:
            raise Conflict(
                f"there is nothing to start: {reason}", hint="Initialise or clone the node first."
            )
        self.is_step_due = read_installations(self._settings.state_dir).is_step_due
        self.is_starting = True
        self._process.forget_exit()
        try:
            if self._process.is_alive():
                await self._ready()
            else:
                await self._launch_or_fall_back(as_primary=as_primary)
            if await self.must_restart():
                # InnoDB may not survive a kill just after its recovery has renamed a table.
                await self.stop()
                await self._launch_or_fall_back(as_primary=as_primary)
            await self._complete_upgrade()
            await self._take_clone_position()
            await self._take_site_position()
            await self.ask_settings()
        except Rejected as error:
            is_outside = self._directory.is_clone_pending or _NOT_IN_THE_DATA.search(error.what)
            self.outside_failure = _without_times(error.what) if is_outside else ""
            raise
        else:
            self.outside_failure = ""
        finally:
            self.is_starting = False

    async def correct_log(self) -> None:
        """Remove the false entries that a crash has left in the log. The server must be stopped."""
        if (correction := await self._correction()) is not None:
            await to_its_end(
                correct_log, self._settings.layout.data, correction, self._settings.owner
            )
            self._notices.events(Event("log-corrected", {"node": self._settings.node}))
        if self._settings.dialect.engine == "mariadb":
            await to_its_end(flag_recovered_changes, self._settings.layout.data)

    async def must_restart(self, status: Status | None = None) -> bool:
        """Whether the server must start again, so that `correct_log` can do its work."""
        if self._is_private:
            return True
        return (status is None or status.may_end_falsely) and await self._correction() is not None

    async def _correction(self) -> Correction | None:
        """Return what `correct_log` has to change, or None. See `recovery/log_correction.py`."""
        notes, data = self._notes.notes, self._settings.layout.data
        if read_identity(data) is not None:
            return await asyncio.to_thread(site_recovery.find_site_correction, data)
        if self._settings.dialect.engine != "mariadb" or (notes.led_epoch and not notes.is_cut):
            return None
        find = find_false_position if notes.led_epoch else find_correction
        return await asyncio.to_thread(find, data)

    @property
    def has_exited_for_outside_cause(self) -> bool:
        """Whether the server exited with an error that a new copy of the data would not cure."""
        return bool(_NOT_IN_THE_DATA.search(self._process.exit_error()))

    async def _complete_upgrade(self) -> None:
        state_dir = self._settings.state_dir
        if self.is_step_due:
            try:
                await self._upgrade_tables()
            except PrimacyError:
                await self.kill()  # The next start tries again.
                raise
            done = msgspec.structs.replace(read_installations(state_dir), is_step_due=False)
            await to_its_end(write_installations, state_dir, done)
            self.is_step_due = False

    async def _upgrade_tables(self) -> None:
        settings, layout = self._settings, self._settings.layout
        account = login(settings.cluster_secret, MAINTENANCE)
        await to_its_end(
            upgrade_tables, settings.installed, account, layout.socket, layout.data, settings.owner
        )
        self._server.forget_connections()

    async def _launch_or_fall_back(self, *, as_primary: bool) -> None:
        """Launch the server. If new variables keep it from starting, use the last that worked.

        The node then stays healthy, so its data is not replaced, and the previous configuration can
        be applied again.
        """
        settings = replace(self._settings, server_id=await self._number.get())
        wanted = Tuning(settings.buffer_pool_bytes, dict(settings.further))
        working = self._working_tuning()
        self.settings_error = ""
        try:
            await self._launch(settings, as_primary=as_primary)
        except Rejected as error:
            if working in (None, wanted) or self._process.is_alive():
                raise
            previous = replace(settings, **msgspec.to_builtins(working))
            await self._launch(previous, as_primary=as_primary)
            self.settings_error = (
                f"the server runs with its previous settings, because with the new ones"
                f" {error.what}. Correct them, or apply the previous configuration file"
            )
            return
        if working != wanted:
            await to_its_end(replace_durably, self._working_file, msgspec.json.encode(wanted))

    async def ask_settings(self) -> None:
        """Find out whether the server has the configured variables, and has reduced any of them."""
        wanted = Tuning(self._settings.buffer_pool_bytes, dict(self._settings.further))
        if self._working_tuning() not in (None, wanted):
            self.setting_findings = [pending_setting("its server runs with earlier settings")]
            return
        self.setting_findings = []
        if wanted.further:
            with suppress(PrimacyError):
                found = await self._server.run(lambda each: rows(each, "SHOW GLOBAL VARIABLES"))
                actual = {str(row["Variable_name"]): str(row["Value"]) for row in found}
                self.setting_findings = list(reduced_variables(wanted.further, actual))

    def _working_tuning(self) -> Tuning | None:
        """Return the settings with which the server last started, or None if they are unknown."""
        try:
            return msgspec.json.decode(self._working_file.read_bytes(), type=Tuning)
        except FileNotFoundError, msgspec.DecodeError:
            return None

    async def _ready(self) -> None:
        await self._process.ready(
            lambda: self._server.run(_answers),
            within_s=self._settings.timing.start_s,
            clock=self._server.clock,
            last_output=self._directory.last_output,
            log=self._settings.layout.server_log,
        )

    # Prepares the files, starts the server, and waits until it answers. The log is cut only if
    # that is wanted, `before_launch` allows it, and the log has no interrupted creation of a table.
    # After one of the three failures that the introduction names, the start is tried once more.
    async def _launch(self, settings: MariaDbSettings, *, as_primary: bool) -> None:
        self._server.forget_connections()
        # The guard notices that a shutdown has begun when the server deletes this file.
        suffix = ".lock" if settings.dialect.engine == "mysql" else ""
        self._process.deleted_at_shutdown = f"{settings.layout.socket}{suffix}"
        site = read_identity(settings.layout.data)  # Other sites may have read all of its log.
        wants_cut = self._notes.notes.led_epoch > 0 and not as_primary and site is None
        await to_its_end(mark_interrupted_shutdown, settings.layout.data)
        may_cut = await self.before_launch(wants_cut)
        starts = self._count_start(wants_cut=wants_cut)
        await to_its_end(self._directory.prepare, settings)
        await to_its_end(self._add_position_to_start_file)
        await to_its_end(forget_salvage, settings)
        if site is not None:
            await to_its_end(site_recovery.set_channels_aside, settings.layout.data, settings.owner)
        await self.correct_log()
        if settings.dialect.engine == "mariadb":
            await to_its_end(cut_torn_transaction, settings.layout.data)
        creations = await asyncio.to_thread(logged_entries, settings.layout.data)
        # Truncation would drop the tables that those statements created, but keep their GTIDs.
        is_to_be_cut = may_cut and not creations
        if creations:
            await to_its_end(close_entries, settings.layout.data, creations)
        # No replica may read what recovery logs before it is corrected.
        self._is_private = await asyncio.to_thread(has_open_entries, settings.layout.data)
        # A server that starts without `mysql.gtid_slave_pos` cannot replicate until it restarts.
        self._is_private |= await asyncio.to_thread(is_missing, settings)
        argv = [
            settings.installed.server,
            f"--defaults-file={settings.layout.config_file}",
            *settings.installed.server_options,
            f"--server-id={settings.server_id_of_start(starts)}",
            *([_NO_NETWORK] if self._is_private else []),
            *(f"--{name}={each}" for name, each in (site.variables if site else {}).items()),
        ]
        uncut = [*argv, *self._recovery_options(is_to_be_cut=False)]
        argv += self._recovery_options(is_to_be_cut=is_to_be_cut)
        await self._process.start(argv)
        try:
            await self._ready()
        except (Rejected, Conflict) as error:
            if is_to_be_cut and _REFUSES_CUT in error.what:
                argv = uncut  # It has changed nothing. The data then matches the whole log.
            elif have_prevented_start(error) and self._is_new_copy():
                await self._roll_back_orphans(argv)
            elif _LACKS_GRANT_TABLES.search(error.what) or is_about_the_account(error):
                await self._recreate_grant_tables(argv)
            else:
                raise
            await self._process.start(argv)
            await self._ready()
        await to_its_end(note_start, settings.layout)

    def _add_position_to_start_file(self) -> None:
        """Have the server correct its position, or take a new clone's, before clients can write."""
        settings, mark = self._settings, self._directory.mark()
        sql = position_sql(settings)
        position = mark.pending_gtid if mark and settings.dialect.engine == "mariadb" else ""
        if position and not is_missing(settings) and last_logged(settings.layout.data) is None:
            sql += "".join(f"{each};\n" for each in _beginning_log_at(position))
        self._directory.begin_start_file_with(sql)

    def _count_start(self, *, wants_cut: bool) -> int:
        """Note durably that the server is about to start, and return the number of that start."""
        notes = self._notes.notes
        starts = notes.starts + 1
        is_cut = notes.is_cut or wants_cut
        self._notes.save(
            msgspec.structs.replace(notes, is_cut=is_cut, starts=starts, following_epoch=Epoch(0))
        )
        return starts

    def _is_new_copy(self) -> bool:
        site = read_identity(self._settings.layout.data)
        return self._directory.is_clone_pending or (site is not None and site.copied_at is not None)

    async def _roll_back_orphans(self, argv: list[str]) -> None:
        """Run the server once to roll back the prepared transactions that a backup has caught."""
        try:
            await self._process.start([*argv, *ROLLBACK_OPTIONS])
            with suppress(Rejected, Conflict):  # The next start shows whether it has worked.
                await self._ready()
        finally:
            self._server.forget_connections()
            await self._process.stop(within_s=self._settings.timing.stop_s)

    async def _recreate_grant_tables(self, argv: list[str]) -> None:
        """Recreate dropped grant tables, in a server that runs without accounts or a TCP port.

        The start that failed has already completed crash recovery.
        """
        await self._process.stop(within_s=self._settings.timing.stop_s)
        statements = recreating_statements(self._settings)
        script = await to_its_end(self._directory.write_script, statements)
        options = ("--skip-grant-tables", _NO_NETWORK, f"--init-file={script}")
        self.is_recreating_tables = True
        try:
            await self._process.start([*argv, *options])
            with suppress(Conflict):  # Some of the agent's statements need the grant tables.
                await self._ready()
        finally:
            self._server.forget_connections()
            await self._process.stop(within_s=self._settings.timing.stop_s)
            self.is_recreating_tables = False
        self._notices.add_event(
            "system-tables-recreated",
            "a grant table had been dropped and is now empty",
            remedy=RELOAD_ACCOUNTS,
        )

    def _recovery_options(self, *, is_to_be_cut: bool) -> list[str]:
        return [f"--init-rpl-role={'SLAVE' if is_to_be_cut else 'MASTER'}"]

    async def stop(self) -> None:
        """Shut down cleanly, or kill the server if it hangs or has waiting commits."""
        if not self._process.is_alive():
            return
        try:
            await self._server.health()
        except PrimacyError:
            await self.kill()
            return
        if not await self._may_shut_down():
            await self.kill()
            return
        self._server.forget_connections()
        await self._process.stop(within_s=self._settings.timing.stop_s)
        self._server.forget_connections()

    async def _may_shut_down(self) -> bool:
        """Stop all commits, and if none is left waiting, tell the guard to allow the shutdown.

        A clean shutdown could report a waiting commit as successful, although no replica may have
        it. If one is waiting, or the check fails, the result is False and `stop` kills the server.
        """
        with suppress(PrimacyError):
            if await self._server.run(end_commits):
                await allow_shutdown(self._process.guarded)
                return True
        return False

    async def kill(self) -> None:
        await self._process.kill()
        self._server.forget_connections()

    async def _take_site_position(self) -> None:
        """A copy of a linked site continues from the position at which it was made."""
        data = self._settings.layout.data
        if (site := read_identity(data)) is not None and site.copied_at is not None:
            await self._server.execute(*_beginning_log_at(site.copied_at))
            await to_its_end(write_identity, data, msgspec.structs.replace(site, copied_at=None))

    async def _take_clone_position(self) -> None:
        """Tell a cloned server which transactions it has, because a clone includes no log."""
        # The mark is primacy's file in the data directory, which has the position of a new clone.
        mark = self._directory.mark()
        if mark is None or not mark.pending_gtid:
            return
        sequence = sequence_of(mark.pending_gtid)
        # The start file has done this, unless an interrupted start had left a log.
        if sequence_of((await self._server.status()).logged_text) < sequence:
            await self._server.execute(*_beginning_log_at(mark.pending_gtid))
        base = (await self._server.exact_status()).position_of(sequence)
        await to_its_end(self._directory.forget_pending_gtid, base)


def _beginning_log_at(position: str) -> tuple[str, ...]:
    return (
        "RESET MASTER",
        f"SET GLOBAL gtid_binlog_state = '{position}'",
        f"SET GLOBAL gtid_slave_pos = '{position}'",
    )


async def _never_truncate(_is_wanted: bool) -> bool:  # noqa: FBT001 - a callback.
    return False


def _without_times(output_tail: str) -> str:
    return re.sub(r"\d{4}-\d\d-\d\d[ T] ?[\d:.]+Z? \d+ \[ERROR\] ", "", output_tail)


def _answers(connection: Connection) -> None:
    rows(connection, "SELECT 1")
