"""Creates a node's data directory: with initdb, from given files, or with pg_basebackup.

`initialise` makes a cluster's first data, with initdb or from a *seed*, which is an existing
directory. `reseed` and `replace_with` put restored or upgraded data in place of the present data.
`clone` copies another node, the *donor*. Data from outside the cluster gets primacy's roles and
table in single-user mode, before any server listens.

`to_its_end` runs a blocking call in a thread, and finishes it even if the caller is cancelled.
"""

import asyncio
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

from primacy.engines.api import Progress, ProgressSink, ServerState
from primacy.engines.directory import DataDirectory, Mark, new_incarnation
from primacy.engines.postgresql import initial_settings, sequences, slots
from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.backup.stopped_sequences import advance_stopped
from primacy.engines.postgresql.config_file import Role, remove_overrides, write_files
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.programs import VERSION_MIN, Programs, bin_dir_of, data_version
from primacy.engines.postgresql.seed import remove_epoch_comments
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import ARCHIVE_RECORD, FIRST_TIMELINE
from primacy.engines.postgresql.single_user import add_first_user, restore_access
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.upstream import SOURCE_SILENT_S
from primacy.engines.seed import copy_tree, discard_seed, move_seed, require_seed
from primacy.errors import Conflict, Corrupt, Rejected, Unavailable
from primacy.model import ORIGIN, Epoch, NodeId
from primacy.runtime.files import replace_file
from primacy.runtime.tasks import watched
from primacy.runtime.threads import to_its_end

Fill = Callable[[Path], Awaitable[object]]
"""Fills an empty directory with a stopped primary's data, synced and owned by the server's user."""

_INITDB = ("--encoding=UTF8", "--locale=C.UTF-8", "--data-checksums", "--auth=reject")
_WAL_DIRECTORY = re.compile(r"--wald|-[dgknNsSW]*X")
"""Matches `--waldir`, its abbreviations, and `-X` alone or after other short options."""


def check_initdb_options(options: Sequence[str]) -> None:
    """Refuse what would hold only for the first node, because the others are copies of it."""
    if any(map(_WAL_DIRECTORY.match, options)):
        raise Rejected(
            "postgresql.initdb_options has --waldir, which would apply to the first node only",
            hint="Remove the option, and put the whole state directory on the fast disk.",
        )


