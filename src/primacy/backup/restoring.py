"""Plans and runs a restore from an archive alone. All calls block."""

import os
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import Base, Catalog, LogObject
from primacy.backup.envelope import damaged
from primacy.backup.keys import StoreCopy, companion
from primacy.backup.streams import file_of, pieces_of
from primacy.backup.targets import format_time
from primacy.backup.writing import CHUNK_HEADER
from primacy.engines.archiving import Chunk, LogPoint, Restorer, Target
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound, Rejected
from primacy.model import Epoch, Position
from primacy.runtime.files import replace_file, sync_directory


@dataclass(frozen=True, slots=True)
class Plan:
    catalog: Catalog
    target: Target
    base: Base
    logs: list[LogObject]


def plan_restore(catalog: Catalog, target: Target, base_id: str | None = None) -> Plan:
    """Choose the newest base backup before the target, and the log from there to the target."""
    bases = [each for each in catalog.bases if base_id in (None, each.id)]
    if not bases:
        reasons = "".join(f"; {each}" for each in catalog.problems)
        raise NotFound(
            f"the archive has no base backup (base/{base_id or '*'}.manifest){reasons}",
            hint="See `primacy backup list`, or take one with `primacy backup create`.",
        )

    excess = partial(_excess, catalog, target)
    bases = [each for each in bases if excess(each.sequence, each.time_s) <= 0]
    if not bases:
        which = f"base backup {base_id}" if base_id else "the oldest base backup"
        raise Rejected(f"the target is before {which}", hint=_ranges_hint(catalog))
    base, reach = bases[-1], catalog.range_from(bases[-1])
    if excess(reach.last.sequence, reach.last_s) < 0:
        if reach.last.sequence < catalog.end.sequence:
            raise Corrupt(catalog.gap_after(reach.last)[0], hint=_ranges_hint(catalog))
        hint = f"{_ranges_hint(catalog)} Leave the target out to restore the latest point."
        raise Rejected("the target is after the end of the archive", hint=hint)
    for name in base.part_names:
        if name not in catalog.objects:
            raise damaged(name, "it is missing")
    logs = []
    for each in catalog.logs_after(base.sequence):
        if target.sequence is not None and each.after.sequence >= target.sequence:
            break
        logs.append(each)
        if excess(each.last.sequence, each.time_s) > 0:
            break
    return Plan(catalog, target, base, logs)


def _excess(catalog: Catalog, target: Target, sequence: int, time_s: float) -> float:
    """How far a point lies past the target."""
    if target.time_s is not None:
        return round(time_s - target.time_s, 6)
    return sequence - (catalog.end.sequence if target.sequence is None else target.sequence)


def _ranges_hint(catalog: Catalog) -> str:
    ranges = " and ".join(
        f"from {format_time(each.base.time_s)} ({each.base.info.position})"
        f" to {format_time(each.last_s)} ({each.last})"
        for each in catalog.ranges
    )
    return f"The archive can restore {ranges or 'nothing'}."


def check_position(catalog: Catalog, position: Position) -> None:
    """Refuse a position whose sequence belongs to another epoch in the archived history."""
    earlier = [end for epoch, end in catalog.head.epoch_ends.items() if epoch < position.epoch]
    if not catalog.head.contains(position) or position.sequence < max(earlier, default=0):
        raise Rejected(
            f"{position} is not in the archived history; a failover may have discarded it",
            hint=_ranges_hint(catalog),
        )


