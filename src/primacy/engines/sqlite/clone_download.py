"""Download a copy of a SQLite database into `incoming` and start a log at its position.

When `fetch` returns, the directory is complete, checked and durable. A partial download is kept,
and resumed if the donor still has the same copy, which a *ticket* identifies.

`clone.py` is the donor's side, and lists the steps of the protocol.

The donor sends a `Status` while it makes its copy, and the last one has an `Offer` with the copy's
size and log position. The data follows, and then a `Trailer` with its checksum. `incoming` is the
directory in which new data is prepared beside the node's own.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from hashlib import blake2b
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.engines import clone_wire as wire
from primacy.engines.api import Progress, ProgressSink, ServerState
from primacy.engines.clone_transport import donor_connection, new_nonce
from primacy.engines.damage import damaged_copy
from primacy.engines.sqlite.check import find_damage
from primacy.engines.sqlite.clone import ends_of
from primacy.engines.sqlite.clone_messages import (
    DIGEST_BYTES,
    OFFER_BYTES_MAX,
    SUMS_BYTES_MAX,
    Offer,
    Received,
    Request,
    Status,
    Trailer,
)
from primacy.engines.sqlite.control import Sums
from primacy.engines.sqlite.directory import LOG_NAME, Directory, database_in
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.storage.applier import Applier
from primacy.errors import Corrupt, Rejected, Unavailable
from primacy.model import NodeId
from primacy.replication.gtid import GtidSet
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Point
from primacy.replication.log.segments import write_at
from primacy.runtime.files import DiskFull, free_bytes, is_full, replace_file, sync_file
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value, ignore

RESUME_S = 60.0
"""How long to retry a transfer that makes no progress. Donors keep a copy for longer."""

RETRY_S = 0.5

SYNC_BYTES = 16 << 20
"""The bytes between syncs. One large sync would delay all others on the disk."""

RESERVE_BYTES = 256 << 20
"""The disk space that must remain free after the download."""

NOTE_NAME = "fetching.json"


class Declined(Unavailable):
    """The donor refused or its copy failed, so an immediate retry would not help."""


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies the partial download in `incoming`."""

    donor: NodeId
    ticket: str


async def fetch(  # noqa: PLR0913 - one argument per dependency.
    settings: SqliteSettings,
    directory: Directory,
    donor: NodeId,
    progress: ProgressSink,
    *,
    clock: Clock,
    events: Sink,
    on_damage: Callable[[str], None] = lambda _: None,
) -> Point:
    """Download a copy and return its log position.

    Raises `Rejected` for an invalid donor, and `Unavailable` if no copy can be obtained now. A
    damaged copy raises `DamagedCopy` if the node has data, and is otherwise passed to `on_damage`.
    """
    if donor == settings.node or donor not in settings.clone_addresses:
        raise Rejected(
            f"{donor} cannot be a donor for {settings.node}", hint="Name another data node."
        )
    path = database_in(settings.layout.incoming, settings.database)
    with closing(Download(path, donor)) as download:
        await to_its_end(download.begin, directory)
        progressed_at_s = clock.now_s()
        received_bytes = download.done_bytes
        while not download.is_whole:
            try:
                await receive_copy(settings, donor, download, progress)
            except Declined, DiskFull:
                raise
            except Unavailable as error:  # Resume, unless nothing has arrived for `RESUME_S`.
                if download.done_bytes != received_bytes:
                    progressed_at_s = clock.now_s()
                    received_bytes = download.done_bytes
                if not download.ticket or clock.now_s() - progressed_at_s > RESUME_S:
                    raise
                fields: dict[str, Value] = {
                    "node": settings.node,
                    "done_bytes": received_bytes,
                    "why": error.what,
                }
                events(Event("clone-cut", fields))
                await clock.sleep(RETRY_S)
        progress(Progress("checking", download.done_bytes, download.done_bytes))
        damage = await find_damage(path, settings.storage)
        # A node that has data of its own keeps it rather than taking a damaged copy.
        if damage and directory.state()[0] is not ServerState.ABSENT:
            await to_its_end(directory.clear_incoming)
            raise damaged_copy(donor, damage)
        if damage:  # A damaged copy is better than none.
            on_damage(damage)
        return await to_its_end(download.finished, directory, settings)


