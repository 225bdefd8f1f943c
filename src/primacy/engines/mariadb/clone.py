"""Copies another node's data by streaming `mariadb-backup` into `mbstream`.

The old data directory stays in place until the copy is complete, prepared and marked. An
interrupted copy is never used. Both nodes need the same major server version.

`CloneServer` is the donor's side, and `fetch` the receiver's. After the handshake of
`engines/clone_transport.py`, the donor sends the backup in pieces, and then a *trailer* that says
whether it succeeded. The receiver unpacks it into `incoming`, and *prepares* it by applying its
redo log. The same port answers requests for table checksums, with which a node verifies a rewind.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import msgspec

from primacy.engines import clone_wire as wire
from primacy.engines.api import Progress, ProgressSink
from primacy.engines.clone_transport import (
    Ends,
    admitted,
    clone_listener,
    donor_connection,
    end_stream,
    header,
    new_nonce,
    send_piece,
)
from primacy.engines.mariadb.connection import Connection, value
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.gtid import advanced, parse_list
from primacy.engines.mariadb.imported_tablespaces import DeletedFiles, make_checkpoint
from primacy.engines.mariadb.replica import Receiver
from primacy.engines.mariadb.rewind_checks import checksums_at_once
from primacy.engines.mariadb.server import LocalServer, maintenance_session, run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.variables import prepare_options
from primacy.engines.programs import Program, running
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.runtime.activity import ProgressWatch
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value

CLONES_MAX = 1
"""The limit on concurrent clones from one donor, because a backup loads its disk heavily."""
SUCCESS_SUFFIX = "completed OK!"
PREPARE_BYTES_MIN = 100 << 20
BINLOG_INFO = ("mariadb_backup_binlog_info", "xtrabackup_binlog_info")
"""The file with a backup's position, by its name since MariaDB 11.1 and before."""
BACKUP_END = re.compile(r"filename '(.+?)', position '(\d+)', GTID of the last change '([\d,-]+)'")


class Hello(wire.Hello, frozen=True, kw_only=True):
    """A request for a backup, or for checksums with which to verify a rewind."""

    compare: tuple[str, ...] = ()
    """If not empty, requests the checksums of these tables at one log position instead of a backup.
    """


class Trailer(wire.Trailer, frozen=True, kw_only=True):
    position: str = ""
    """The copy's GTID position, if that is later than the one in its `BINLOG_INFO` file."""


class Checksums(msgspec.Struct, frozen=True, kw_only=True):
    """Checksums of whole tables as of the transaction `gtid`.

    This message follows the header. If the checksums cannot be computed, nothing is sent.
    """

    gtid: str
    values: dict[str, int]


