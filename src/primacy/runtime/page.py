"""The deadline page, which says whether this host's database may answer clients right now.

The page is 64 bytes of shared memory on tmpfs (docs/contributors/formats/page.md). The guard writes
it; the agent and the router read it. All of them must share a time namespace.

    closed(e) --arm(f > e)--> armed(f) --open(f)--> open(f) --close(f)--> closed(f)

An epoch opens at most once, even across guards. Readers refuse after the deadline, for another boot
or epoch, and on a torn page. An answer that passed the check just before a freeze can still be sent
late. The guard imports this module, so it uses only the standard library.

`e` and `f` are epochs. A page is *torn* if its checksum is wrong, because it was read during a
write or its writer died in the middle of one.
"""

import fcntl
import mmap
import os
import struct
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Self

from primacy.errors import Conflict, Corrupt, Unavailable
from primacy.runtime.processes import ProcessName, boot_id

PAGE_BYTES = 64
MAGIC = b"PRMYPG01"
READS_MAX = 8
"""Attempts to read a torn page. A write takes under a microsecond, so more would not help."""

_FIELDS = struct.Struct("<8s16sIB3xQQqI")
"""The fields in the order of `Page.encode`. A CRC-32 of them follows, and reveals a torn page."""
_CHECKSUM = struct.Struct("<I")


PAGE_MODE = 0o600
"""Owner only: shared memory is open to all users, and any reader of a file can lock it."""


class PageState(Enum):
    """Whether the database's responses may reach clients."""

    CLOSED = 1
    """No responses pass, and this epoch can never be opened again."""
    ARMED = 2
    """No responses pass yet, but the guard kills the database at the deadline."""
    OPEN = 3
    """Responses pass until the deadline."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """The contents of the page. `epoch` is a `primacy.model.Epoch` as a plain integer."""

    boot: bytes = bytes(16)
    """The kernel's boot id. A deadline of another boot means nothing."""
    guard: ProcessName = ProcessName(0, 0)  # noqa: RUF009 -- a frozen value, shared on purpose
    state: PageState = PageState.CLOSED
    epoch: int = 0
    deadline_ns: int = 0
    """The deadline on CLOCK_BOOTTIME, or 0 if there is none."""
    sequence: int = 0
    """The number of writes, modulo 2**32."""

    @property
    def highest_closed(self) -> int:
        """The highest epoch that is permanently closed, along with all earlier ones."""
        return self.epoch if self.state is PageState.CLOSED else self.epoch - 1

    def encode(self) -> bytes:
        body = _FIELDS.pack(
            MAGIC,
            self.boot,
            self.guard.pid,
            self.state.value,
            self.guard.started,
            self.epoch,
            self.deadline_ns,
            self.sequence,
        )
        return body + _CHECKSUM.pack(zlib.crc32(body))


NO_PAGE = Page()
"""The closed page that is used in place of a torn or empty one."""