async def fetch_checksums(settings: SqliteSettings, donor: NodeId, tables: Sequence[str]) -> Sums:
    """Fetch the checksums of another node's tables, all taken at one log position."""
    request = _request(settings, compare=tuple(tables))
    async with donor_connection(settings.clone_addresses[donor], ends_of(settings), request) as (
        reader,
        _,
        _,
    ):
        within_s = settings.timing.clone_silence_s + 1.0
        return await wire.receive(reader, Sums, within_s=within_s, limit=SUMS_BYTES_MAX)


async def receive_copy(
    settings: SqliteSettings, donor: NodeId, download: Download, progress: ProgressSink
) -> None:
    """Receive the rest of the copy over one connection."""
    silence_s = settings.timing.clone_silence_s
    request = _request(settings, ticket=download.ticket, offset=download.done_bytes)
    address = settings.clone_addresses[donor]
    async with donor_connection(address, ends_of(settings), request) as (reader, writer, _):
        while True:
            status = await wire.receive(reader, Status, within_s=silence_s, limit=OFFER_BYTES_MAX)
            if status.error_message:
                raise Declined(
                    f"{donor} cannot provide a copy: {status.error_message}",
                    hint="Try again later.",
                )
            await to_its_end(download.expect, status)
            if status.offer is not None:
                break
            progress(Progress("copying on the donor", status.done_bytes, status.total_bytes))
        total_bytes = status.offer.size_bytes
        while piece := await wire.receive_piece(reader, within_s=silence_s):
            await to_its_end(download.write, piece)
            progress(Progress("receiving", download.done_bytes, total_bytes))
        trailer = await wire.receive(reader, Trailer, within_s=settings.timing.peer_s)
        if not trailer.is_ok:
            raise Declined(
                f"the copy on {donor} failed: {trailer.error_message}", hint="Try again."
            )
        await to_its_end(download.check, trailer)
        await wire.send(writer, Received(ticket=download.ticket))


def _request(
    settings: SqliteSettings, *, ticket: str = "", offset: int = 0, compare: tuple[str, ...] = ()
) -> Request:
    return Request(
        cluster=settings.cluster,
        node=settings.node,
        nonce=new_nonce(),
        ticket=ticket,
        offset=offset,
        compare=compare,
    )