class CloneServer:
    """Serves backups and table checksums to nodes that know the cluster secret."""

    def __init__(
        self,
        settings: MariaDbSettings,
        server: LocalServer,
        receiver: Receiver,
        events: Sink,
    ) -> None:
        self._settings = settings
        self._server = server
        self._receiver = receiver
        self._events = events
        self._clone_count = 0

    def open(self) -> AbstractAsyncContextManager[None]:
        """Return a context that serves the clone port. Raises `Rejected` if the port is in use."""
        node = self._settings.node
        address = self._settings.clone_addresses[node]
        return clone_listener(
            address,
            self._serve_request,
            node=node,
            events=self._events,
            network=self._settings.network,
        )

    async def _serve_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Authenticate a request, and answer it with checksums, a backup or a refusal."""
        ends = ends_of(self._settings)
        hello, challenge = await admitted(reader, writer, ends, Hello)
        total_bytes = await asyncio.to_thread(data_size, self._settings.layout.data)
        await wire.send(writer, header(ends, hello, challenge, total_bytes=total_bytes))
        if hello.compare:
            self._emit("comparison-asked", receiver=hello.node, tables=len(hello.compare))
            await wire.send(writer, await self._checksums(hello.compare))
            return
        if self._clone_count >= CLONES_MAX:
            await end_stream(writer, error_message="it is busy with another copy, which goes first")
            return
        self._clone_count += 1
        try:
            self._emit("clone-begun", receiver=hello.node, total_bytes=total_bytes)
            await self._stream(writer, hello.nonce)
            self._emit("clone-given", receiver=hello.node)
        finally:
            self._clone_count -= 1

    async def _checksums(self, tables: tuple[str, ...]) -> Checksums:
        timing = self._settings.timing
        session = maintenance_session(self._settings, "comparison", read_s=timing.clone_silence_s)

        def query(connection: Connection) -> tuple[str, dict[str, int]]:
            return checksums_at_once(connection, tables)

        try:
            gtid, values = await session.run(query, within_s=timing.clone_silence_s)
        finally:
            session.reset()
        return Checksums(gtid=gtid, values=values)

    async def _stream(self, writer: asyncio.StreamWriter, nonce: str) -> None:
        """Run a backup and send it, followed by a trailer. A failure is reported in that too."""
        options = await asyncio.to_thread(self._receiver.client_options)
        try:
            await self._check_history()
            throttle = await self._throttle()
        except PrimacyError as error:  # Tell the receiver why, e.g. that the server is down.
            await end_stream(writer, error_message=error.what)
            raise
        argv = [
            self._settings.installed.backup,
            f"--defaults-file={options}",
            "--backup",
            "--stream=mbstream",
            f"--target-dir={self._settings.layout.temporary}",
            *throttle,
        ]
        # Without a checkpoint, the backup could omit an imported tablespace. A timeout does not
        # stop the checkpoint, and `deleted` checks the copy in any case.
        with suppress(PrimacyError):
            await run_as_maintenance(self._settings, make_checkpoint)
        # Both come from the backup's messages: the files that it took for deleted, and the file,
        # offset and GTID at which it ended.
        deleted, reported_ends = DeletedFiles(), list[tuple[str, str, str]]()

        def read(lines: str) -> None:
            deleted.feed(lines)
            reported_ends.extend(BACKUP_END.findall(lines))

        async with running(argv, has_output=True, owner=self._settings.owner) as backup:
            backup.on_lines = read
            await self._forward(backup, writer, nonce)
            code = await backup.exit_code()
            is_ok = code == 0 and backup.error_output.endswith(SUCCESS_SUFFIX)
            error_message = "" if is_ok else f"code {code}: {backup.error_output}"
        try:
            if not is_ok:
                raise Unavailable(
                    f"mariadb-backup failed: {error_message}",
                    hint="The receiving node will try again.",
                )
            deleted.check(self._settings.layout.data)
            await self._check_history()  # The copy may include an errant write made meanwhile.
            trailer = (
                await self._trailer(*reported_ends[-1])
                if reported_ends
                else wire.Trailer(is_ok=True)
            )
        except PrimacyError as error:
            await end_stream(writer, error_message=error_message or error.what)
            raise
        # An empty piece ends the data.
        await wire.send_piece(writer, b"")
        await wire.send(writer, trailer)

    async def _trailer(self, file: str, offset: str, reported: str) -> wire.Trailer:
        """Correct the position that the backup has reported, from its place in the binary log.

        Parallel appliers can have committed in another's group, and then wait for the backup's
        lock before they advance `gtid_slave_pos`.
        """
        query, place = "SELECT BINLOG_GTID_POS(%s, %s)", (Path(file).name, int(offset))
        logged = await run_as_maintenance(self._settings, lambda sql: value(sql, query, *place))
        # `advanced` takes the later of the two positions in each domain.
        position = advanced(reported, str(logged or ""))
        if logged is not None and position == reported:
            return wire.Trailer(is_ok=True)
        # The position cannot be corrected if the log lacks it.
        if logged is None:
            raise Unavailable("the backup's position is not exact", hint="Try again.")
        return Trailer(is_ok=True, position=position)

    async def _forward(self, backup: Program, writer: asyncio.StreamWriter, nonce: str) -> None:
        """Send the backup's output, with keep-alive pieces while there is none.

        The backup is silent while it opens many tables, or waits for a long ALTER TABLE.
        """
        timing, clock = self._settings.timing, self._server.clock
        progress = ProgressWatch(backup.pid, clock.now_s())
        while True:
            try:
                async with asyncio.timeout(timing.clone_silence_s / 3):
                    piece = await backup.read(wire.PIECE_BYTES)
            except TimeoutError:
                if progress.idle_s(clock.now_s()) >= timing.start_s:
                    raise _stuck(self._settings) from None
                piece = keep_alive(nonce)
            if not piece:
                return
            await send_piece(writer, piece, ends_of(self._settings))

    async def _check_history(self) -> None:
        """Refuse to copy a replica that someone has written to directly.

        The copy would have those *errant* writes, but no log of them.
        """
        status = await self._server.status_for_clone()
        if status.errant:
            raise Conflict(
                status.errant_message,
                hint="This node must be repaired first. Clone from another node.",
            )

    async def _throttle(self) -> list[str]:
        """Return the throttling option. Only a primary, which has clients to serve, needs it."""
        limit = self._settings.clone_from_primary_mb_s
        is_primary = not (await self._server.status_for_clone()).is_read_only
        return [f"--throttle={limit}"] if limit and is_primary else []

    def _emit(self, name: str, **fields: Value) -> None:
        self._events(Event(name, {"node": self._settings.node, **fields}))


def keep_alive(nonce: str) -> bytes:
    """Return the piece that a donor sends while it has no data. The receiver's nonce, which the
    data cannot contain, sets it apart."""
    return b"keep-alive:" + nonce.encode()


def _stuck(settings: MariaDbSettings) -> Unavailable:
    return Unavailable(
        f"mariadb-backup has made no progress for {settings.timing.start_s:.0f} s",
        hint="Check the disk, and look for a session that holds a backup lock.",
    )


async def fetch(
    settings: MariaDbSettings, directory: Directory, donor: NodeId, progress: ProgressSink
) -> str:
    """Fill `incoming` with a prepared copy of the donor's data and return its GTID position.

    After a failure or cancellation, `incoming` is unusable and nothing else has changed.
    """
    unpack = (settings.installed.unpack, "-x", "-C")
    incoming, position = await download(settings, directory, donor, progress, unpack)
    await prepare_backup(settings, incoming, progress)
    return advanced(await asyncio.to_thread(backup_position, incoming), position)


async def download(
    settings: MariaDbSettings,
    directory: Directory,
    donor: NodeId,
    progress: ProgressSink,
    command: Sequence[str],
) -> tuple[Path, str]:
    """Pipe the donor's stream into `command`. Return its folder, and `Trailer.position`."""
    address = settings.clone_addresses.get(donor)
    if address is None or donor == settings.node:
        raise Rejected(
            f"{settings.node} cannot be cloned from {donor}", hint="Name another data node."
        )
    incoming = await to_its_end(directory.clear_incoming)
    timing = settings.timing
    hello = _hello(settings)
    async with donor_connection(address, ends_of(settings), hello) as (reader, _, total_bytes):
        argv = [*command, str(incoming)]
        await to_its_end(directory.hand_over, incoming)
        async with running(argv, has_input=True, owner=settings.owner) as unpack:
            done_bytes = 0
            while piece := await wire.receive_piece(reader, within_s=timing.clone_silence_s):
                if piece == keep_alive(hello.nonce):
                    progress(
                        Progress(f"waiting for the backup on {donor}", done_bytes, total_bytes)
                    )
                    continue
                await unpack.write(piece)
                done_bytes += len(piece)
                progress(Progress("receiving", done_bytes, total_bytes))
            trailer = await wire.receive(reader, Trailer, within_s=timing.peer_s)
            if not trailer.is_ok:
                raise Unavailable(
                    f"the backup on {donor} failed: {trailer.error_message}", hint="Try again."
                )
            await unpack.succeeded()
    progress(Progress("preparing", done_bytes, done_bytes))
    return incoming, trailer.position


