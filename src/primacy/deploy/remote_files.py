"""The operations of `remote.py` that read and write files. It is sent along with that module.

They run as root on a host that may not have primacy yet, so they use only the standard library. The
contents of uploaded files follow the request on standard input.
"""

import base64
import hashlib
import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from primacy.deploy.remote_commands import MARK, Failure, run

UPLOAD = ".upload"
CHUNK_BYTES = 1 << 20
CHUNK_WITHIN_S = 120
CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
PRIVATE_KEY = re.compile("-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*-----END [A-Z ]*-----\n?")


def text_of(path: Path) -> str:
    return path.read_text(errors="replace") if path.is_file() else ""


def file_states(*, directory: str, names: list[str]) -> dict[str, dict[str, object]]:
    """Return the fields of `facts.FileState` for each file that exists."""
    return {
        name: {
            "digest": hashlib.sha256(path.read_bytes()).hexdigest(),
            "modified_s": path.stat().st_mtime,
        }
        for name in names
        if (path := Path(directory, name)).is_file()
    }


def data_version(state_dir: Path) -> dict[str, str]:
    """Return the fields of `facts.Disk` about the major version of a node's data."""
    with suppress(OSError, ValueError):
        programs = json.loads(text_of(state_dir / "programs.json") or "{}")
        started = (programs.get("last_start") or {}).get("series")
        series = text_of(state_dir / "data/pgdata/PG_VERSION").strip() or started
        if series and re.fullmatch(r"[0-9]+(\.[0-9]+)?", series):
            return {"series": series, "bin_dir": programs.get("directories", {}).get(series, "")}
    return {}


def secret_digest(*, path: str) -> str:
    """Return a hash by which two secrets can be compared, or an empty string if there is none."""
    secret = text_of(Path(path)).strip()
    return secret and hashlib.sha256(f"{MARK}{secret}".encode()).hexdigest()


def names_in(*, directory: str) -> list[str]:
    return sorted(each.name for each in Path(directory).glob("*"))


def read(*, path: str, offset: int) -> tuple[str, int, float] | None:
    """Return a chunk of a file in Base64, with the file's mode and time of modification."""
    with suppress(FileNotFoundError), Path(path).open("rb") as file:
        file.seek(offset)
        status = os.fstat(file.fileno())
        return base64.b64encode(file.read(CHUNK_BYTES)).decode(), status.st_mode, status.st_mtime
    return None


def certificates(*, path: str) -> str:
    """Return the certificates in a file, and never its key."""
    return "\n".join(CERTIFICATE.findall(text_of(Path(path))))


def put(*, directory: str, files: list[tuple[str, int, int | None]]) -> None:
    """Add the files that follow the request to a directory, without replacing any.

    Each has a name, a mode and a size, which is None for a directory. Nothing appears in the
    directory before everything has arrived.
    """
    with received(Path(directory), files) as upload:
        run("sync", "--file-system", upload)
        _merge(upload, Path(directory))
        run("sync", "--file-system", directory)


def replace(*, directory: str, public: list[str], files: list[tuple[str, int, int | None]]) -> None:
    """Like `put`, but replace files. Only its owner may read one that is not `public`."""
    with received(Path(directory), files) as upload:
        for name, _mode, _size in files:
            source, target = upload / name, Path(directory, name)
            if not target.is_file() or target.read_bytes() != source.read_bytes():
                _move(source, target, is_public=name in public)


def write_pem(*, path: str, pem: str) -> None:
    """Replace a file of certificates. It keeps its private key, unless `pem` has another."""
    target = Path(path)
    if not PRIVATE_KEY.search(pem):
        pem += "".join(PRIVATE_KEY.findall(text_of(target)))
    write(target, pem, is_public=not PRIVATE_KEY.search(pem))


def restore(*, path: str, text: str) -> None:
    """Write a configuration file, and keep an invalid one with the suffix `.invalid`."""
    target = Path(path)
    with suppress(FileNotFoundError):
        shutil.copy2(target, f"{target}.invalid")
        run("sync", f"{target}.invalid")
    write(target, text, is_public=True)


def write(target: Path, text: str, *, is_public: bool) -> None:
    """Like `runtime.files.replace_file`, which a host without primacy does not have."""
    with received(target.parent, []) as upload:
        (upload / target.name).write_bytes(text.encode())
        _move(upload / target.name, target, is_public=is_public)


def _move(source: Path, target: Path, *, is_public: bool) -> None:
    """Replace a file durably, keeping its owner."""
    source.chmod(0o644 if is_public else 0o600)
    with suppress(FileNotFoundError):
        os.chown(source, target.stat().st_uid, target.stat().st_gid)
    target.parent.mkdir(parents=True, exist_ok=True)
    run("sync", source)
    source.replace(target)
    run("sync", target.parent)


@contextmanager
def received(directory: Path, files: list[tuple[str, int, int | None]]) -> Iterator[Path]:
    """Read the uploaded files into a temporary folder in `directory`, and yield that folder."""
    upload = directory / UPLOAD
    shutil.rmtree(upload, ignore_errors=True)
    directory.mkdir(parents=True, exist_ok=True)
    upload.mkdir(mode=0o700)
    try:
        for name, mode, size in files:
            path = upload / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if size is None:
                path.mkdir(exist_ok=True)
            else:
                _receive(path, size)
            path.chmod(mode)
        yield upload
    finally:
        shutil.rmtree(upload, ignore_errors=True)


def _receive(path: Path, size: int) -> None:
    with path.open("xb") as file:
        while size:
            signal.alarm(CHUNK_WITHIN_S)  # Ends this process, so that it does not keep the lock.
            chunk = sys.stdin.buffer.read(min(size, CHUNK_BYTES))
            signal.alarm(0)
            if not chunk:
                raise Failure("the upload was interrupted")
            size -= file.write(chunk)


def _merge(source: Path, target: Path) -> None:
    """Move what `target` lacks from `source`, and leave what it has."""
    if not os.path.lexists(target):
        source.rename(target)
    elif source.is_dir():
        for each in sorted(source.iterdir()):
            _merge(each, target / each.name)