def read_chunks(
    archive: Archive, logs: Sequence[LogObject], after: int, report: Report
) -> Iterator[Chunk]:
    """Yield the chunks of `logs` that end after a sequence, checking that each joins the last."""
    waiting, is_first = deque(logs), True
    while waiting and after < logs[-1].last.sequence:
        log = waiting.popleft()
        report(f"reading the log at {log.after} of {logs[-1].last}")
        try:
            for chunk in _chunks_in(archive, log.name):
                if after < chunk.last.sequence <= min(log.last, logs[-1].last).sequence:
                    if chunk.after.sequence != after and not is_first:
                        raise damaged(log.name, f"it does not continue from sequence {after}")
                    after, is_first = chunk.last.sequence, False
                    yield chunk
        except NotFound:  # It may have been merged into a larger object since the listing.
            catalog = archive.catalog()
            waiting = deque(catalog.logs_after(after))
            if not waiting or waiting[0] == log or not catalog.head.contains(logs[-1].last):
                raise
    if logs and after < logs[-1].last.sequence:
        raise damaged(logs[-1].name, f"the log ends early, at sequence {after}")


def _chunks_in(archive: Archive, name: str) -> Iterator[Chunk]:
    file = file_of(archive.read(name))
    while header := file.read(CHUNK_HEADER.size):
        after_epoch, after, last_epoch, last, length = CHUNK_HEADER.unpack(header)
        pieces = pieces_of(file, length)
        span = Position(Epoch(after_epoch), after), Position(Epoch(last_epoch), last)
        yield Chunk(*span, file_of(pieces))
        deque(pieces, maxlen=0)


@contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix=".backup-", dir=parent) as name:
        Path(name).chmod(0o711)  # Under root, an engine's programs run as another user.
        yield Path(name).absolute()


def replay(archive: Archive, plan: Plan, engine: Restorer, into: Path, report: Report) -> LogPoint:
    """Build the database at `into`, which is inside a scratch directory."""
    base = plan.base

    def parts() -> Iterator[bytes]:
        for number, name in enumerate(base.part_names):
            report(f"reading base backup {base.id}: {number / base.parts:.0%}")
            yield from archive.read(name)

    chunks = read_chunks(archive, plan.logs, base.sequence, report)
    reached = engine.restore(base.info, file_of(parts()), chunks, plan.target, into, report)
    return replace(reached, time_s=reached.time_s or base.time_s)


def check_output(output: Path) -> None:
    for path in (output, companion(output), Path(f"{output}-wal"), Path(f"{output}-journal")):
        if os.path.lexists(path):
            raise Rejected(f"{path} exists and is never overwritten", hint="Choose a new --output.")


def restore(
    archive: Archive, plan: Plan, engine: Restorer, output: Path, report: Report
) -> tuple[LogPoint, StoreCopy]:
    """Create `output` and its companion file. A failure leaves neither."""
    check_output(output)
    output.parent.mkdir(parents=True, exist_ok=True)
    with scratch_directory(output.parent) as scratch:
        data = scratch / "data"
        # A running cluster thins out the listed copies of the keys during a long replay.
        if plan.target.sequence is None:
            keys = keys_at(archive, plan.catalog, plan.target.time_s)
            reached = replay(archive, plan, engine, data, report)
        else:
            reached = replay(archive, plan, engine, data, report)
            keys = keys_at(archive, archive.catalog(), reached.time_s)
        replace_file(companion(data), [msgspec.json.encode(keys)])
        check_output(output)
        companion(data).rename(companion(output))
        data.rename(output)
    sync_directory(output.parent)
    return reached, keys


def keys_at(archive: Archive, catalog: Catalog, time_s: float | None) -> StoreCopy:
    """The store's keys as of a time, with the newest counters so that no token is issued twice."""
    if not (copies := catalog.key_copies):
        raise damaged("keys/*", "every copy of the store's keys is missing")
    earlier = [name for name, at_s in copies if time_s is None or at_s <= time_s]
    try:
        revision = archive.load(copies[-1][0], StoreCopy).revision
        chosen = archive.load(earlier[-1] if earlier else copies[0][0], StoreCopy)
    except Corrupt as error:
        hint = "Replace it from a copy, or remove it to restore earlier keys."
        raise Corrupt(error.what, hint=hint) from error
    return msgspec.structs.replace(chosen, epoch=catalog.head.epoch, revision=revision)