async def fetch_checksums(
    settings: MariaDbSettings, donor: NodeId, tables: Sequence[str]
) -> Checksums:
    """Fetch the checksums of another node's tables, all taken at one log position."""
    hello = _hello(settings, compare=tuple(tables))
    async with donor_connection(settings.clone_addresses[donor], ends_of(settings), hello) as (
        reader,
        _,
        _,
    ):
        within_s = settings.timing.clone_silence_s + 1.0
        return await wire.receive(reader, Checksums, within_s=within_s)


def ends_of(settings: MariaDbSettings) -> Ends:
    """Return what both ends of a clone connection need to authenticate and time out."""
    return Ends(
        cluster=settings.cluster,
        node=settings.node,
        secret=settings.cluster_secret,
        peer_s=settings.timing.peer_s,
        network=settings.network,
        silence_s=settings.timing.clone_silence_s,
    )


def _hello(settings: MariaDbSettings, *, compare: tuple[str, ...] = ()) -> Hello:
    return Hello(cluster=settings.cluster, node=settings.node, nonce=new_nonce(), compare=compare)


async def prepare_backup(
    settings: MariaDbSettings, incoming: Path, progress: ProgressSink = lambda _: None
) -> None:
    """Apply the redo log that was written during the backup, for as long as that makes progress."""
    argv = [
        settings.installed.backup,
        "--no-defaults",
        "--prepare",
        f"--use-memory={max(settings.buffer_pool_bytes // 2, PREPARE_BYTES_MIN)}",
        f"--target-dir={incoming}",
        *prepare_options(settings.further),
    ]
    now_s = asyncio.get_running_loop().time
    await to_its_end(Directory(settings).hand_over, incoming)
    async with running(argv, owner=settings.owner) as prepare:
        watch = ProgressWatch(prepare.pid, now_s())
        while not await prepare.exits(within_s=min(1.0, settings.timing.start_s)):
            if watch.idle_s(now_s()) >= settings.timing.start_s:
                raise _stuck(settings)
            progress(Progress("preparing", watch.done.io_bytes, 0))
        await prepare.succeeded()
        if not prepare.error_output.endswith(SUCCESS_SUFFIX):
            raise Unavailable(f"the copy is incomplete: {prepare.error_output}", hint="Try again.")


