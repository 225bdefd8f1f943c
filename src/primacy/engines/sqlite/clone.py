"""Send a copy of the running SQLite database to another node.

The copy is consistent at one log position, and the log after it is retained for the receiver. An
interrupted transfer can be resumed.

This is the side of the *donor*, and runs in its agent. `clone_download.py` is the receiver's.

1. The donor has its server copy the database to a file, and reports progress meanwhile. A *ticket*
   identifies that copy (see `copies.py`).
2. It sends an `Offer` with the copy's position, then the file in pieces, and then its digest.
3. The receiver confirms, and the file is deleted. A receiver that was interrupted connects again
   with the ticket and the number of bytes that it has.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Protocol

from primacy.clock import Clock
from primacy.engines import clone_wire as wire
from primacy.engines.clone_transport import Ends, admitted, clone_listener, header, send_piece
from primacy.engines.sqlite.clone_messages import Offer, Received, Request, Status, Trailer
from primacy.engines.sqlite.control import Copied, Sums
from primacy.engines.sqlite.copies import Copies, Held, Maker
from primacy.engines.sqlite.directory import database_in
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId
from primacy.net.network import Admit
from primacy.runtime.tasks import background
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value

EXPORTER = NodeId("_export")
"""The name under which `primacy export` asks for a copy. No node can have it."""

STATUS_S = 1.0
"""The interval between progress messages while a copy is being made."""


class Donor(Maker, Protocol):
    """The operations that cloning needs from the local server."""

    async def is_primary(self) -> bool: ...

    async def table_sums(self, tables: Sequence[str], at: int = 0) -> Sums: ...


class CloneServer:
    """Serves copies and table checksums to nodes that know the cluster secret."""

    def __init__(
        self, settings: SqliteSettings, donor: Donor, *, clock: Clock, events: Sink
    ) -> None:
        self._settings = settings
        self._donor = donor
        self._clock = clock
        self._events = events
        self._copies = Copies(settings.layout.copies, donor, clock=clock, events=events)
        self._transfers: dict[str, asyncio.Task[None]] = {}
        """The transfer to each receiver. A new connection replaces the previous one."""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Listen on the clone port within the block. Raises `Rejected` if the port is in use."""
        node = self._settings.node
        address = self._settings.clone_addresses[node]
        async with (
            clone_listener(
                address,
                self._serve_request,
                node=node,
                events=self._events,
                network=self._settings.network,
                admit=Admit.NODES_AND_ADMINS,  # For `primacy export`.
            ),
            background(self._events, self._copies.keep_sweeping()),
        ):
            yield

    async def _serve_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        ends = ends_of(self._settings)
        request, challenge = await admitted(reader, writer, ends, Request)
        if request.node != EXPORTER and request.node not in self._settings.clone_addresses:
            raise Rejected(f"{request.node!r} is not a data node", hint="Check its configuration.")
        total_bytes = await asyncio.to_thread(self._size_bytes)
        await wire.send(writer, header(ends, request, challenge, total_bytes=total_bytes))
        # A node that has been rewound asks for checksums of some tables, and not for a copy.
        if request.compare:
            self._emit("comparison-asked", receiver=request.node, tables=len(request.compare))
            await wire.send(writer, await self._donor.table_sums(request.compare))
            return
        if request.node == EXPORTER and await self._is_export_under_way():
            await wire.send(writer, Status(error_message="another export is under way"))
            return
        older = self._transfers.pop(request.node, None)
        if older is not None:  # Its connection is dead, even if this end has not noticed.
            older.cancel()
            await asyncio.wait([older])
        task = asyncio.get_running_loop().create_task(self._send_copy(request, reader, writer))
        self._transfers[request.node] = task
        try:
            await task
        finally:
            task.cancel()
            if self._transfers.get(request.node) is task:
                del self._transfers[request.node]

    async def _is_export_under_way(self) -> bool:
        """Whether an export goes on. All exports have one name, so a new one would replace it.

        An export that has just been interrupted ends when a progress message cannot be sent.
        """
        if older := self._transfers.get(EXPORTER):
            await asyncio.wait([older], timeout=3 * STATUS_S)
        current = self._transfers.get(EXPORTER)
        return current is not None and not current.done()

    async def _send_copy(
        self, request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            bytes_per_s = await self._bytes_per_s()
            copy = self._copies.known(request.ticket, request.node)
            if copy is None:
                copy = await self._copies.begin(request.node, bytes_per_s=bytes_per_s)
            copied = await self._wait_for_copy(copy, writer)
        except PrimacyError as error:
            await wire.send(writer, Status(error_message=error.what))
            raise
        is_resumed = copy.ticket == request.ticket
        # The digest is computed while sending, so the transfer must not skip any unhashed bytes.
        offset = min(request.offset, copy.hashed_bytes) if is_resumed else 0
        event_name = "clone-resumed" if is_resumed else "clone-begun"
        self._emit(event_name, receiver=request.node, total_bytes=copied.size_bytes, offset=offset)
        offer = Offer(
            point=copied.point, gtids=copied.gtids, size_bytes=copied.size_bytes, offset=offset
        )
        await wire.send(writer, Status(ticket=copy.ticket, offer=offer))
        await self._stream(writer, copy, offer, bytes_per_s=bytes_per_s)
        within_s = self._settings.timing.clone_silence_s
        received = await wire.receive(reader, Received, within_s=within_s)
        if received.ticket == copy.ticket:
            await self._copies.fetched(copy)
            self._emit("clone-given", receiver=request.node)

    async def _wait_for_copy(self, copy: Held, writer: asyncio.StreamWriter) -> Copied:
        """Wait for the copy while reporting progress. A failed copy is discarded."""
        total_bytes = await asyncio.to_thread(self._size_bytes)
        while not copy.making.done():
            await asyncio.wait([copy.making], timeout=STATUS_S)
            self._copies.touch(copy)
            done_bytes = await asyncio.to_thread(_size_of, copy.path)
            status = Status(
                ticket=copy.ticket, done_bytes=min(done_bytes, total_bytes), total_bytes=total_bytes
            )
            await wire.send(writer, status)
        try:
            return copy.making.result()
        except PrimacyError, OSError:
            await self._copies.give_up(copy)
            raise

    async def _stream(
        self, writer: asyncio.StreamWriter, copy: Held, offer: Offer, *, bytes_per_s: int
    ) -> None:
        """Send the file from the offered offset, at up to `bytes_per_s`, and then its digest."""
        offset = offer.offset
        began_at_s = self._clock.now_s()
        error_message = ""
        fd = os.open(copy.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            while offset < offer.size_bytes and not error_message:
                piece = await to_its_end(copy.piece, fd, offset, wire.PIECE_BYTES)
                error_message = (
                    "" if piece else f"the copy ends at {offset} of {offer.size_bytes} bytes"
                )
                offset += len(piece)
                if piece:
                    await send_piece(writer, piece, ends_of(self._settings))
                self._copies.touch(copy)
                if bytes_per_s:
                    required_s = (offset - offer.offset) / bytes_per_s
                    elapsed_s = self._clock.now_s() - began_at_s
                    await self._clock.sleep(max(0.0, required_s - elapsed_s))
        finally:
            os.close(fd)
        await wire.send_piece(writer, b"")  # An empty piece marks the end of the data.
        digest = copy.hasher.hexdigest()
        await wire.send(
            writer, Trailer(is_ok=not error_message, error_message=error_message, digest=digest)
        )

    async def _bytes_per_s(self) -> int:
        """Return the rate limit, or 0 for none.

        Only a primary has one. A replica that is a donor has already left the sync set.
        """
        limit = self._settings.clone_from_primary_mb_s
        return limit << 20 if limit and await self._donor.is_primary() else 0

    def _size_bytes(self) -> int:
        return _size_of(database_in(self._settings.layout.data, self._settings.database))

    def _emit(self, name: str, **fields: Value) -> None:
        self._events(Event(name, {"node": self._settings.node, **fields}))


def ends_of(settings: SqliteSettings) -> Ends:
    """Return the settings of this node's end of a clone connection."""
    return Ends(
        cluster=settings.cluster,
        node=settings.node,
        secret=settings.cluster_secret,
        network=settings.network,
        peer_s=settings.timing.peer_s,
        silence_s=settings.timing.clone_silence_s,
    )


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
