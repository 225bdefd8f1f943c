"""Downloads log objects and the parts of base backups, several at a time. All calls block.

- `parts` yields the data of a base backup, in order.
- `read_chunks` streams the log straight from the archive.
- `LogCopy` first copies the log to the local disk, for a restore.

A log object is a series of *chunks*, each with a header that gives its positions and its length.
The archiver may merge small log objects while they are being read. If one has vanished, the archive
is therefore listed again, and reading continues in the merged object.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO

from primacy.backup.archive import PART_BYTES, Archive
from primacy.backup.catalog import SHARING_FORMAT, Base, LogObject
from primacy.backup.envelope import damaged
from primacy.backup.parallel import in_order
from primacy.backup.sharing import read_index, read_segment
from primacy.backup.storage import spool
from primacy.backup.streams import file_of, pieces_of
from primacy.backup.writing import CHUNK_HEADER
from primacy.engines.archiving import Chunk
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound
from primacy.model import Epoch, Position
from primacy.runtime.files import PRIVATE

LOG_TRANSFERS = 12

Fetch = Callable[[Sequence[LogObject]], Iterator[tuple[LogObject, IO[bytes]]]]
"""Downloads log objects, and yields each with a file that has its stored form."""


class LostPart(Corrupt):
    """A part of a base backup is damaged or missing. Another base backup may do."""


def parts(
    archive: Archive, base: Base, first: int, done: int, report: Report
) -> Iterator[Iterable[bytes]]:
    """Yield the data of each part, or segment, from number `first` on.

    An interrupted restore has already unpacked those before number `done`. They are not read ahead,
    since only a header in them is needed. Raises `LostPart` if one is damaged or missing.
    """

    with _as_lost_part():
        # From format 3, the data is in segments, which an index lists as (key, segment).
        index = read_index(archive, base) if base.format >= SHARING_FORMAT else None
    count = base.parts if index is None else len(index)

    def download(number: int) -> Sequence[bytes]:
        with _as_lost_part():
            if index is not None:
                return read_segment(archive, index[number][1])
            return list(archive.read(base.part_name(number), PART_BYTES))

    yield from map(download, range(first, done))
    numbers = range(max(first, done), count)
    for number, pieces in zip(numbers, in_order(download, numbers), strict=True):
        report(f"reading base backup {base.id}: {number / count:.0%}")
        yield pieces


@contextmanager
def _as_lost_part() -> Iterator[None]:
    try:
        yield
    except (Corrupt, NotFound) as error:
        raise LostPart(error.what, hint=error.hint) from error


def fetched(archive: Archive, logs: Sequence[LogObject]) -> Iterator[tuple[LogObject, IO[bytes]]]:
    """Yield each object in its stored form. A file is valid until the next one is requested."""

    def download(log: LogObject) -> IO[bytes]:
        with ExitStack() as stack:
            file = stack.enter_context(spool())
            archive.storage.download(log.name, file, log.size_bytes)
            stack.pop_all()  # The file is closed here only if the download fails.
        return file

    for log, file in zip(logs, in_order(download, logs, LOG_TRANSFERS, _close), strict=True):
        with file:
            yield log, file


def _close(file: IO[bytes]) -> None:
    file.close()


def _following_merges(
    archive: Archive, logs: Sequence[LogObject], fetch: Fetch
) -> Iterator[tuple[LogObject, IO[bytes]]]:
    """Yield what `fetch` does, but replace any object that has been merged into a larger one."""
    waiting = deque(logs)
    end = logs[-1].last if logs else None
    while waiting and end is not None:
        try:
            for found in fetch(list(waiting)):
                yield found
                waiting.popleft()
        except NotFound:
            catalog = archive.catalog()
            lost = waiting[0]
            waiting = deque(catalog.logs_after(lost.after.sequence, end.sequence))
            if not waiting or waiting[0].name == lost.name or not catalog.head.contains(end):
                raise


def read_chunks(
    archive: Archive, logs: Sequence[LogObject], after: int, report: Report
) -> Iterator[Chunk]:
    """Yield the chunks of `logs` that end after a sequence, checking that each joins the last."""
    files = _following_merges(archive, logs, lambda some: fetched(archive, some))
    return _chunks(archive, files, logs, after, report)


class LogCopy:
    """The log of one restore on the local disk, so that the archive cannot stop a replay."""

    def __init__(self, archive: Archive, directory: Path) -> None:
        self._archive = archive
        self._directory = directory
        self._wanted: Sequence[LogObject] = ()
        self._copied: list[LogObject] = []

    def download(self, logs: Sequence[LogObject], report: Report) -> None:
        """Copy and check the objects, except those that an earlier attempt has copied."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self._wanted = logs
        self._copied = []
        for log, _ in _following_merges(self._archive, logs, self._fetch):
            report(f"downloading the log at {log.after} of {logs[-1].last}")
            self._copied.append(log)

    def chunks(self, after: int, report: Report) -> Iterator[Chunk]:
        """Like `read_chunks`, but for the objects that `download` has copied."""
        return _chunks(self._archive, self._opened(self._copied), self._wanted, after, report)

    def _fetch(self, logs: Sequence[LogObject]) -> Iterator[tuple[LogObject, IO[bytes]]]:
        return self._opened(in_order(self._copy, logs, LOG_TRANSFERS))

    def _opened(self, logs: Iterable[LogObject]) -> Iterator[tuple[LogObject, IO[bytes]]]:
        for log in logs:
            with self._path(log).open("rb") as file:
                yield log, file

    def _copy(self, log: LogObject) -> LogObject:
        """Download an object, unless the local file already passes its checksums."""
        envelope = self._archive.envelope
        path = self._path(log)
        path.touch(mode=PRIVATE)
        with path.open("r+b") as file:
            with suppress(Corrupt):
                deque(envelope.frames(log.name, file), maxlen=0)  # Checks and discards them.
                return log
            self._archive.storage.download(log.name, file, log.size_bytes)
            try:
                deque(envelope.frames(log.name, file), maxlen=0)
            except Corrupt as error:
                hint = f"Replace it from a copy, or restore with --to-position {log.after}."
                raise Corrupt(error.what, hint=hint) from error
        return log

    def _path(self, log: LogObject) -> Path:
        return self._directory / Path(log.name).name


