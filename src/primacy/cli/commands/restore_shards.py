"""`primacy restore` and `primacy backup list` for the archive of a whole sharded database.

Each shard has an archive of its own, usually at URL/NAME. A *restore point* names a position in
each of them at which the shards are consistent. The points are kept in the archive of the *holder*,
which is the cluster that holds the shard map.
"""

import shlex
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from primacy.backup.archive import LABEL
from primacy.backup.catalog import HEADS
from primacy.backup.location import below, parse_location
from primacy.backup.targets import format_time
from primacy.cli.archive_options import Opened, opened, recent_catalog
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import loaded
from primacy.cli.progress import progress_printer
from primacy.config.backup import Backup
from primacy.errors import NotFound, Rejected
from primacy.operations.backup.access import storage_of
from primacy.sharding.restore.points import POINTS, list_points
lazy from primacy.sharding.restore.restoring import DatabaseRestore, Source

FOLDERS_MAX = 300


@dataclass(frozen=True, slots=True)
class DatabaseArchive:
    """A location with one archive for each shard, named after it."""

    url: str
    holder: str
    """The URL of the archive with the restore points."""
    config: Path | None
    key_file: Path | None
    credentials_file: Path | None

    def open(self, url: str) -> Opened:
        return opened(url, self.config, self.key_file, self.credentials_file)


def files_for(
    url: str, config: Path | None, key_file: Path | None, credentials_file: Path | None
) -> tuple[Path | None, Path | None]:
    """Add the key and the credentials of a configured cluster whose archive is at or in `url`."""
    with suppress(Rejected, OSError):
        cluster = loaded(config)
        location = parse_location(cluster.backup.url, cluster.directory)
        name = location.url.partition("?")[0].split("/")[-1]
        if location in (parse_location(url), parse_location(below(url, name))):
            files = [cluster.backup.key_file, cluster.backup.credentials_file]
            key, credentials = (cluster.directory / each if each else None for each in files)
            return key_file or key, credentials_file or credentials
    return key_file, credentials_file


def database_archive(
    url: str | None,
    config: Path | None,
    key_file: Path | None,
    credentials_file: Path | None,
    *,
    is_holder: bool = False,
) -> DatabaseArchive | None:
    """Return the sharded database whose archives are at `url`, or None if there is none.

    `url` is normally a folder of archives. With `is_holder`, it may also be the holder's archive
    itself.
    """
    if url is None:
        return None
    key_file, credentials_file = files_for(url, config, key_file, credentials_file)
    overrides = {"credentials_file": str(credentials_file.absolute())} if credentials_file else {}
    with closing(storage_of(Backup(url=url).model_copy(update=overrides), Path())) as storage:
        try:
            # These objects show that the URL is itself an archive, and not a folder of archives.
            if storage.exists(LABEL) or storage.list(HEADS):
                holders = [url] if is_holder and storage.list(POINTS) else []
            else:
                folders = storage.folders("")[:FOLDERS_MAX]
                holders = [below(url, name) for name in folders if storage.list(f"{name}/{POINTS}")]
                archives = [name for name in folders if storage.exists(f"{name}/{LABEL}")]
                if archives and not holders:
                    raise Rejected(
                        f"{url} holds the archives {', '.join(archives)}, but no restore point",
                        hint=f"Name a single archive, such as {below(url, archives[0])}. If these"
                        " are shards, run `primacy backup create` on the cluster that holds the"
                        " shard map. If they are unfinished copies, run `backup copy` again.",
                    )
        except NotFound:
            return None
    if len(holders) > 1:
        raise Rejected(
            f"{url} holds the restore points of several databases: {', '.join(holders)}",
            hint="Give one of these URLs, and each shard's archive with --shard NAME=URL.",
        )
    return DatabaseArchive(url, holders[0], config, key_file, credentials_file) if holders else None


def restore_database(
    found: DatabaseArchive,
    shards: list[str],
    time_s: float | None,
    output: Path,
    *,
    accepts_loss: bool,
    as_json: bool,
) -> None:
    """Restore all shards into `output`, at the restore point that is chosen for `time_s`.

    `shards` has a NAME=URL for each shard whose archive is not at its usual place.
    """
    urls = dict(map(_parse_shard, shards))

    def source_of(shard: str) -> Source:
        try:
            access = found.open(urls.get(shard) or below(found.url, shard))
        except NotFound as error:
            hint = f"If it is elsewhere, add --shard {shard}=URL."
            raise NotFound(f"shard {shard}: {error.what}", hint=hint) from error
        return Source(access.archive, recent_catalog(access.archive, time_s), access.restorer())

    points, report = found.open(found.holder).archive, progress_printer()
    restore = DatabaseRestore(points, source_of, output, report, accepts_loss=accepts_loss)
    point = restore.choose(time_s)
    if unknown := urls.keys() - point.positions.keys():
        hint = f"Its shards are {', '.join(point.positions)}."
        raise Rejected(f"the restore point has no shard {min(unknown)}", hint=hint)
    manifest = restore.run(point)
    for warning in restore.warnings:
        complain(printable(f"warning: {warning}"))
    if as_json:
        echo_json(
            {
                "output": str(output.resolve()),
                "engine": manifest.engine,
                "target_time": None if time_s is None else format_time(time_s),
                "time": manifest.time,
                "shards": {name: str((output / name).resolve()) for name in manifest.shards},
                "warnings": restore.warnings,
            }
        )
        return
    echo(f"Restored the shards {', '.join(manifest.shards)} to {output}, as of {manifest.time}.")
    echo(f"To start them: primacy up --from {shlex.quote(str(output))} --dir NEW-DIRECTORY")


def _parse_shard(text: str) -> tuple[str, str]:
    name, _, url = text.partition("=")
    if not (name and url):
        raise Rejected("--shard needs NAME=URL", hint="For example: --shard s2=/backups/second.")
    return name, url


def list_database(found: DatabaseArchive, *, as_json: bool) -> None:
    archive = found.open(found.holder).archive
    times = [format_time(each) for each in list_points(archive.storage).values()]
    if as_json:
        echo_json({"url": found.url, "engine": archive.label.engine, "restore_points": times})
        return
    echo(printable(f"{found.url}: a sharded database, {archive.label.engine}"))
    if times:
        echo(f"Restore points: {len(times)}, from {times[0]} to {times[-1]}")
    echo(printable(f"For a shard's base backups: primacy backup list {shlex.quote(found.holder)}"))
