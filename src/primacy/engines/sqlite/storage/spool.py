"""Keeps the changes of a large transaction in a temporary file until it commits.

The file holds a sequence of parts, each encoded like the payload of an ordinary record. It has no
name, so a crash leaves nothing behind. Changes that fit into one record stay in memory.
"""

import weakref
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import NamedTuple

import msgspec

from primacy.engines.sqlite.storage import images
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.failures import TooLarge
from primacy.engines.sqlite.storage.images import Event
from primacy.replication.log.record import HEADER_BYTES, PART_PREFIX, RECORD_BYTES_MAX, Kind
from primacy.runtime.files import free_bytes

PAYLOAD_BYTES_MAX = RECORD_BYTES_MAX - HEADER_BYTES - PART_PREFIX.size


class SizeLimit:
    """Decides how large a transaction may grow."""

    def __init__(self, settings: StorageSettings) -> None:
        self._settings = settings
        self.bytes_max = settings.transaction_bytes_max

    def check(self, size_bytes: int) -> None:
        """Raise `TooLarge` if a transaction of this size is not allowed."""
        if size_bytes > self.bytes_max:
            raise self.error()

    def check_space(self, size_bytes: int, directory: Path) -> None:
        """Raise `TooLarge` unless the disk has room for the changes in the log and the file."""
        if free_bytes(directory) < 2 * size_bytes + self._settings.reserve_bytes:
            raise no_space(directory)

    def error(self) -> TooLarge:
        return TooLarge(
            f"the transaction exceeds the limit of {self.bytes_max >> 20} MiB of changes",
            hint="Split it into several transactions, or raise sqlite.transaction_max_mb.",
        )


def no_space(directory: Path) -> TooLarge:
    return TooLarge(
        f"the transaction is too large for the free space in {directory}",
        hint="It needs about four times the size of its changes. Free some space, or split it.",
    )


def unsplittable() -> TooLarge:
    return TooLarge(
        f"a change that cannot be split exceeds the limit of {RECORD_BYTES_MAX >> 20} MiB",
        hint="Use smaller values, or change fewer rows in this statement.",
    )


class _Part(NamedTuple):
    """A part's place in the file, and the range of the transaction's events that it holds."""

    offset: int
    size_bytes: int
    first_event: int
    end_event: int
    kind: Kind


class Spool:
    """A stack of parts. Use it from one thread at a time.

    An *event* is one change, such as an inserted row, and a *mark* is a count of events.
    """

    def __init__(self, directory: Path) -> None:
        self.event_count = self.size_bytes = 0
        self._parts: list[_Part] = []
        self._file = SpooledTemporaryFile(RECORD_BYTES_MAX, buffering=0, dir=str(directory))  # noqa: SIM115 - finalized below.
        self._directory = directory
        weakref.finalize(self, self._file.close)

    @property
    def part_count(self) -> int:
        return len(self._parts)

    @property
    def kind(self) -> Kind:
        """The record's kind for all parts together. DDL outranks STATEMENT, which outranks ROWS."""
        return max(part.kind for part in self._parts)

    def push(self, events: Sequence[Event], tables: Mapping[int, msgspec.Raw]) -> None:
        """Add the events as one part, or as several if necessary. Raises `TooLarge`."""
        payload = images.encode_events(events, tables)
        if len(payload) > PAYLOAD_BYTES_MAX:
            if len(events) == 1:
                raise unsplittable()
            self.push(events[: len(events) // 2], tables)
            self.push(events[len(events) // 2 :], tables)
            return
        end_offset = self.size_bytes + len(payload)
        end_event = self.event_count + len(events)
        try:
            self._file.seek(self.size_bytes)
            self._file.write(payload)
            if self._file.seek(0, 2) != end_offset:  # The file's end shows a short write.
                raise no_space(self._directory)
        except OSError as error:
            raise no_space(self._directory) from error
        kind = images.kind_of(events)
        self._parts.append(_Part(self.size_bytes, len(payload), self.event_count, end_event, kind))
        self.size_bytes = end_offset
        self.event_count = end_event

    def cut(self, mark: int) -> list[Event]:
        """Remove the parts that end after event `mark`. Return their events before that one."""
        while (part := self._parts.pop()).first_event > mark:
            pass
        events = images.decode_events(self._read(part))[: mark - part.first_event]
        self.size_bytes = part.offset
        self.event_count = part.first_event
        self._file.truncate(part.offset)
        return events

    def events_since(self, mark: int) -> Iterator[Event]:
        for part in self._parts:
            if part.end_event > mark:
                yield from images.decode_events(self._read(part))[max(0, mark - part.first_event) :]

    def joined(self) -> bytes:
        """All parts as the payload of one record."""
        decode = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
        return images.encode([step for part in self._parts for step in decode(self._read(part))])

    def drain(self) -> Iterator[bytes]:
        """Yield the payloads of the PART records, then delete the file."""
        with self._file:
            for number, part in enumerate(self._parts):
                yield PART_PREFIX.pack(number, self.part_count) + self._read(part)

    def _read(self, part: _Part) -> bytes:
        self._file.seek(part.offset)
        return self._file.read(part.size_bytes)
