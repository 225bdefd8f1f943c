"""Carries unlogged tables across a clean stop of the primary.

Every server starts as a standby, and a standby empties them: it replaces each with its *init fork*,
the file `NUMBER_init`, which only unlogged relations have. Their files are therefore moved aside
before the start, and moved back if the same server is promoted without having received any WAL.
"""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from primacy.engines.postgresql.settings import PostgresLayout
from primacy.runtime.files import sync_directory, without_links

PAGE_BYTES = 8192

# A relation's files other than its init fork, such as `16390`, `16390_fsm` and `16390.1`.
_FORK = re.compile(r"(\d+)(_fsm|_vm)?(\.\d+)?")


def find(pgdata: Path) -> dict[int, list[int]]:
    """Return the file numbers of the unlogged relations in each database that has any."""
    found: dict[int, list[int]] = {}
    for path in pgdata.glob("base/[0-9]*/[0-9]*_init"):
        found.setdefault(int(path.parent.name), []).append(int(path.name.partition("_")[0]))
    return found


def set_aside(layout: PostgresLayout) -> None:
    """Move the files of unlogged relations out of PGDATA, each under the name `DATABASE-FILE`.

    Call this for a primary that was shut down cleanly.
    """
    for database, numbers in find(layout.pgdata).items():
        wanted = set(map(str, numbers))
        with without_links(layout.pgdata, "base", str(database)) as directory:
            for path in list(directory.iterdir()):
                if (fork := _FORK.fullmatch(path.name)) and fork[1] in wanted:
                    layout.unlogged.mkdir(mode=0o700, exist_ok=True)
                    path.rename(layout.unlogged / f"{database}-{path.name}")


def put_back(layout: PostgresLayout) -> None:
    """Move the files back into PGDATA. Call this after the promotion, before clients connect."""
    if not layout.unlogged.exists():
        return
    names = [each.name.partition("-") for each in layout.unlogged.iterdir()]
    for database in {each[0] for each in names}:
        with without_links(layout.pgdata, "base", database) as directory:
            for file in (each[2] for each in names if each[0] == database):
                (layout.unlogged / f"{database}-{file}").rename(directory / file)
            sync_directory(directory)
    layout.unlogged.rmdir()


def blank_sequences(pgdata: Path) -> list[Path]:
    """Return the files that the end of recovery has reset from an init fork of one blank page.

    A standby may keep a new sequence's init fork only in its buffers, but copies the file.
    """
    blank = []
    for database, numbers in find(pgdata).items():
        for path in (pgdata / "base" / str(database) / str(number) for number in numbers):
            with suppress(FileNotFoundError):
                sizes = {path.stat().st_size, _init_fork(path).stat().st_size}
                if sizes == {PAGE_BYTES} and path.read_bytes() == bytes(PAGE_BYTES):
                    blank.append(path)
    return blank


def reset_again(path: Path) -> None:
    """Copy a relation's init fork over its blank page, once a checkpoint has written that fork."""
    with (
        os.fdopen(os.open(_init_fork(path), os.O_RDONLY | os.O_NOFOLLOW), "rb") as source,
        os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as target,
    ):
        target.write(source.read(PAGE_BYTES))


def _init_fork(path: Path) -> Path:
    return path.with_name(f"{path.name}_init")


def discard(layout: PostgresLayout) -> None:
    """Delete the files that were set aside, because they no longer match the rest of the data."""
    if layout.unlogged.exists():
        shutil.rmtree(layout.unlogged)
