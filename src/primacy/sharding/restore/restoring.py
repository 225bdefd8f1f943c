"""Restores every shard of a database to one restore point, from the archives alone. It blocks.

The output is a directory with each shard's file or data directory, named after the shard, and a
manifest. The map and the counters are in the first shard's copy of the store's keys.

A *restore point* has a log position for each shard (`points.py`). `choose` picks one, and `run`
replays each shard's archive up to its position. Transactions that are prepared there were not yet
decided, and are rolled back. `attaching.py` later joins the restored shards again.

The *companion* of a restored shard is the file beside its data that has its copy of the store's
keys. The manifest here describes the whole output, and is unrelated to that of a base backup.
"""

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from primacy.backup import restoring
from primacy.backup.archive import Archive
from primacy.backup.catalog import Catalog
from primacy.backup.keys import companion, read_companion
from primacy.backup.targets import format_time
from primacy.engines.archiving import BaseInfo, Chunk, LogPoint, Restorer, Target
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound, Rejected
from primacy.runtime.features import check_version
from primacy.runtime.files import make_open_folder, replace_file
from primacy.sharding.map.encoding import encode_map
from primacy.sharding.map.storage import MAP_KEY, PREFIX
from primacy.sharding.restore.points import RestorePoint, list_points, load_point

FORMAT = 1
MANIFEST = "sharded-database.json"
NOTES_KEY = f"{PREFIX}notes"
_STARTED = ".restore-point"
"""Names the point of an unfinished restore, so that its shards are not mixed with a later one's."""
_UNTRUSTED = "To restore shard {} from it all the same, add --accept-loss, and check the data."
_PREPARED_PREFIX = "primacy:"
_PREPARED_WARNING = "transactions were prepared at the target"


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Written last, so it marks a complete restore."""

    format: int = FORMAT
    engine: str
    time: str
    shards: list[str]
    """The first shard comes first."""


def read_manifest(directory: Path) -> Manifest | None:
    """Return None unless `directory` holds a restored sharded database."""
    path = directory / MANIFEST
    if not path.is_file():
        if (directory / _STARTED).exists():
            hint = "Run the same `primacy restore` again."
            raise Rejected(f"the restore into {directory} has not finished", hint=hint)
        return None
    try:
        manifest = msgspec.json.decode(path.read_bytes(), type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(f"{path} is damaged: {error}", hint="Restore again.") from error
    check_version(path, manifest.format, FORMAT)
    check_names(manifest.shards, path)
    return manifest


def check_names(names: list[str], source: object) -> None:
    """Refuse shard names that would not be safe as file names."""
    if not names or not all(re.fullmatch(r"[A-Za-z0-9][\w-]{0,31}", each) for each in names):
        raise Corrupt(f"{source} has no valid list of shards", hint="Restore again.")


@dataclass(frozen=True, slots=True)
class Source:
    """The archive of one shard."""

    archive: Archive
    catalog: Catalog
    engine: Restorer


class DatabaseRestore:
    def __init__(
        self,
        points: Archive,
        source_of: Callable[[str], Source],
        output: Path,
        report: Report,
        *,
        accepts_loss: bool = False,
    ) -> None:
        """`points` is the archive of the map's cluster. `source_of` is asked once per shard.

        `accepts_loss` allows an earlier point than was asked for, base backups that are in doubt,
        and shards without their store's keys.
        """
        self._accepts_loss = accepts_loss
        self.warnings: list[str] = []
        self._points = points
        self._source_of = source_of
        self._sources: dict[str, Source] = {}
        self._output = output
        self._report = report

    def _source(self, shard: str) -> Source:
        if shard not in self._sources:
            self._sources[shard] = self._source_of(shard)
        return self._sources[shard]

    def choose(self, time_s: float | None) -> RestorePoint:
        """The latest point, up to `time_s`, that the archives of all of its shards can reach.

        After an interrupted attempt, only that attempt's point is tried. Raises `NotFound` if there
        is no point, and `Rejected` if none can be used, or only with a loss that was not accepted.
        """
        times = list_points(self._points.storage)
        names = [name for name, at_s in times.items() if at_s <= (time_s or math.inf)]
        if not names:
            oldest = f"The oldest is from {format_time(min(times.values()))}." if times else ""
            raise NotFound("there is no restore point at or before that time", hint=oldest)
        started = self._started(time_s)
        obstacles = []
        for name in [started] if started in names else reversed(names):
            self._report(f"checking the restore point of {format_time(times[name])}")
            try:
                point = load_point(self._points, name)
            except (Corrupt, NotFound) as error:
                obstacles.append(error.what)
                continue
            check_names(list(point.map.shards), name)
            if not (obstacle := self._obstacle(point)):
                self._check_losses(point, obstacles)
                return point
            obstacles.append(obstacle)
        raise Rejected(
            f"no restore point can be used: {obstacles[0]}",
            hint="Check each shard's archive with `primacy backup list`.",
        )

    def _check_losses(self, point: RestorePoint, obstacles: list[str]) -> None:
        """Refuse a point that loses something, unless that is accepted.

        `obstacles` says for each later point why it cannot be used.
        """
        if obstacles:
            count = f"{len(obstacles)} later restore point{'s' if len(obstacles) > 1 else ''}"
            self.warnings.append(skipped := f"{count} cannot be used: {obstacles[0]}")
            if not self._accepts_loss:
                raise Rejected(
                    skipped,
                    hint=f"To restore the point of {format_time(point.time_s)} and lose the later"
                    " writes, add --accept-loss. If the shards are running, try again shortly.",
                )
        for shard, sequence in () if self._accepts_loss else point.positions.items():
            source = self._source(shard)
            plan = restoring.plan_restore(source.catalog, Target(sequence))
            restoring.check_trusted(plan, _UNTRUSTED.format(shard))
            restoring.check_keys(source.archive, source.catalog)

    def _obstacle(self, point: RestorePoint) -> str:
        """Say why a shard's archive cannot reach the point, or return "" if all can."""
        for shard, sequence in point.positions.items():
            source = self._source(shard)
            if (engine := source.archive.label.engine) != point.map.engine:
                what = f"{source.archive.storage.url} is an archive of {engine}, not of {shard}"
                raise Rejected(what, hint=f"Name the right one with --shard {shard}=URL.")
            try:
                restoring.plan_restore(source.catalog, Target(sequence))
            except Rejected as error:
                return f"on shard {shard}, {error.what}"
        return ""

    def _started(self, time_s: float | None) -> str:
        """The name of the point of an interrupted attempt at the same restore, or ""."""
        output = self._output
        if (output / _STARTED).is_file() and not (output / MANIFEST).exists():
            archive_id, _, name = (output / _STARTED).read_text().partition(" ")
            at_s = list_points(self._points.storage).get(name)
            is_in_time = at_s is not None and at_s <= (time_s or math.inf)
            if archive_id == self._points.label.id and is_in_time:
                return name
            raise Rejected(f"{output} holds another unfinished restore", hint="Remove it first.")
        restoring.check_output(output)
        return ""

    def run(self, point: RestorePoint) -> Manifest:
        """Create the output, or continue an interrupted attempt."""
        output = self._output
        if not output.exists():
            make_open_folder(output)
        replace_file(output / _STARTED, [f"{self._points.label.id} {point.name}".encode()])
        for shard in point.map.shards:
            if not (output / shard).exists():
                self._restore_shard(shard, point.positions[shard])
            _write_keys(output / shard, point if shard == point.map.first_shard else None)
        manifest = Manifest(
            engine=point.map.engine, time=format_time(point.time_s), shards=list(point.map.shards)
        )
        replace_file(output / MANIFEST, [msgspec.json.encode(manifest)])
        (output / _STARTED).unlink()
        return manifest

    def _restore_shard(self, shard: str, sequence: int) -> None:
        source = self._source(shard)
        companion(self._output / shard).unlink(missing_ok=True)  # It is renamed before the data.
        done = restoring.restore_target(
            source.archive,
            source.catalog,
            Target(sequence),
            _Settling(source.engine),
            self._output / shard,
            lambda text: self._report(f"{shard}: {text}"),
            accepts_loss=self._accepts_loss,
        )
        warnings = [*done.point.warnings, *source.catalog.restore_warnings, *done.keys.warnings]
        self.warnings += [f"{shard}: {each}" for each in warnings]