def backup_position(incoming: Path) -> str:
    """Read the GTID from a line such as `binlog.000002 1234 0-1-42`. An empty log has none."""
    gtid = "".join(_binlog_info(incoming)[2:3])
    parse_list(gtid)  # Validate it, because it is interpolated into SQL.
    return gtid


def backup_place(incoming: Path) -> tuple[str, int]:
    """Return the file and offset in the binary log of the server that was copied."""
    file, offset, *_ = *_binlog_info(incoming), "", ""
    return Path(file).name, int(offset) if offset.isdecimal() else 0


def _binlog_info(incoming: Path) -> list[str]:
    """Return the words of the backup's position file: log file, offset and any GTID."""
    path = next((incoming / name for name in BINLOG_INFO if (incoming / name).exists()), None)
    if path is None:
        raise Unavailable(
            "the copy does not contain its binary log position",
            hint="Check that mariadb-backup has the same version as the server.",
        )
    return path.read_text(encoding="utf-8").split()


def data_size(data: Path) -> int:
    """Return the size of the data in bytes, without the logs, which a backup leaves out."""
    logs = ("binlog.", "relay.", "ib_logfile", "#ib_redo")
    total = 0
    for path in data.rglob("*"):
        with suppress(FileNotFoundError):  # A table was dropped meanwhile.
            total += path.stat().st_size if path.is_file() and not path.name.startswith(logs) else 0
    return total
