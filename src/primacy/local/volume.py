"""Prepares a node's volume for a start from its bundle.

The agent rewrites its configuration and certificates, so it works on a copy of the bundle. Once
the node has joined, that copy is newer than the bundle, which is then no longer read.

This is for containers. A *bundle* has the configuration and the keys of one node; see
`security/bundles.py`.
"""

import os
import stat
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePath
from typing import IO

from primacy.config import load
from primacy.engines.layout import Layout
from primacy.errors import NotFound, Rejected
from primacy.runtime.features import LEVEL_FILE
from primacy.runtime.files import make_open_folder, replace_file, sync_directory
from primacy.textfile import TEXT_BYTES_MAX

PIECE_BYTES = 1 << 20
_HINT = "Name the node's directory in bundles/, or a tar archive of that directory's contents."


@dataclass(frozen=True, slots=True)
class _Entry:
    name: PurePath
    mode: int
    content: IO[bytes] | None
    """None for a directory."""


def prepare_volume(config_path: Path, node: str, bundle: Path) -> None:
    """Copy the bundle unless the node has joined, and take away the group's extra rights."""
    _close_to_group(config_path.parent)
    state_dir = load(config_path).state_dir(node) if config_path.exists() else None
    if state_dir is None or not _has_joined(state_dir):
        _unpack(bundle, config_path)
        try:
            state_dir = load(config_path).state_dir(node)
        except Rejected:
            config_path.unlink()  # It would keep the next start from taking a corrected bundle.
            raise
    _close_to_group(state_dir)


def _has_joined(state_dir: Path) -> bool:
    """Whether the node has data, or has ever reached the store."""
    # The agent writes the feature level to that file once it has read it from the store.
    return (state_dir / LEVEL_FILE).exists() or Layout(state_dir).data.exists()


def _unpack(bundle: Path, config_path: Path) -> None:
    """Write the configuration file last, so that an interrupted copy is repeated."""
    if not bundle.exists():
        raise NotFound(f"the bundle {bundle} does not exist", hint=_HINT)
    # Only under root does the server run as another user, who has to read some of the files.
    allowed = 0o755 if os.geteuid() == 0 else 0o700
    text = None
    try:
        for entry in _in_directory(bundle) if bundle.is_dir() else _in_archive(bundle):
            path = config_path.parent / entry.name
            # Create the directory itself, or the one that holds the file.
            make_open_folder(path.parent if entry.content else path)
            if entry.content is None:
                # The owner always has full rights. Others keep what the bundle and `allowed` both
                # give.
                path.chmod(0o700 | entry.mode & allowed)
                sync_directory(path.parent)
            elif path == config_path:
                text = entry.content.read(TEXT_BYTES_MAX + 1)
            else:
                pieces = iter(partial(entry.content.read, PIECE_BYTES), b"")
                replace_file(path, pieces, mode=0o600 | entry.mode & allowed)
        if text is None:
            raise Rejected(f"the bundle {bundle} has no {config_path.name}", hint=_HINT)
        replace_file(config_path, [text], mode=0o644)
    except (tarfile.TarError, EOFError) as error:
        raise Rejected(f"the bundle {bundle} is not a complete tar archive", hint=_HINT) from error
    except OSError as error:
        raise Rejected(
            f"cannot copy the bundle {bundle}: {error}",
            hint=f"User {os.geteuid()} must be able to read it, and to write {config_path.parent}.",
        ) from error


def _in_directory(top: Path, below: str = "") -> Iterator[_Entry]:
    for path in sorted((top / below).iterdir()):
        name, mode = path.relative_to(top), _mode_without_group(path.stat().st_mode)
        if path.is_dir():
            yield _Entry(name, mode, None)
            yield from _in_directory(top, str(name))
        elif path.is_file():
            with path.open("rb") as content:
                yield _Entry(name, mode, content)


def _in_archive(path: Path) -> Iterator[_Entry]:
    with tarfile.open(path) as archive:
        for member in archive:
            name = PurePath(member.name)
            if name.is_absolute() or ".." in name.parts or not (member.isfile() or member.isdir()):
                raise Rejected(
                    f"{member.name!r} in the bundle {path} is not a file or directory inside it",
                    hint=_HINT,
                )
            if name.parts:
                yield _Entry(name, member.mode, archive.extractfile(member))


def _close_to_group(top: Path) -> None:
    """Take away the rights that Kubernetes' `fsGroup` has given to the files' group.

    primacy and PostgreSQL refuse keys and data that their group can write.
    """
    uid = os.geteuid()
    for folder, _, names in os.walk(top):
        for path in (Path(folder, name) for name in (".", *names)):
            status = path.lstat()
            is_open = status.st_mode & stat.S_IWGRP and not stat.S_ISLNK(status.st_mode)
            if is_open and uid in (0, status.st_uid):
                path.chmod(_mode_without_group(status.st_mode))


def _mode_without_group(mode: int) -> int:
    """Give the group only the rights that everybody has."""
    others = mode & stat.S_IRWXO
    return mode & (stat.S_IRWXU | stat.S_ISVTX) | others << 3 | others
