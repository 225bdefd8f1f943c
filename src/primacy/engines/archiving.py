"""The interface between backups and a database engine.

The archive stores base backups and chunks of log as opaque byte streams. It compresses, encrypts
and checks them, and decides which belong to the cluster's history. An engine only produces and
replays them. All methods block, stream their data, and raise `PrimacyError` or `OSError`.

A `BackupSource` reads the running server: it writes base backups, and the log in *chunks*, which
are consecutive stretches of it. A `Restorer` turns a base backup and the chunks after it into data.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import IO, Protocol

from primacy.engines.seed import Report
from primacy.engines.unpacking import BaseReader
from primacy.errors import Conflict, Corrupt
from primacy.model import Epoch, Position

CHUNK_BYTES = 16 << 20
"""A chunk ends at the first convenient place after this many bytes."""
NAMES_SHOWN = 20


class SourceDamaged(Corrupt):
    """The data that a base backup was to copy has failed the engine's own check."""


class LogPurged(Conflict):
    """This server does not have the requested log, although another node may."""


@dataclass(frozen=True, slots=True)
class Doubt:
    """A replayed statement that may have had another result than on the primary."""

    what: str
    before: Position
    is_refused: bool
    """If not, it is only a warning."""


@dataclass(frozen=True, slots=True)
class LogPoint:
    """A position in the log and, if known, the Unix time of the last commit up to it."""

    position: Position
    time_s: float | None = None
    warnings: tuple[str, ...] = ()
    """What the user should know about a restore that ended here."""
    doubts: tuple[Doubt, ...] = ()


def abridged(names: Iterable[str]) -> str:
    """Join names for a message."""
    ordered = sorted(names)
    more = f" and {len(ordered) - NAMES_SHOWN} more" if len(ordered) > NAMES_SHOWN else ""
    return encodable(", ".join(ordered[:NAMES_SHOWN]) + more)


def encodable(text: str) -> str:
    """Escape the bytes of a name or path that are not UTF-8, which no record could hold."""
    return text.encode(errors="surrogateescape").decode(errors="backslashreplace")


def prepared_warnings(names: Iterable[str], outcome: str) -> tuple[str, ...]:
    """Report the two-phase transactions that were undecided at the target, if there are any."""
    listed = abridged(names)
    return (f"transactions were prepared at the target ({listed}); {outcome}",) if listed else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The effective values of the server's settings on which a replay depends. No secrets."""

    values: dict[str, str] = field(default_factory=dict)
    configured: tuple[str, ...] = ()
    """The names of those that the cluster's configuration sets."""
    libraries: tuple[str, ...] = ()
    """The libraries that the server had loaded. They appear in messages, and are never loaded."""
    after: int = 0
    """They apply to the log after this sequence."""
    seen_at: int = 0
    """The sequence at which they were first seen. They changed between `after` and here."""


def library_hint(periods: Sequence[Settings], key: str) -> str:
    """Say how to provide a library that a replay lacks."""
    names = ", ".join(sorted({name for each in periods for name in each.libraries}))
    preamble = f"The server had loaded {names}. " if names else ""
    return (
        f"{preamble}A restore loads no library because an archive names it. Install it, and give"
        f" --config with a file that names it in {key}."
    )


@dataclass(frozen=True, slots=True)
class BaseInfo:
    """Describes a base backup."""

    position: Position
    """The backup contains exactly the transactions up to here."""
    details: dict[str, str] = field(default_factory=dict)
    """What the engine needs for a restore, such as the server's version. No credentials."""
    log_start: int | None = None
    """If set, the backup is consistent only with the archived log from here to `position`."""
    settings: tuple[Settings, ...] = ()
    """The settings of the copied server, or none for an old backup that lacks them.

    For a replay, there is one entry for each period of the log up to the target, in order.
    """

    @property
    def log_needed_after(self) -> int:
        """The sequence after which a restore from this backup needs the archived log."""
        return self.position.sequence if self.log_start is None else self.log_start


@dataclass(frozen=True, slots=True)
class Chunk:
    """The bytes of one `read_log` call. `data` is valid until the next chunk is requested."""

    after: Position
    last: Position
    data: IO[bytes]


@dataclass(frozen=True, slots=True)
class Target:
    """Where a restore stops. If neither field is set, it replays every chunk."""

    sequence: int | None = None
    """Include the transactions that end at or before this sequence."""
    time_s: float | None = None
    """Stop before the first transaction that committed after this Unix time."""
    timed_after: int = 0
    """The log up to this sequence is included whatever its times are, since a clock was wrong."""

    def is_past(self, sequence: int, time_s: float) -> bool:
        """Whether a commit is excluded because of its time."""
        is_timed = self.time_s is not None and sequence > self.timed_after
        # Commit times have microsecond precision, so round away the error of floating point.
        return is_timed and round(time_s - (self.time_s or 0), 6) > 0