def _chunks(
    archive: Archive,
    files: Iterator[tuple[LogObject, IO[bytes]]],
    logs: Sequence[LogObject],
    after: int,
    report: Report,
) -> Iterator[Chunk]:
    """Yield the chunks in `files`. Raises `Corrupt` at a gap, or if they end before `logs` do."""
    is_first = True
    for log, file in files:
        report(f"reading the log at {log.after} of {logs[-1].last}")
        for chunk in _chunks_in(file_of(archive.envelope.decode(log.name, file))):
            # An object can extend beyond `log.last` after a failover, and beyond the wanted log
            # after a merge.
            if after < chunk.last.sequence <= min(log.last, logs[-1].last).sequence:
                if chunk.after.sequence != after and not is_first:
                    raise damaged(log.name, f"it does not continue from sequence {after}")
                after, is_first = chunk.last.sequence, False
                yield chunk
    if logs and after < logs[-1].last.sequence:
        raise damaged(logs[-1].name, f"the log ends early, at sequence {after}")


def _chunks_in(file: IO[bytes]) -> Iterator[Chunk]:
    """Yield the chunks of one decoded log object."""
    while header := file.read(CHUNK_HEADER.size):
        after_epoch, after, last_epoch, last, length = CHUNK_HEADER.unpack(header)
        pieces = pieces_of(file, length)
        span = Position(Epoch(after_epoch), after), Position(Epoch(last_epoch), last)
        yield Chunk(*span, file_of(pieces))
        # Skip whatever the caller has not read of this chunk.
        deque(pieces, maxlen=0)