class Provisioner:
    """Builds a data directory in `incoming` and then puts it in place atomically."""

    def __init__(self, server: Server, standby: Standby, directory: DataDirectory[Mark]) -> None:
        self._standby = standby
        self._server = server
        self._settings = server.settings
        self._directory = directory

    async def initialise(self, fill: Fill | None) -> None:
        """Create the first data directory of a cluster, unless the node already has data.

        The data comes from `fill` if that is given, or else from the configured seed or from
        initdb.
        """
        # For a directory, STOPPED means that it holds this node's data.
        if self._directory.state()[0] is ServerState.STOPPED:
            return
        self._directory.check_is(ServerState.ABSENT)
        settings, programs = self._settings, self._server.programs
        pgdata = await to_its_end(self._make_incoming)
        if fill is None and settings.seed is not None:
            require_seed(settings.seed)
            await to_its_end(copy_tree, settings.seed, pgdata, owner=settings.owner)
        elif fill is None:
            check_initdb_options(settings.initdb_options)
            user = f"--username={settings.superuser}"
            await programs.run("initdb", *_INITDB, *settings.initdb_options, user, "-D", pgdata)
            if settings.version not in (0, found := data_version(pgdata)):
                raise Rejected(
                    f"cluster.server_version is {settings.version}, but this host has {found}",
                    hint="Install that version, or name its programs in postgresql.bin_dir.",
                )
            await to_its_end(self._keep_initdb_settings, pgdata)
        else:
            await fill(pgdata)
        await self._convert(pgdata, is_first=True)
        if settings.seed is not None:
            await to_its_end(discard_seed, settings.seed)

    def _keep_initdb_settings(self, pgdata: Path) -> None:
        """Keep the settings that initdb chose and that affect results, such as the date style."""
        owner, server = self._settings.owner, self._server.programs.path("postgres")
        chosen = initial_settings.read_configuration(pgdata / "postgresql.conf")
        chosen.pop("timezone", None)  # It is that of one host, whereas a new cluster uses UTC.
        kept = initial_settings.affecting_results(chosen, server, owner)
        initial_settings.keep_settings(pgdata, kept, owner)

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        """Replace the data with `seed`, which already belongs to the server's user."""
        pgdata = await self._begin_history(epoch)
        await to_its_end(move_seed, seed, pgdata)
        await self._convert(pgdata)

    async def replace_with(self, fill: Fill, epoch: Epoch) -> None:
        """Replace the data with this cluster's own, for the history that begins at `epoch`."""
        pgdata = await self._begin_history(epoch)
        try:
            await fill(pgdata)
        except BaseException:
            await to_its_end(shutil.rmtree, pgdata.parent)
            raise
        await to_its_end(self._forget_epochs, pgdata)
        await to_its_end(self._adopt)

    async def _begin_history(self, epoch: Epoch) -> Path:
        """Kill the server, and return an empty PGDATA for data that begins a new history.

        A file beside it names the first unused timeline, so that no timeline's ID is given twice.
        """
        await self._server.kill()
        pgdata = await to_its_end(self._make_incoming)
        with suppress(Corrupt):  # The discarded timelines may be in the user's own archive.
            first = b"%d" % self._server.wal.history().next_timeline(epoch)
            await to_its_end(replace_file, pgdata.with_name(FIRST_TIMELINE), [first])
        return pgdata

    async def _convert(self, pgdata: Path, *, is_first: bool = False) -> None:
        """Add primacy's roles and tables to the incoming data, and put it in place."""
        settings = self._settings
        if (version := data_version(pgdata)) < VERSION_MIN:
            raise Rejected(
                f"PostgreSQL {version} is not supported", hint=f"Use {VERSION_MIN} or later."
            )
        await to_its_end(remove_overrides, settings, pgdata)
        await to_its_end(write_files, settings, Role(), version)
        if (pgdata / "backup_label").exists():
            await self._recover_sequences(pgdata)
        await restore_access(settings, pgdata, is_new=True)
        if is_first:
            await add_first_user(settings, pgdata)
        await to_its_end(self._forget_epochs, pgdata)
        await to_its_end(self._adopt)

    async def _recover_sequences(self, pgdata: Path) -> None:
        """Replay a base backup's WAL, and advance the sequences that this leaves behind.

        `restore_access` is called here only because its start of the server replays the WAL. The
        caller runs it again afterwards: the scratch server uses other limits than the node's, and
        the control file records those of the last start.
        """
        settings = self._settings
        # Sequence pages up to this LSN need no advancing. The replay removes the file that gives
        # it.
        exact = await to_its_end(sequences.exact_until, pgdata)
        await restore_access(settings, pgdata, is_new=True)
        scratch = ScratchServer(
            pgdata=pgdata,
            bin_dir=bin_dir_of(settings, pgdata),
            owner=settings.owner,
            configured=settings.parameters,
        )
        for warning in await to_its_end(advance_stopped, scratch, exact):
            self._server.notices.add(warning, sequences.REMEDY)

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        """Copy the donor with pg_basebackup, and then kill the server and replace its data."""
        server, settings = self._server, self._settings
        if donor not in settings.others:
            raise Rejected(f"{donor} is not another data node", hint="Choose a different donor.")
        if self._directory.state()[0] is ServerState.FOREIGN:
            self._directory.check_is(ServerState.STOPPED)  # This raises `Rejected`.
        loop = asyncio.get_running_loop()

        step = Progress("", 0, 0)

        def report(line: str) -> None:
            nonlocal step
            if found := re.match(r"\s*(\d+)/(\d+) kB", line):  # As in `1024/23000 kB (4%)`.
                step = Progress(f"copying from {donor}", int(found[1]) << 10, int(found[2]) << 10)
                loop.call_soon_threadsafe(progress, step)

        pgdata = await to_its_end(self._make_incoming)
        options = ["--wal-method=stream", "--checkpoint=fast", "--progress", "--no-manifest", "-w"]
        if settings.clone_mb_s:
            options.append(f"--max-rate={settings.clone_mb_s}M")
        if server.process.is_alive() and not server.role.is_primary:
            with peer_pool(settings, donor) as sql:
                await sql.value("SELECT 1")  # Without a donor, the node goes on as it is.
            with suppress(Unavailable, Conflict):
                await self._standby.detach()  # The copy takes over this node's slot.
        # This node's slots on all other nodes retain the WAL that the copy needs in order to catch
        # up.
        held = slots.CopySlots(settings, donor)
        options.append(f"--slot={held.name}" if await held.create() else "--no-slot")
        copying = Programs(settings, server.donor_version).run(
            "pg_basebackup",
            "-D",
            pgdata,
            *options,
            server=("--dbname", donor),
            login={"options": "-c wal_sender_timeout=10min"},  # A busy disk delays its replies.
            on_line=report,
        )
        await watched(copying, self._watch_donor(donor, held, lambda: step))
        await server.kill()
        await to_its_end(self._adopt)
        # Record the end of the copy's WAL as this node's position in its durable state.
        await to_its_end(server.seals.reset_to, server.wal.position(await server.wal.end()))

    async def _watch_donor(
        self, donor: NodeId, held: slots.CopySlots, progress: Callable[[], Progress]
    ) -> None:
        """Advance the slots, and raise `Unavailable` once the donor neither answers nor sends.

        pg_basebackup would wait for ever for a frozen server whose host keeps the connection open.
        """
        clock = self._server.clock
        served_s = clock.now_s()
        while True:
            before = progress()
            await clock.sleep(slots.ADVANCE_EVERY_S)
            try:
                await held.advance()
                served_s = clock.now_s()
            except Unavailable as error:
                if progress() != before:
                    served_s = clock.now_s()
                elif clock.now_s() - served_s >= SOURCE_SILENT_S:
                    raise Unavailable(
                        f"{donor} has stopped sending its data: {error.what}",
                        hint="The copy is tried again.",
                    ) from error

    def _forget_epochs(self, pgdata: Path) -> None:
        """Remove the archiving record and the epochs' comments that came with the data.

        They describe the history that the data came from, and mean nothing in the new one.
        """
        (pgdata / ARCHIVE_RECORD).unlink(missing_ok=True)
        remove_epoch_comments(pgdata, self._settings.owner)

    def _make_incoming(self) -> Path:
        """Create and return an empty PGDATA below `incoming` that the server's user can reach."""
        self._server.make_directories()
        incoming = self._directory.clear_incoming()
        incoming.chmod(0o711)
        pgdata = incoming / self._server.layout.pgdata.name
        pgdata.mkdir(mode=0o700)
        if owner := self._settings.owner:
            os.chown(pgdata, *owner)
        return pgdata

    def _adopt(self) -> None:
        """Make `incoming` the data directory, under a new incarnation."""
        own = self._directory
        incarnation = new_incarnation()
        own.adopt(
            Mark(engine=own.engine, cluster=own.cluster, node=own.node, incarnation=incarnation)
        )
        # Reset the node's durable replication state, except for the epochs that it refuses.
        self._server.seals.bind(incarnation, current_position=ORIGIN)