def _write_keys(data: Path, point: RestorePoint | None) -> None:
    """Replace the archived keys of the sharded database, which name the original shards.

    `point` is given only for the first shard, which gets the map and the counters of that point.
    """
    if (copy := read_companion(data)) is None:
        raise Corrupt(f"{companion(data)} is missing", hint=f"Remove {data} and restore again.")
    keys = [each for each in copy.keys if not each[0].removeprefix("restored/").startswith(PREFIX)]
    if point is not None:
        keys += point.keys
        keys.append((NOTES_KEY, msgspec.json.encode(point.notes)))
        keys.append((MAP_KEY, encode_map(point.map)))
    replace_file(companion(data), [msgspec.json.encode(msgspec.structs.replace(copy, keys=keys))])


class _Settling:
    """A `Restorer` that also rolls back what is prepared at a restore point, and so undecided."""

    def __init__(self, engine: Restorer) -> None:
        self._engine = engine
        self.unpack = engine.unpack
        self.can_continue = engine.can_continue
        self.check = engine.check
        self.commits = engine.commits
        self.transactions = engine.transactions
        self.roll_back_prepared = engine.roll_back_prepared

    def replay(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        reached = self._engine.replay(info, chunks, target, output, report)
        # The engine reports prepared transactions only by this warning.
        others = tuple(each for each in reached.warnings if not each.startswith(_PREPARED_WARNING))
        if others == reached.warnings:
            return reached
        report("rolling back undecided transactions")
        remaining = self.roll_back_prepared(output, _PREPARED_PREFIX)
        return replace(reached, warnings=others + remaining)
