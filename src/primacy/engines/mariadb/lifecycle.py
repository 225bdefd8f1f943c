"""Starts the server in the right role, waits until it answers, and stops it.

`--init-rpl-role=SLAVE` removes a crashed primary's unacknowledged transactions from its binary log,
and `MASTER` keeps them. Only a former primary that is to become a replica starts as SLAVE. A
replica starts as MASTER, because everything in its log came from a primary.
"""

from dataclasses import replace

import msgspec

from primacy.engines.api import ServerState
from primacy.engines.mariadb.connection import Connection
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.node_number import NodeNumber
from primacy.engines.mariadb.observe import Status, read_own
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import read_identity, write_identity
from primacy.engines.node_state import NodeStateFile, replace_durably
from primacy.engines.process import ServerProcess
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Epoch, Position
from primacy.runtime.threads import to_its_end


class Tuning(msgspec.Struct, frozen=True):
    """The settings that an operator can change on a running cluster and that can break a start."""

    buffer_pool_bytes: int
    further: dict[str, str]


class Lifecycle:
    """Starts and stops the server of one node."""

    def __init__(
        self,
        settings: MariaDbSettings,
        *,
        directory: Directory,
        notes: NodeStateFile,
        process: ServerProcess,
        server: LocalServer,
        number: NodeNumber,
    ) -> None:
        self._settings = settings
        self._directory = directory
        self._notes = notes
        self._process = process
        self._server = server
        self._number = number
        self._working_file = settings.layout.secrets / "working-settings.json"
        self.settings_error = ""
        """Why the server runs with its previous variables instead of the configured ones."""
        self.is_starting = False
        """True from the launch until the first answer, when silence does not mean a hang."""

    async def start(self, *, as_primary: bool) -> None:
        """Start the server. If it is already running, only complete an earlier call."""
        state, why = self._directory.state()
        if state is not ServerState.STOPPED:
            raise Conflict(
                f"there is nothing to start: {why}", hint="Initialise or clone the node first."
            )
        self.is_starting = True
        try:
            if self._process.is_alive():
                await self._ready()
            else:
                await self._launch_or_fall_back(as_primary=as_primary)
            await self._take_clone_position()
            await self._take_site_position()
        finally:
            self.is_starting = False

    async def _launch_or_fall_back(self, *, as_primary: bool) -> None:
        """If new variables keep the server from starting, use the last ones that worked. The node
        then stays healthy, so its data is not replaced and the old file can be applied again."""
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

    def _working_tuning(self) -> Tuning | None:
        try:
            return msgspec.json.decode(self._working_file.read_bytes(), type=Tuning)
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    async def _ready(self) -> None:
        await self._process.ready(
            lambda: self._server.run(_answers),
            within_s=self._settings.timing.start_s,
            clock=self._server.clock,
            last_words=self._directory.last_words,
            log=self._settings.layout.server_log,
        )

    async def _launch(self, settings: MariaDbSettings, *, as_primary: bool) -> None:
        self._server.forget_connections()
        notes = self._notes.notes
        site = read_identity(settings.layout.data)  # Other sites may have read all of its log.
        is_to_be_cut = notes.led_epoch > 0 and not as_primary and site is None
        starts = notes.starts + 1
        is_cut = notes.is_cut or is_to_be_cut
        if is_to_be_cut:
            self._server.forget_history()
        self._notes.save(
            msgspec.structs.replace(notes, is_cut=is_cut, starts=starts, following_epoch=Epoch(0))
        )
        await to_its_end(self._directory.prepare, settings)
        await self._process.start(
            [
                settings.programs.server,
                f"--defaults-file={settings.layout.config_file}",
                f"--server-id={settings.server_id_of_start(starts)}",
                *self._recovery_options(is_to_be_cut=is_to_be_cut),
                *(f"--{name}={each}" for name, each in (site.variables if site else {}).items()),
            ]
        )
        await self._ready()

    def _recovery_options(self, *, is_to_be_cut: bool) -> list[str]:
        return [f"--init-rpl-role={'SLAVE' if is_to_be_cut else 'MASTER'}"]

    async def stop(self) -> None:
        """Shut down cleanly, or kill the server if it hangs or has waiting commits."""
        if not self._process.is_alive():
            return
        try:
            status = await self._server.health()
        except (Unavailable, OutcomeUnknown):
            await self.kill()
            return
        if self._must_be_killed(status):
            await self.kill()
            return
        self._server.forget_connections()
        await self._process.stop(within_s=self._settings.timing.stop_s)
        self._server.forget_connections()

    def _must_be_killed(self, status: Status) -> bool:
        """A clean shutdown would commit transactions that no replica acknowledged."""
        return status.sends_semi_sync and status.waiting_commits > 0

    async def kill(self) -> None:
        await self._process.kill()
        self._server.forget_connections()

    async def _take_site_position(self) -> None:
        """A copy of a linked site continues from the position at which it was made."""
        data = self._settings.layout.data
        if (site := read_identity(data)) is not None and site.copied_at is not None:
            await self._begin_log_at(site.copied_at)
            await to_its_end(write_identity, data, msgspec.structs.replace(site, copied_at=None))

    async def _begin_log_at(self, position: str) -> None:
        await self._server.execute(
            "RESET MASTER",
            f"SET GLOBAL gtid_binlog_state = '{position}'",
            f"SET GLOBAL gtid_slave_pos = '{position}'",
        )

    async def _take_clone_position(self) -> None:
        """Tell a cloned server which transactions it has, because a clone includes no log."""
        mark = self._directory.mark()
        if mark is None or not mark.pending_gtid:
            return
        await self._begin_log_at(mark.pending_gtid)
        epoch = await self._server.run(_newest_epoch)
        base = Position(Epoch(epoch), sequence_of(mark.pending_gtid))
        await to_its_end(self._directory.forget_pending_gtid, base)


def _newest_epoch(connection: Connection) -> int:
    own = read_own(connection)
    return max((row.epoch for row in own[0]), default=0) if own else 0


def _answers(connection: Connection) -> bool:
    """Check that the server can read tables. It is not an error if primacy's are missing."""
    return read_own(connection) is not None