class Download:
    """The file being downloaded. Its methods block and must be called one at a time."""

    def __init__(self, path: Path, donor: NodeId) -> None:
        self.ticket = ""
        self.offer: Offer | None = None
        self.done_bytes = 0
        self.is_whole = False
        self._path = path
        self._donor = donor
        self._hasher = blake2b(digest_size=DIGEST_BYTES)
        self._synced_bytes = 0
        self._fd = -1
        """Open between `begin` and `close`."""

    def begin(self, directory: Directory | None) -> None:
        """Open the file, resuming any earlier download from the same donor.

        Otherwise `directory` is used to empty `incoming` first. An export passes None.
        """
        note = _note_in(self._path.parent)
        is_resumable = note is not None and note.donor == self._donor
        if not is_resumable and directory is not None:
            directory.clear_incoming()
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if note is not None and is_resumable:
            self._resume(note.ticket)

    def _resume(self, ticket: str) -> None:
        self.ticket = ticket
        while data := os.pread(self._fd, SYNC_BYTES, self.done_bytes):
            self._hasher.update(data)
            self.done_bytes += len(data)
        self._synced_bytes = self.done_bytes

    def expect(self, status: Status) -> None:
        """Prepare for the copy in `status`, discarding any other.

        Raises `DiskFull` if it would not fit.
        """
        if status.ticket != self.ticket:
            self.ticket = status.ticket
            note = msgspec.json.encode(Note(donor=self._donor, ticket=status.ticket))
            self._restart()
            replace_file(self._path.parent / NOTE_NAME, [note])
        offer = self.offer = status.offer
        if offer is None:
            return
        # A donor that cannot resume starts at 0. Any other offset fails the second test too.
        if offer.offset != self.done_bytes:
            self._restart()
        if offer.offset != self.done_bytes or self.done_bytes > offer.size_bytes:
            raise Rejected(
                f"{self._donor} resumes at byte {offer.offset} of {offer.size_bytes}, not at "
                f"{self.done_bytes}",
                hint="Clone the node again.",
            )
        _check_space(self._path.parent, offer.size_bytes - self.done_bytes)

    def write(self, piece: bytes) -> None:
        limit = self.offer.size_bytes if self.offer is not None else 0
        if self.done_bytes + len(piece) > limit:
            raise Rejected(f"more than the {limit} bytes that were offered", hint="Clone again.")
        try:
            write_at(self._fd, piece, self.done_bytes)
            self._hasher.update(piece)
            self.done_bytes += len(piece)
            if self.done_bytes - self._synced_bytes >= SYNC_BYTES:
                os.fdatasync(self._fd)
                self._synced_bytes = self.done_bytes
        except OSError as error:
            if is_full(error):
                raise _no_space(self._path.parent) from error
            raise

    def check(self, trailer: Trailer) -> None:
        """Verify the size and checksum, or raise `Unavailable`. A damaged copy is discarded."""
        offer = self.offer
        if offer is None or self.done_bytes != offer.size_bytes:
            raise Unavailable(f"only {self.done_bytes} bytes arrived", hint="Try again.")
        if trailer.digest != self._hasher.hexdigest():
            self._restart()
            self._drop_ticket()
            raise Declined(
                "the copy arrived damaged: its checksum does not match", hint="Try again."
            )
        os.fsync(self._fd)
        self.is_whole = True

    def finished(self, directory: Directory, settings: SqliteSettings) -> Point:
        """Complete the data directory by creating its log.

        If the copy is not at the offered position, discard it and raise `Corrupt`.
        """
        offer = self.offer
        if offer is None or not self.is_whole:
            raise Unavailable("the copy is incomplete", hint="Try again.")
        self._drop_ticket()
        with closing(Applier(self._path, settings.storage)) as applier:
            stored = applier.position
        if stored != offer.point:
            directory.clear_incoming()
            raise Corrupt(
                f"the copy from {self._donor} is at {stored}, but was offered as {offer.point}",
                hint="Look at the donor's disk, and clone from another node.",
            )
        gtids = GtidSet.parse(offer.gtids)
        log_path = self._path.parent / LOG_NAME
        Log.begin(log_path, at=stored, gtids=gtids, limits=LogLimits(), events=ignore).close()
        sync_file(self._path)
        return stored

    def _restart(self) -> None:
        """Discard the bytes received so far."""
        os.ftruncate(self._fd, 0)
        self.done_bytes = self._synced_bytes = 0
        self._hasher = blake2b(digest_size=DIGEST_BYTES)

    def _drop_ticket(self) -> None:
        """Prevent the download from being resumed."""
        self.ticket = ""
        (self._path.parent / NOTE_NAME).unlink(missing_ok=True)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _note_in(incoming: Path) -> Note | None:
    try:
        return msgspec.json.decode((incoming / NOTE_NAME).read_bytes(), type=Note)
    except FileNotFoundError, msgspec.DecodeError, UnicodeError:
        return None


def _check_space(folder: Path, needed_bytes: int) -> None:
    if free_bytes(folder) < needed_bytes + RESERVE_BYTES:
        raise _no_space(folder)


def _no_space(folder: Path) -> DiskFull:
    return DiskFull(
        f"no space in {folder} for the copy: {free_bytes(folder) >> 20} MiB are free",
        hint="Free disk space on this node. The old data is kept until the copy is complete.",
    )
