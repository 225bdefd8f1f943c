"""Rebuilds a plain SQLite file from a base backup and archived log.

The records pass through a short scratch log, so they get the same checks as on a replica.

A restore calls `unpack` to copy the base backup, `replay` to apply the archived chunks up to the
target, and `check`. At the end of the replay, primacy's own tables are removed, unless the restore
serves as a proof of the backup. `commits` and `transactions` only list what the archive holds.

A *proof* is a trial restore that is compared with the live data. A record's *chain* is a checksum
of the log up to it. A record of the kind `PART` is a piece of a large transaction, and does not end
one.
"""

import io
import math
import re
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import replace
from itertools import chain
from pathlib import Path

import apsw

from primacy.engines.archiving import (
    BaseInfo,
    Checked,
    Chunk,
    LoggedTransaction,
    LogPoint,
    Target,
    library_hint,
    prepared_warnings,
)
from primacy.engines.seed import Report
from primacy.engines.sqlite.backup.checks import find_faults
from primacy.engines.sqlite.export import make_plain
from primacy.engines.sqlite.functions import register_functions
from primacy.engines.sqlite.storage import images
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.failures import ApplyFailed
from primacy.engines.sqlite.storage.schema import OWN
from primacy.engines.unpacking import BaseReader
from primacy.errors import Corrupt, PrimacyError, Rejected, Unavailable
from primacy.model import Position
from primacy.replication.gtid import GtidSet
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Kind, Point, decode
from primacy.replication.log.spans import gtids_of, spans_of
from primacy.replication.log.transactions import Transaction, transactions
from primacy.runtime.files import replace_file
from primacy.runtime.temporary import large_files_directory
from primacy.sqlwire.shards import PREPARED_TABLE
from primacy.telemetry import ignore

BATCH_BYTES = 1 << 20
STATEMENTS_MAX = 10_000
"""Distinct statements listed for one transaction."""

_LIMITS = LogLimits(file_bytes=16 << 20, cache_bytes=4 << 20)
_VERBS = {images.Insert: "INSERT INTO", images.Update: "UPDATE", images.Delete: "DELETE FROM"}
_FINISHING = "finishing"
"""A file beside the output, written before primacy's tables and the position are removed."""
_ERRORS_OF_HOST = (apsw.IOError, apsw.FullError, apsw.NoMemError, apsw.CantOpenError)
_NEEDS_FUNCTION = re.compile(r"unknown function|no such (function|collation|module|tokenizer)")
_HINT = "If the schema uses sqlite.functions or sqlite.extensions, add the cluster's --config."


