"""The `Converter` of PostgreSQL: `pg_upgrade --link` on the primary, and links on the standbys.

A standby cannot follow a primary of another major version, so all servers stop at the same
checkpoint. The primary converts its data and writes a *bundle* (`bundle.py`), with which each
standby converts its own files. `engines/upgrading.py` describes the public methods.

An *attempt* is the id of one run of the upgrade. A `Note` beside the data says what that attempt
has done to it, so every step can be repeated. Old and new data share their tables' files through
hard links. Old data that has been replaced can therefore be put back only if its *fingerprint*
shows that the new version has not written to them.
"""

import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from primacy.engines.api import Diverged
from primacy.engines.postgresql import diverged
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.handover import Handover
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.provisioning import Fill, Provisioner
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.upgrade import bundle
from primacy.engines.postgresql.upgrade.afterwards import analyze
from primacy.engines.postgresql.upgrade.rehearsal import renumber_heartbeat
from primacy.engines.postgresql.upgrade.upgrader import PostgresUpgrader
from primacy.engines.postgresql.upgrade.workspace import Workspace, note_install_user
from primacy.engines.seed import Report, move_seed
from primacy.errors import Conflict, NotFound, Unavailable
from primacy.model import Epoch, NodeId, Position
from primacy.runtime.files import new_file, replace_file, sync_file
from primacy.runtime.threads import to_its_end
from primacy.runtime.wait import wait_until

NOTE_NAME = "upgrade.json"
BUNDLE_NAME = "upgrade.bundle"
"""Both are beside PGDATA, so that they move with the data that they describe."""
FETCH_BYTES = 4 << 20
FETCH_S = 60.0
PREPARED_S = 3.0

_PREPARED = "SELECT array_agg(gid) FROM pg_prepared_xacts"

DataState = Literal["stopped", "upgraded", "reverted"]


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """What an attempt has done to a data directory."""

    attempt: str
    state: DataState
    epoch: Epoch = Epoch(0)
    """The first epoch of the history for which it was upgraded or reverted."""
    fingerprint: str = ""
    """For stopped data, that of its files before the new version could change them."""