@dataclass(frozen=True, slots=True)
class LoggedTransaction:
    """An application's transaction, as `primacy backup find` searches and shows it."""

    before: Position
    """A restore to this position has all earlier transactions, but not this one."""
    time_s: float
    statements: tuple[str, ...]
    """SQL text where the log has it; otherwise summaries such as `DELETE FROM t (3 rows)`."""
    is_prepared: bool = False
    """It is still undecided at the end of the log, and is listed after all the others."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that an engine's check has found wrong with one table or index."""

    subject: tuple[str, ...]
    """Identifies the object to the engine."""
    message: str
    repair: str
    is_advice: bool = False
    """An application can bring this about in an undamaged database."""
    is_conclusive: bool = True
    """If the live object lacks this fault, the restored one differs from its source."""


class Presence(Enum):
    """Whether the live database has a fault too."""

    PRESENT = "present"
    ABSENT = "absent"
    REPLACED = "replaced"
    """The object has been dropped or rebuilt since."""


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of an engine's check of restored data."""

    summary: str
    """What was checked, such as `3 tables`."""
    faults: tuple[Fault, ...] = ()


class BackupSource(Protocol):
    """The server on this host. Each instance is used by one thread at a time."""

    can_pause: bool
    """Whether `write_base` survives if `out` blocks for minutes."""

    def write_base(self, out: IO[bytes], scratch: Path, archived: int | None = None) -> BaseInfo:
        """Write a base backup of this replica or primary. `out` has no file descriptor.

        `scratch` is an empty directory beside the data directory, and is removed afterwards. If
        `archived` is given, this server has reached that sequence, and the backup may rely on the
        archive for all later log.
        """
        ...

    def remove_leftovers(self) -> None:
        """Remove what a killed `write_base` has left outside its scratch directory."""
        ...

    def acknowledged(self) -> Position:
        """The primary's last acknowledged position. Raises `Unavailable` on any other node."""
        ...

    def settings(self) -> Settings:
        """The settings that are in force now. Called about once a second on the primary."""
        ...

    def unlogged_tables(self) -> list[str]:
        """The tables whose rows are in no backup or copy, so that a restore empties them."""
        ...

    def look_up(self, faults: Sequence[Fault]) -> Sequence[Presence]:
        """Repeat `Restorer.check` for these objects in the live database, and change nothing.

        Raises `Unavailable` if there is no answer.
        """
        ...

    def position_of(self, text: str) -> tuple[Position, bool]:
        """Convert this server's own notation of a position, and say whether that is exact."""
        ...

    def epoch_ends(self) -> dict[Epoch, int]:
        """The last sequence of each finished epoch in this primary's own history."""
        ...

    def read_log(self, after: Position, until: Position, out: IO[bytes]) -> LogPoint:
        """Write this node's log that follows `after`, and return where the chunk ends.

        It ends at `until` at the latest, and may end earlier, for example at a change of epoch.
        Returning `after` means that nothing was written. `after` is the end of an earlier chunk,
        possibly read on another node, or an acknowledged position. Called about once a second.
        Raises `LogPurged` if the log starts later.
        """
        ...

    def has_only_heartbeats(self, chunk: Chunk) -> bool:
        """Whether a small chunk from `read_log` certainly has no write of an application."""
        ...

    def hold_log(self, after: Position | None) -> None:
        """Retain the log that follows `after`, across restarts; None releases the hold.

        Called every few seconds on every data node. `after` may lie outside this node's log.
        """
        ...


class Restorer(Protocol):
    """Reads what a `BackupSource` wrote. It needs the engine's programs, but no cluster."""

    def unpack(self, info: BaseInfo, base: BaseReader, output: Path) -> None:
        """Write the base backup to `output`, or continue to. Its parent is a scratch directory."""
        ...

    def replay(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        """Make the unpacked `output` durable and fit for `--from`, and return the point reached.

        The chunks have no gaps; the first may start before `info.log_needed_after`. The caller has
        checked that they cover the target.
        """
        ...

    def roll_back_prepared(self, output: Path, prefix: str) -> tuple[str, ...]:
        """After `replay`, roll back the prepared transactions whose names start with `prefix`.

        Returns the warnings about any others.
        """
        ...

    def can_continue(self, output: Path) -> bool:
        """Whether an interrupted `replay` can be called again, with the same or a later target.

        That must hold after a power cut too, given that the unpacked files had been synced.
        """
        ...

    def check(self, output: Path, report: Report) -> Checked:
        """Check a scratch restore. Raises `Corrupt` if its data cannot be read."""
        ...

    def commits(self, chunks: Iterator[Chunk]) -> Iterator[LogPoint]:
        """The end and the time of every commit in consecutive chunks, including primacy's own."""
        ...

    def transactions(self, info: BaseInfo, chunks: Iterator[Chunk]) -> Iterator[LoggedTransaction]:
        """List the transactions in consecutive chunks. `info` describes a nearby base backup."""
        ...


class ComparableRestorer(Restorer, Protocol):
    """A restorer whose result can be compared with the data of a node."""

    def prepare_for_proof(self) -> None:
        """Make later replays leave primacy's tables in the data, as a node has them.

        Under root, a server also stops running as the live server's user, because anyone who can
        write to the archive decides what it does.
        """
        ...

    def opened(self, info: BaseInfo, output: Path) -> AbstractContextManager[object]:
        """After `replay`, yield what the engine's reader in `primacy.verification` is made from."""
        ...
