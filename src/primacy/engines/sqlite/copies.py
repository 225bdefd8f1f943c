"""Tracks the database copies that a donor makes for clones, and the log retained for each.

A copy is deleted when it has been fetched or abandoned. A marker file, written first, lets a later
sweep release the log hold after a crash.

Each copy has a *ticket*, a random name for its file and its log hold, with which the receiver can
resume a download. The hold keeps the records after the copy's position from being purged.
"""

import asyncio
import os
import secrets
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Protocol

from primacy.clock import Clock
from primacy.engines.sqlite.clone_messages import DIGEST_BYTES
from primacy.engines.sqlite.control import Copied
from primacy.errors import Conflict, PrimacyError
from primacy.runtime.files import sync_directory
from primacy.telemetry import Event, Sink

KEEP_S = 120.0
"""A copy is deleted after this long without use."""

HOLD_S = 300.0
"""How long the log is retained after a download, so that the receiver can take its own hold."""

SWEEP_S = 5.0

MARK = ".held"
"""The suffix of a marker file, whose name is otherwise the ticket."""


class Maker(Protocol):
    """The operations that `Copies` needs from the donor's server."""

    async def snapshot(self, name: str, path: Path, bytes_per_s: int) -> Copied: ...

    async def release(self, name: str) -> None: ...


@dataclass(slots=True)
class Held:
    """A copy and the state of its transfer.

    `making` is the task that writes the file. `hasher` has seen its first `hashed_bytes` bytes.
    """

    ticket: str
    receiver: str
    path: Path
    making: asyncio.Task[Copied]
    used_at_s: float
    is_fetched: bool = False
    hashed_bytes: int = 0
    hasher: blake2b = field(default_factory=lambda: blake2b(digest_size=DIGEST_BYTES))

    def piece(self, fd: int, offset: int, size_bytes: int) -> bytes:
        """Read a piece (blocking), and hash its new bytes. A resumed transfer may repeat some."""
        data = os.pread(fd, size_bytes, offset)
        unhashed_bytes = offset + len(data) - self.hashed_bytes
        if unhashed_bytes > 0:
            self.hasher.update(data[-unhashed_bytes:])
            self.hashed_bytes += unhashed_bytes
        return data


class Copies:
    """A donor's copies, made one at a time to limit disk load. Use it from the event loop."""

    def __init__(self, folder: Path, maker: Maker, *, clock: Clock, events: Sink) -> None:
        self._folder = folder
        self._maker = maker
        self._clock = clock
        self._events = events
        self._copies: dict[str, Held] = {}

    def known(self, ticket: str, receiver: str) -> Held | None:
        """Return the copy with this ticket, if `receiver` can still download it."""
        copy = self._copies.get(ticket)
        if copy is None or copy.receiver != receiver or copy.is_fetched:
            return None
        return copy

    async def begin(self, receiver: str, *, bytes_per_s: int) -> Held:
        """Start making a copy, replacing any that this receiver has not finished downloading.

        Raises `Conflict` while another receiver is being served.
        """
        while copy := next((each for each in self._copies.values() if not each.is_fetched), None):
            if copy.receiver != receiver:
                raise Conflict(
                    f"another clone is under way, for {copy.receiver}",
                    hint="Try again later, or ask another node.",
                )
            await self.give_up(copy)
        ticket = f"clone-{receiver}-{secrets.token_hex(8)}"
        path = self._folder / ticket
        making = asyncio.get_running_loop().create_task(
            self._make(ticket, path, bytes_per_s), name="copy"
        )
        copy = Held(ticket, receiver, path, making, self._clock.now_s())
        self._copies[ticket] = copy
        return copy

    async def _make(self, ticket: str, path: Path, bytes_per_s: int) -> Copied:
        """Write the marker file, and have the server make the copy.

        The ticket must be registered first, or a sweep would take its marker for a leftover.
        """
        await asyncio.to_thread(_write_marker, self._folder, ticket)
        return await self._maker.snapshot(ticket, path, bytes_per_s)

    def touch(self, held: Held) -> None:
        """Postpone the copy's expiry."""
        held.used_at_s = self._clock.now_s()

    async def fetched(self, held: Held) -> None:
        """Delete a downloaded copy, but keep its log hold for `HOLD_S`."""
        held.is_fetched = True
        self.touch(held)
        await asyncio.to_thread(held.path.unlink, missing_ok=True)

    async def give_up(self, held: Held) -> None:
        """Cancel and delete a copy, and release its log hold."""
        self._copies.pop(held.ticket, None)
        held.making.cancel()
        await asyncio.wait([held.making])
        if not held.making.cancelled():
            held.making.exception()  # Already reported to any waiting receiver.
        await self._remove(held.ticket)

    async def keep_sweeping(self) -> None:
        """Sweep until cancelled. The next agent removes any unfinished copies."""
        try:
            while True:
                try:
                    await self.sweep()
                except OSError as error:  # A temporary disk error must not leak a log hold.
                    self._events(Event("clone-sweep-failed", {"why": str(error)}))
                await self._clock.sleep(SWEEP_S)
        finally:
            for copy in self._copies.values():
                copy.making.cancel()

    async def sweep(self) -> None:
        """Remove expired copies and those left by an earlier agent."""
        now_s = self._clock.now_s()
        for copy in list(self._copies.values()):
            limit_s = HOLD_S if copy.is_fetched else KEEP_S
            if now_s - copy.used_at_s > limit_s:
                self._events(Event("clone-copy-dropped", {"receiver": copy.receiver}))
                await self.give_up(copy)
        for ticket in await asyncio.to_thread(_marks, self._folder):
            if ticket not in self._copies:
                await self._remove(ticket)

    async def _remove(self, ticket: str) -> None:
        """Remove the copy, then its log hold, and finally its marker file."""
        await asyncio.to_thread((self._folder / ticket).unlink, missing_ok=True)
        try:
            await self._maker.release(ticket)
        except PrimacyError:
            return  # The marker remains, so the next sweep retries.
        await asyncio.to_thread((self._folder / f"{ticket}{MARK}").unlink, missing_ok=True)


def _write_marker(folder: Path, ticket: str) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    (folder / f"{ticket}{MARK}").touch(mode=0o600)
    sync_directory(folder)


def _marks(folder: Path) -> list[str]:
    return sorted(each.name.removesuffix(MARK) for each in folder.glob(f"*{MARK}"))