def boottime_ns() -> int:
    """Read CLOCK_BOOTTIME, which includes time spent suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def decode(raw: bytes) -> Page | None:
    """Decode a page. Return None if it is torn or invalid."""
    body, checksum = raw[: _FIELDS.size], raw[_FIELDS.size :]
    if len(raw) != PAGE_BYTES or checksum != _CHECKSUM.pack(zlib.crc32(body)):
        return None
    magic, boot, pid, state, started, epoch, deadline_ns, sequence = _FIELDS.unpack_from(raw)
    if magic != MAGIC or state not in (1, 2, 3):
        return None
    return Page(
        boot=boot,
        guard=ProcessName(pid, started),
        state=PageState(state),
        epoch=epoch,
        deadline_ns=deadline_ns,
        sequence=sequence,
    )


class PageReader:
    """A read-only mapping of the page. `permits` takes about a microsecond."""

    def __init__(self, path: Path, *, now_ns: Callable[[], int] = boottime_ns) -> None:
        """Map the page. Raises `Unavailable` if no guard has created it yet."""
        self._now_ns = now_ns
        self._boot = boot_id()
        try:
            with path.open("rb") as file:
                self._map = mmap.mmap(file.fileno(), PAGE_BYTES, prot=mmap.PROT_READ)
        except (OSError, ValueError) as error:
            raise Unavailable(
                f"the deadline page {path} cannot be read: {error}",
                hint="It appears when the guard of this host's database starts.",
            ) from error
        self._raw = b""
        self._open_epoch = -1
        self._deadline_ns = 0

    def close(self) -> None:
        self._map.close()

    def read(self) -> Page:
        """Return the current page, or `NO_PAGE` if it stays torn."""
        for _ in range(READS_MAX):
            page = decode(self._map[:PAGE_BYTES])
            if page is not None:
                return page
            os.sched_yield()
        return NO_PAGE

    def permits(self, epoch: int) -> bool:
        """Whether a response from `epoch` may be sent now.

        The page is read before the clock, so a process that is paused between the two reads still
        notices the deadline.
        """
        raw = self._map[:PAGE_BYTES]
        if raw != self._raw:
            self._cache_page(raw)
        return epoch == self._open_epoch and self._now_ns() < self._deadline_ns

    def left_ns(self, epoch: int) -> int:
        """Return the time until the current deadline of `epoch`, or 0 if it is not permitted."""
        return max(0, self._deadline_ns - self._now_ns()) if self.permits(epoch) else 0

    def _cache_page(self, raw: bytes) -> None:
        """Decode and cache what `permits` needs. `_open_epoch` is -1 if no epoch is open."""
        page = decode(raw)
        if page is None:
            page = self.read()
            raw = b""  # The page was torn, so the next call must decode it again.
        is_open = page.state is PageState.OPEN and page.boot == self._boot
        self._open_epoch = page.epoch if is_open else -1
        self._deadline_ns = page.deadline_ns
        self._raw = raw


class PageWriter:
    """The guard's exclusive handle on the page, enforced by a file lock. It starts closed.

    An invalid transition raises `Conflict` and changes nothing.
    """

    def __init__(self, path: Path, *, guard: ProcessName) -> None:
        """Lock and close the page. Raises `Conflict` if another process holds it."""
        self._fd, self._map = _open_locked(path)
        self.page = replace(_previous_page(self._map), boot=boot_id(), guard=guard)
        self._write(state=PageState.CLOSED, deadline_ns=0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.release()

    def release(self) -> None:
        """Release the lock, leaving the page unchanged."""
        self._map.close()
        os.close(self._fd)

    def arm(self, epoch: int, deadline_ns: int, *, now_ns: int) -> None:
        """Arm a closed page for a higher epoch, or extend the deadline of the current one."""
        if self.page.state is not PageState.CLOSED and epoch == self.page.epoch:
            self.extend(epoch, deadline_ns)
            return
        if self.page.state is not PageState.CLOSED:
            raise _refused(
                f"epoch {self.page.epoch} is {self._state}: epoch {epoch} cannot be armed",
                "Close the current epoch first.",
            )
        if epoch <= self.page.highest_closed:
            raise _refused(
                f"epoch {epoch} was closed, and closed is final",
                f"Arm an epoch above {self.page.highest_closed}.",
            )
        if deadline_ns <= now_ns:
            raise _refused(f"the deadline for epoch {epoch} has passed", "Renew the lease first.")
        self._write(state=PageState.ARMED, epoch=epoch, deadline_ns=deadline_ns)

    def extend(self, epoch: int, deadline_ns: int) -> None:
        """Raise the deadline. A lower one changes nothing."""
        self._require_armed(epoch)
        if deadline_ns > self.page.deadline_ns:
            self._write(deadline_ns=deadline_ns)

    def open(self, epoch: int, *, now_ns: int) -> None:
        """Open an armed epoch before its deadline. Does nothing if it is already open."""
        self._require_armed(epoch)
        if now_ns >= self.page.deadline_ns:
            raise _refused(f"the deadline of epoch {epoch} has passed", "Stop the database.")
        if self.page.state is PageState.ARMED:
            self._write(state=PageState.OPEN)

    def close(self, epoch: int, *, keep_deadline: bool = False) -> None:
        """Close `epoch` and clear its deadline, unless `keep_deadline` is set.

        Closing it again clears a deadline that was kept.
        """
        if epoch > self.page.epoch:
            raise _refused(
                f"epoch {epoch} was never armed: the page is at epoch {self.page.epoch}",
                "Look at the status again.",
            )
        if epoch == self.page.epoch:
            kept_ns = self.page.deadline_ns if keep_deadline else 0
            self._write(state=PageState.CLOSED, deadline_ns=kept_ns)

    def close_for_good(self) -> None:
        """Close the current epoch because the database has exited or is about to be killed."""
        self._write(state=PageState.CLOSED, deadline_ns=0)

    @property
    def _state(self) -> str:
        return self.page.state.name.lower()

    def _require_armed(self, epoch: int) -> None:
        """Raise `Conflict` unless `epoch` is armed or open."""
        if epoch <= self.page.highest_closed:
            raise _refused(f"epoch {epoch} was closed, and closed is final", "Demote.")
        if epoch != self.page.epoch or self.page.state is PageState.CLOSED:
            raise _refused(
                f"epoch {epoch} is not armed: the page is {self._state} at {self.page.epoch}",
                "Arm it first.",
            )

    def _write(
        self,
        *,
        state: PageState | None = None,
        epoch: int | None = None,
        deadline_ns: int | None = None,
    ) -> None:
        self.page = replace(
            self.page,
            state=self.page.state if state is None else state,
            epoch=self.page.epoch if epoch is None else epoch,
            deadline_ns=self.page.deadline_ns if deadline_ns is None else deadline_ns,
            sequence=(self.page.sequence + 1) & 0xFFFFFFFF,
        )
        self._map[:PAGE_BYTES] = self.page.encode()


def close_page(path: Path) -> Page:
    """Close the page of a guard that has exited, and return its new contents.

    Raises `Conflict` if a guard still holds the lock. A missing page is created closed.
    """
    fd, mapped = _open_locked(path)
    try:
        last = _previous_page(mapped)
        page = replace(
            last,
            state=PageState.CLOSED,
            deadline_ns=0,
            sequence=(last.sequence + 1) & 0xFFFFFFFF,
        )
        mapped[:PAGE_BYTES] = page.encode()
        return page
    finally:
        mapped.close()
        os.close(fd)


def reset_page(path: Path) -> None:
    """Forget the epochs of an earlier node that used this path, as a reboot would.

    The page is overwritten in place because a router may have mapped it. A page that a guard still
    holds is left alone.
    """
    if not path.exists():
        return
    try:
        fd, mapped = _open_locked(path)
    except Conflict:
        return
    with mapped:
        mapped[:PAGE_BYTES] = NO_PAGE.encode()
    os.close(fd)


def _open_locked(path: Path) -> tuple[int, mmap.mmap]:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, PAGE_MODE)
    try:
        owner = os.fstat(fd).st_uid
        if owner != os.geteuid():
            raise Corrupt(
                f"the deadline page {path} belongs to user {owner}, who could write it",
                hint="Remove the file, once no guard of that user runs.",
            )
        os.fchmod(fd, PAGE_MODE)  # Earlier releases made it world-readable.
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        size = os.fstat(fd).st_size
        if size not in (0, PAGE_BYTES):
            raise Corrupt(
                f"{path} has {size} bytes, and a deadline page has {PAGE_BYTES}",
                hint="Name another page_path, or remove the file.",
            )
        os.ftruncate(fd, PAGE_BYTES)
        return fd, mmap.mmap(fd, PAGE_BYTES)
    except BlockingIOError as error:
        os.close(fd)
        raise Conflict(
            f"another guard holds the deadline page {path}",
            hint="Attach to that guard, or wait until it has exited.",
        ) from error
    except BaseException:
        os.close(fd)
        raise


def _previous_page(mapped: mmap.mmap) -> Page:
    """Read the previous writer's page.

    If it is torn, only its epoch is reliable (see docs/contributors/formats/page.md).
    """
    raw = mapped[:PAGE_BYTES]
    page = decode(raw)
    if page is not None:
        return page
    magic, _boot, _pid, _state, _started, epoch, _deadline_ns, sequence = _FIELDS.unpack_from(raw)
    return Page(epoch=epoch, sequence=sequence) if magic == MAGIC else NO_PAGE


def _refused(what: str, hint: str) -> Conflict:
    return Conflict(what, hint=hint)