class PostgresConverter:
    def __init__(
        self,
        server: Server,
        *,
        standby: Standby,
        handover: Handover,
        provisioner: Provisioner,
        upgrader: PostgresUpgrader,
    ) -> None:
        self._server = server
        self._settings = server.settings
        self._layout = server.layout
        self._standby = standby
        self._handover = handover
        self._provisioner = provisioner
        self._upgrader = upgrader
        self._stop: tuple[int, int] = (0, 0)
        """The result of `stop_primary`, for a repeated call."""

    # -- before the switch

    async def prepare(self, attempt: str, bin_dir: str) -> None:
        await self._upgrader.register(bin_dir)
        await note_install_user(self._server)
        if self._server.role.is_primary:
            await Workspace(self._server, attempt, bin_dir).create()
            await renumber_heartbeat(self._server)
        await self._server.sql.value("CHECKPOINT", within_s=None)

    async def stop_primary(self, replicas: Sequence[NodeId]) -> tuple[int, int]:
        server = self._server
        if not server.has_handed_over:

            async def has_none() -> bool:
                return not await server.sql.value(_PREPARED)

            await wait_until(has_none, server.clock, within_s=PREPARED_S, every_s=0.01)
            direct = [node for node in replicas if node in self._settings.direct_standbys]
            last_write = await self._handover.close(direct, self._refuse_prepared)
            self._stop = last_write, await self._handover.shut_down()
        return self._stop

    async def _refuse_prepared(self) -> None:
        if names := await self._server.sql.value(_PREPARED):
            what = f"these transactions are prepared: {listed(names)}"
            raise Unavailable(what, hint="End them, or try again at a quieter time.")

    async def stop_replica(self, attempt: str, end: Position) -> None:
        server = self._server
        if server.process.is_alive():
            await self._standby.drain()
            await server.stop()
        reached = server.wal.position(await server.wal.end())
        if reached != end or not server.wal.is_shut_down_in_recovery:
            what = f"it did not shut down cleanly at {end}; its log ends at {reached}"
            raise Unavailable(what, hint="Try again.")
        await to_its_end(self._note_stop, attempt)

    async def convert(self, attempt: str, bin_dir: str) -> None:
        await self._upgrader.register(bin_dir)
        workspace = Workspace(self._server, attempt, bin_dir)
        await self._handover.wait_for_exit()
        checkpoint = await self._checkpoint()
        await workspace.create()
        await workspace.upgrade()
        await to_its_end(self._write_bundle, workspace, attempt, checkpoint)
        await to_its_end(self._note_stop, attempt)

    def _write_bundle(self, workspace: Workspace, attempt: str, checkpoint: str) -> None:
        with os.fdopen(self._new_bundle(workspace.root), "wb") as file:
            bundle.write_bundle(file, self._layout.pgdata, workspace.pgdata, attempt, checkpoint)
        sync_file(workspace.root / BUNDLE_NAME)
        bundle.sync_unshared(workspace.pgdata)

    def _new_bundle(self, folder: Path) -> int:
        fd = new_file(folder / BUNDLE_NAME)
        if owner := self._settings.owner:
            os.fchown(fd, *owner)
        return fd

    async def _checkpoint(self) -> str:
        """Return a text that identifies the database system and its last checkpoint."""
        control = await self._server.programs.control_data(self._layout.pgdata)
        return f"{control['Database system identifier']} {control['Latest checkpoint location']}"

    def _note_stop(self, attempt: str) -> None:
        files = bundle.fingerprint(self._layout.pgdata)
        _write(self._layout.data, Note(attempt=attempt, state="stopped", fingerprint=files))

    # -- after the switch

    async def install(self, attempt: str, epoch: Epoch) -> None:
        note = Note(attempt=attempt, state="upgraded", epoch=epoch)
        workspace = Workspace(self._server, attempt)

        def fill(pgdata: Path) -> None:
            move_seed(workspace.root / BUNDLE_NAME, pgdata.with_name(BUNDLE_NAME))
            move_seed(workspace.pgdata, pgdata)

        await self._replace(note, lambda pgdata: to_its_end(fill, pgdata))

    async def link(self, attempt: str, donor: NodeId, epoch: Epoch) -> None:
        async def fill(pgdata: Path) -> None:
            _require(_read(self._layout.data), attempt, "stopped")
            checkpoint = await self._checkpoint()
            await self._fetch(donor, pgdata.parent)
            await to_its_end(self._apply, pgdata, attempt, checkpoint)

        await self._replace(Note(attempt=attempt, state="upgraded", epoch=epoch), fill)

    async def _fetch(self, donor: NodeId, folder: Path) -> None:
        """Download the donor's bundle into `folder`, through its running server."""
        query = f"SELECT pg_read_binary_file('../{BUNDLE_NAME}', %s::int8, {FETCH_BYTES})"
        with (
            peer_pool(self._settings, donor) as sql,
            os.fdopen(self._new_bundle(folder), "wb") as f,
        ):
            while piece := await sql.value(query, f.tell(), within_s=FETCH_S):
                await to_its_end(f.write, piece)

    def _apply(self, pgdata: Path, attempt: str, checkpoint: str) -> None:
        with pgdata.with_name(BUNDLE_NAME).open("rb") as file:
            manifest = bundle.read_manifest(file)
            if (manifest.attempt, manifest.checkpoint) != (attempt, checkpoint):
                what = "this node did not stop at the checkpoint from which the primary upgraded"
                raise Conflict(what, hint="It will be copied.")
            bundle.apply_bundle(manifest, file, self._layout.pgdata, pgdata, self._settings.owner)

    async def revert(self, attempt: str, epoch: Epoch, *, is_first: bool) -> None:
        def fill(pgdata: Path) -> None:
            source = self._previous(attempt, is_first=is_first) / pgdata.name
            bundle.link_tree(source, pgdata, self._settings.owner)

        note = Note(attempt=attempt, state="reverted", epoch=epoch)
        await self._replace(note, lambda pgdata: to_its_end(fill, pgdata))

    async def carry_on(self, attempt: str, epoch: Epoch) -> None:
        def fill(pgdata: Path) -> None:
            bundle.link_tree(self._layout.pgdata, pgdata, self._settings.owner)

        note = Note(attempt=attempt, state="upgraded", epoch=epoch)
        await self._replace(note, lambda pgdata: to_its_end(fill, pgdata))

    async def check_previous(self, attempt: str) -> None:
        server = self._server
        _require(_read(self._layout.data), attempt, "stopped", hint="")
        await server.wal.end()  # This runs the old programs on the control file and the WAL.
        if not server.wal.is_shut_down_in_recovery:
            raise Conflict("its data is no longer as the upgrade left it", hint="")
        bin_dir = str(Path(server.programs.path("postgres")).parent)
        if reasons := await self._upgrader.refused_settings(bin_dir):
            what = f"the old version refuses the present settings: {reasons}"
            raise Conflict(what, hint="Change them with `primacy config apply`.")

    def _previous(self, attempt: str, *, is_first: bool) -> Path:
        """Return the directory that has the old version's data with all of its writes."""
        layout = self._layout
        note = _read(layout.data)
        states = ("stopped", "reverted") if is_first else ("stopped",)
        if note is not None and note.attempt == attempt and note.state in states:
            return layout.data
        old = _require(_read(layout.old_data), attempt, "stopped")
        if old.fingerprint != bundle.fingerprint(layout.old_data / layout.pgdata.name):
            what = "the new version may have changed the files of the old one"
            raise Conflict(what, hint="The node will be copied.")
        return layout.old_data

    async def _replace(self, note: Note, fill: Fill) -> None:
        """Replace the data with what `fill` builds, unless it has `note` already. Then seal."""
        await self._server.kill()
        if _read(self._layout.data) != note:

            async def fill_and_note(pgdata: Path) -> None:
                await fill(pgdata)
                await to_its_end(_write, pgdata.parent, note)

            await self._provisioner.replace_with(fill_and_note, note.epoch)
        # Sealing makes the node refuse the primaries of all earlier epochs.
        await to_its_end(self._server.seals.refuse_before, note.epoch)
        await self._upgrader.refresh()

    # -- afterwards

    async def save_log(self, attempt: str) -> Diverged:
        return await diverged.save_history(self._server, f"{self._settings.node}-upgrade-{attempt}")

    async def analyze(self, report: Report) -> list[str]:
        return await analyze(self._server, report)

    async def discard(self, kept: str) -> None:
        await to_its_end(self._discard, kept)

    def _discard(self, kept: str) -> None:
        layout = self._layout
        for path in list(layout.upgrade.iterdir()) if layout.upgrade.exists() else ():
            if path.name != kept:
                shutil.rmtree(path)
        if not kept:
            (layout.data / BUNDLE_NAME).unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                layout.upgrade.rmdir()


def _read(data: Path) -> Note | None:
    try:
        return msgspec.json.decode((data / NOTE_NAME).read_bytes(), type=Note)
    except FileNotFoundError, msgspec.DecodeError, UnicodeError:
        return None


def _write(data: Path, note: Note) -> None:
    replace_file(data / NOTE_NAME, [msgspec.json.encode(note)])


def _require(
    note: Note | None, attempt: str, state: DataState, hint: str = "It will be copied."
) -> Note:
    """Return the note if it has this attempt and state, and otherwise raise `NotFound`."""
    if note is None or (note.attempt, note.state) != (attempt, state):
        raise NotFound("this node no longer has the old version's data", hint=hint)
    return note
