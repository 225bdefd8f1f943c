"""What a standby needs to become a copy of the upgraded primary without copying any table.

pg_upgrade writes new catalogs and links the files of user relations. The bundle has the former,
and says which old relation each of the latter was. A standby that stopped at the same checkpoint
has the same relations, and links its own files. docs/contributors/formats/upgrade.md describes the
file.

All functions block.
"""

import hashlib
import os
import re
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import IO

import msgspec

from primacy.errors import Conflict, Corrupt
from primacy.runtime.features import check_version
from primacy.runtime.files import SYNC_THREADS, new_file

FORMAT = 1
PIECE_BYTES = 1 << 20
MANIFEST_BYTES_MAX = 1 << 30
_LENGTH_BYTES = 8
# Splits a path such as `base/5/16390_vm.1` into the relation and the suffix of its fork and
# segment.
_RELATION = re.compile(r"(base/\d+/\d+)((?:_fsm|_vm)?(?:\.\d+)?)")
_LEFT_OUT = re.compile(r"postmaster\.\w+|pg_upgrade_output\.d(/.*)?")


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    attempt: str
    """Identifies the attempt of the upgrade that wrote the bundle."""
    checkpoint: str
    """Identifies the old cluster and its last checkpoint."""
    directories: list[str]
    files: list[tuple[str, int]]
    """The path and size of each file, in the order in which their contents follow."""
    links: dict[str, str]
    """The new path of each old relation, without the suffixes of forks and segments."""


def _walk(root: Path, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield directories before their contents. Symbolic links are not followed."""
    with os.scandir(root / prefix) as scan:
        entries = sorted((entry.name, entry.stat(follow_symlinks=False)) for entry in scan)
    for name, info in entries:
        yield prefix + name, info
        if stat.S_ISDIR(info.st_mode):
            yield from _walk(root, f"{prefix}{name}/")


def write_bundle(out: IO[bytes], old: Path, new: Path, attempt: str, checkpoint: str) -> None:
    """Write the manifest, and then the files of `new` that pg_upgrade has not linked from `old`.

    A linked file is recognised by its inode, which it shares with a file in `old`.
    """
    old_names = {info.st_ino: name for name, info in _walk(old, "base/")}
    manifest = Manifest(attempt=attempt, checkpoint=checkpoint, directories=[], files=[], links={})
    for name, info in _walk(new):
        source = _RELATION.fullmatch(old_names.get(info.st_ino, ""))
        if _LEFT_OUT.fullmatch(name):
            continue
        if stat.S_ISDIR(info.st_mode):
            manifest.directories.append(name)
        elif source and (target := _RELATION.fullmatch(name)):
            manifest.links[source[1]] = target[1]
        elif stat.S_ISREG(info.st_mode):
            manifest.files.append((name, info.st_size))
        else:
            raise Conflict(f"{new / name} is not a regular file", hint="Remove it and try again.")
    encoded = msgspec.msgpack.encode(manifest)
    out.write(len(encoded).to_bytes(_LENGTH_BYTES) + encoded)
    for name, size in manifest.files:
        with os.fdopen(os.open(new / name, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            _copy(file, out, size)


def read_manifest(bundle: IO[bytes]) -> Manifest:
    length = min(int.from_bytes(bundle.read(_LENGTH_BYTES)), MANIFEST_BYTES_MAX)
    try:
        manifest = msgspec.msgpack.decode(bundle.read(length), type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _damaged(str(error)) from error
    check_version(Path("the upgrade's bundle"), manifest.format, FORMAT)
    files = (name for name, _ in manifest.files)
    for name in (*manifest.directories, *files, *manifest.links.values()):
        if not name or name.startswith("/") or "\0" in name or ".." in PurePosixPath(name).parts:
            raise _damaged(f"it names {name!r}")
    return manifest


def apply_bundle(
    manifest: Manifest, contents: IO[bytes], old: Path, new: Path, owner: tuple[int, int] | None
) -> None:
    """Fill the empty directory `new`, which nobody else can reach yet, and make it durable.

    The bundle's files are read from `contents`, and the relations are linked from `old`, the
    standby's former data directory. Raises `Conflict` if that lacks one.
    """
    for name in manifest.directories:
        (new / name).mkdir(mode=0o700)
        if owner:
            os.chown(new / name, *owner)
    for name, size in manifest.files:
        with os.fdopen(new_file(new / name), "wb") as file:
            _copy(contents, file, size)
            if owner:
                os.fchown(file.fileno(), *owner)
    present = {name for name, _ in manifest.files}
    # A standby has no contents of unlogged relations, and resets them from their init fork.
    links = {a: b for a, b in manifest.links.items() if f"{b}_init" not in present}
    missing = set(links)
    for name, info in _walk(old, "base/"):
        found = _RELATION.fullmatch(name)
        if found and found[1] in links and stat.S_ISREG(info.st_mode):
            missing.discard(name)
            if (target := links[found[1]] + found[2]) not in present:
                os.link(old / name, new / target, follow_symlinks=False)
    if missing:
        raise Conflict(f"{old / min(missing)} is missing", hint="The node will be copied.")
    sync_unshared(new)


def link_tree(source: Path, target: Path, owner: tuple[int, int] | None) -> None:
    """Fill the empty directory `target` with hard links to the files of `source`."""
    for name, info in _walk(source):
        if stat.S_ISDIR(info.st_mode):
            (target / name).mkdir(mode=0o700)
            if owner:
                os.chown(target / name, *owner)
        else:
            os.link(source / name, target / name, follow_symlinks=False)
    sync_unshared(target)


def sync_unshared(root: Path) -> None:
    """Make a directory durable, except for linked files, which a clean shutdown has synced."""

    def sync(name: str) -> None:
        fd = os.open(root / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    found = dict(_walk(root))
    files = [n for n, info in found.items() if stat.S_ISREG(info.st_mode) and info.st_nlink == 1]
    folders = [name for name, info in found.items() if stat.S_ISDIR(info.st_mode)]
    with ThreadPoolExecutor(SYNC_THREADS) as pool:  # They share the file system's journal commits.
        list(pool.map(sync, [*files, *folders, ""]))


def fingerprint(pgdata: Path) -> str:
    """Return a digest that changes when a relation's file is written.

    It also changes with a restart of the host, after which modification times prove nothing.
    """
    digest = hashlib.sha256(Path("/proc/sys/kernel/random/boot_id").read_bytes())
    for name, info in _walk(pgdata, "base/"):
        digest.update(f"{name} {info.st_size} {info.st_mtime_ns}\n".encode())
    return digest.hexdigest()


def _copy(source: IO[bytes], target: IO[bytes], size: int) -> None:
    while size > 0:
        if not (piece := source.read(min(size, PIECE_BYTES))):
            raise _damaged("it ends early")
        target.write(piece)
        size -= len(piece)


def _damaged(reason: str) -> Corrupt:
    return Corrupt(f"the upgrade's bundle is damaged: {reason}", hint="The node will be copied.")