class SqliteRestorer:
    """Implements `Restorer`."""

    def __init__(self, settings: StorageSettings) -> None:
        self._settings = settings
        self._hint = _HINT
        self._keeps_own_tables = False

    def unpack(self, info: BaseInfo, base: BaseReader, output: Path) -> None:
        del info
        base.copy(output, 0, base.size_bytes)

    def can_continue(self, output: Path) -> bool:
        """Whether the file still has its position, from which an interrupted replay continues."""
        return not (output.parent / _FINISHING).exists()

    def replay(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        """Apply the log up to `target`, make the file plain, and return the point reached."""
        reached = LogPoint(info.position)
        if any(each.libraries for each in info.settings):
            self._hint = library_hint(info.settings, "sqlite.functions or sqlite.extensions")
        try:
            with (
                _scratch_log(info, output.parent) as log,
                closing(Applier(output, self._settings)) as applier,
            ):
                # A file that is behind its base backup's position is reported as corrupt below.
                if applier.position.index >= info.position.sequence:
                    for batch in _batches(chunks, info.position.sequence, target):
                        log.append_received(batch)
                        reached = _apply(applier, log, batch) or reached
                stored = applier.position.position
        except (ApplyFailed, apsw.Error) as error:
            reason = error.what if isinstance(error, ApplyFailed) else error
            what = f"the log after {reached.position} cannot be replayed: {reason}"
            raise self._failure(what, error) from error
        if stored != reached.position:
            raise Corrupt(
                f"the restored file is at {stored} instead of {reached.position}",
                hint="Run the command again, which starts over, or try another --backup.",
            )
        report("syncing the file")
        warnings = prepared_warnings(_prepared(output), "their changes are not included")
        replace_file(output.parent / _FINISHING, [])
        if not self._keeps_own_tables:
            self._finish(output)
        return replace(reached, warnings=warnings)

    def roll_back_prepared(self, output: Path, prefix: str) -> tuple[str, ...]:
        """Do nothing, because a plain file has no prepared transactions."""
        del output, prefix
        return ()

    def prepare_for_proof(self) -> None:
        self._keeps_own_tables = True

    def opened(self, info: BaseInfo, output: Path) -> AbstractContextManager[Path]:
        del info
        return nullcontext(output)

    def _finish(self, output: Path) -> None:
        """Remove primacy's tables, except those that a linked site or a shard needs."""
        make_plain(output, keep_site=True, keep_shard=True)

    def check(self, output: Path, report: Report) -> Checked:
        report("running PRAGMA integrity_check")
        tables = (
            "SELECT count(*) FROM sqlite_schema WHERE type='table' AND name NOT GLOB 'sqlite_*'"
            f" AND name NOT GLOB '{OWN}*'"
        )
        try:
            with closing(apsw.Connection(str(output))) as database:
                register_functions(database, self._settings.functions, self._settings.extensions)
                faults = tuple(find_faults(database))
                count = database.execute(tables).get
        except apsw.Error as error:
            raise self._failure(f"the restored file cannot be checked: {error}", error) from error
        outcome = "checked" if faults else "passed the integrity check"
        return Checked(f"{count} table{'s' if count != 1 else ''} {outcome}", faults)

    def _failure(self, what: str, error: BaseException) -> PrimacyError:
        """Return the error for a failed replay or check.

        It is `Corrupt`, which blames the backup, only if neither this host nor a missing function
        explains the failure.
        """
        causes = (error, error.__cause__)
        if any(isinstance(each, _ERRORS_OF_HOST) for each in causes):
            return Unavailable(what, hint="Check the disk and the free memory of this host.")
        kind = Rejected if _NEEDS_FUNCTION.search(what) else Corrupt
        return kind(what, hint=self._hint)

    def commits(self, chunks: Iterator[Chunk]) -> Iterator[LogPoint]:
        """Yield the position and time of each commit in the chunks."""
        for chunk in chunks:
            for header, _ in decode(chunk.data.read()):
                if header.kind is not Kind.PART:
                    yield LogPoint(header.point.position, header.commit_time_us / 1e6)

    def transactions(self, info: BaseInfo, chunks: Iterator[Chunk]) -> Iterator[LoggedTransaction]:
        """Yield a summary of each transaction in the chunks, with the position before it."""
        info, chunks = _from_first_record(info, chunks)
        after = info.position.sequence
        with _scratch_log(info, large_files_directory()) as log:
            for batch in _batches(chunks, after, Target()):
                log.append_received(batch)
                for each in transactions(log, after=after, until=log.end.index):
                    after = each.header.index
                    if statements := _statements(each):
                        before = Position(each.header.epoch, each.first_index - 1)
                        time_s = each.header.commit_time_us / 1e6
                        yield LoggedTransaction(before, time_s, statements)
                log.purge(keep_bytes=0, before_index=after + 1)


def _apply(applier: Applier, log: Log, batch: bytes) -> LogPoint | None:
    """Apply the log, which ends with `batch`. An earlier attempt may have applied some of it.

    Returns the point reached, or None if that is not a record of this batch.
    """
    while applier.position.index < log.end.index and applier.advance(log, until=log.end.index):
        pass
    index = applier.position.index
    log.purge(keep_bytes=0, before_index=min(index, log.end.index) + 1)
    last = next((header for header, _ in decode(batch) if header.index == index), None)
    return None if last is None else LogPoint(last.point.position, last.commit_time_us / 1e6)


def _from_first_record(info: BaseInfo, chunks: Iterator[Chunk]) -> tuple[BaseInfo, Iterator[Chunk]]:
    """Return a starting point for listing, and the chunks again.

    A scratch log needs a point to begin at. That is normally the base backup's, but if the chunks
    begin earlier, their first record stands in for it.
    """
    if (first := next(chunks, None)) is None:
        return info, chunks
    data = first.data.read()
    chunks = chain([replace(first, data=io.BytesIO(data))], chunks)
    base = info.position.sequence
    start = next((header for header, _ in decode(data) if header.kind is not Kind.PART), None)
    if start is None or start.index >= base:
        return info, chunks
    gtids = gtids_of(spans_of(GtidSet.parse(info.details["gtids"]), last=base), last=start.index)
    details = {"chain": str(start.chain), "gtids": str(gtids)}
    return BaseInfo(start.point.position, details), chunks


def _prepared(path: Path) -> set[str]:
    """The names of the transactions across shards that are prepared in the file."""
    with closing(apsw.Connection(str(path))) as database:
        if not database.table_exists("main", PREPARED_TABLE):
            return set()
        return {name for (name,) in database.execute(f"SELECT id FROM {PREPARED_TABLE}")}


@contextmanager
def _scratch_log(info: BaseInfo, parent: Path) -> Iterator[Log]:
    """Yield an empty temporary log that begins at the base backup's position."""
    start = Point(info.position.epoch, info.position.sequence, int(info.details["chain"]))
    gtids = GtidSet.parse(info.details["gtids"])
    with (
        tempfile.TemporaryDirectory(dir=parent) as name,
        Log.begin(Path(name) / "log", at=start, gtids=gtids, limits=_LIMITS, events=ignore) as log,
    ):
        yield log


def _records(chunks: Iterator[Chunk], after: int, target: Target) -> Iterator[bytes]:
    """Yield the encoded records after the index `after`, up to the target."""
    last = math.inf if target.sequence is None else target.sequence
    for chunk in chunks:
        data = chunk.data.read()
        offset = 0
        for header, _ in decode(data):
            if header.index > after:
                if header.index > last or target.is_past(header.index, header.commit_time_us / 1e6):
                    return
                yield data[offset : offset + header.length]
            offset += header.length


def _batches(chunks: Iterator[Chunk], after: int, target: Target) -> Iterator[bytes]:
    batch = bytearray()
    for record in _records(chunks, after, target):
        batch += record
        if len(batch) >= BATCH_BYTES:
            yield bytes(batch)
            batch.clear()
    if batch:
        yield bytes(batch)


def _statements(transaction: Transaction) -> tuple[str, ...]:
    """Summarize a transaction in lines such as `UPDATE orders (3 rows)`, or by its logged SQL."""
    rows: Counter[str] = Counter()
    for payload in transaction.payloads():
        for step in images.decode(payload):
            if isinstance(step, images.Rows):
                tables = step.maps
                rows.update(f"{_VERBS[type(row)]} {tables[row.table].name}" for row in step.rows)
            elif isinstance(step, images.Ddl | images.Statement) and len(rows) < STATEMENTS_MAX:
                rows[step.sql] += 0  # List it without a count of rows.
    return tuple(
        f"{text} ({count} row{'s' if count != 1 else ''})" if count else text
        for text, count in rows.items()
        if f" {OWN}" not in text
    )
