"""Named objects in a directory or a bucket. All calls block, and a write is atomic and durable."""

import re
import secrets
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, NamedTuple

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import AzureStore, GCSStore, LocalStore, ObjectStore, S3Store

from primacy.backup.location import Location
from primacy.errors import NotFound, Rejected, Unavailable
from primacy.runtime.files import sync_directory, sync_file

MEMORY_BYTES = 10 << 20
"""Larger objects pass through a temporary file, and are uploaded in parts."""
REQUEST_TIMEOUT = timedelta(minutes=5)
STAGING = "staging/"


class Stored(NamedTuple):
    size_bytes: int
    modified_s: float


def spool() -> IO[bytes]:
    return tempfile.SpooledTemporaryFile(MEMORY_BYTES)


class Storage:
    """Raises `NotFound` for a missing object, and `Unavailable` for any other failure."""

    def __init__(self, location: Location, credentials: Mapping[str, str]) -> None:
        self.url = location.url
        self._root = Path(location.url) if location.scheme == "file" else None
        self._bucket = None if self._root else _bucket(location, credentials)

    def create_directory(self) -> None:
        if self._root is not None:
            with self._errors(""):
                self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
                sync_directory(self._root.parent)

    def check_mounted(self, name: str) -> None:
        """Raise unless a directory still has `name`. An unmounted volume leaves an empty one."""
        if self._root is not None:
            with self._errors(name):
                (self._root / name).stat()

    def list(self, prefix: str = "") -> dict[str, Stored]:
        with self._errors(""):
            return {
                each["path"]: Stored(each["size"], each["last_modified"].timestamp())
                for page in obstore.list(self._store(), prefix or None, chunk_size=1000)
                for each in page
            }

    @contextmanager
    def get(self, name: str) -> Iterator[IO[bytes]]:
        """Download an object first, so that a slow reader does not time the request out."""
        with spool() as file:
            with self._errors(name):
                for piece in obstore.get(self._store(), name).stream(1 << 20):
                    file.write(piece)
            file.seek(0)
            yield file

    def put(self, name: str, file: IO[bytes], *, replace: bool = True) -> None:
        """Store all of `file`. Without `replace`, an existing object is left as it is."""
        is_large = file.seek(0, 2) > MEMORY_BYTES
        file.seek(0)
        data = iter(lambda: file.read(1 << 20), b"") if is_large else file.read()
        with self._errors(""), suppress(AlreadyExistsError):
            store = self._store()
            options: dict[str, Any] = {"use_multipart": is_large, "max_concurrency": 2}
            if self._root is None:
                obstore.put(store, name, data, mode=None if replace else "create", **options)
                return
            staged = STAGING + secrets.token_hex(8)  # obstore does not sync local files.
            try:
                obstore.put(store, staged, data, **options)
                (self._root / staged).chmod(0o600)
                sync_file(self._root / staged)
                obstore.rename(store, staged, name, overwrite=replace)
            finally:
                (self._root / staged).unlink(missing_ok=True)
            for parent in Path(name).parents:
                sync_directory(self._root / parent)

    def delete(self, name: str) -> None:
        with self._errors(name), suppress(FileNotFoundError):
            obstore.delete(self._store(), name)

    def _store(self) -> ObjectStore:
        if self._root is not None and not self._root.is_dir():
            raise FileNotFoundError(self._root)
        return self._bucket or LocalStore(self._root)

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise NotFound(
                f"{name or 'the directory or bucket'} of the archive {self.url} is missing",
                hint="Check the URL, and that nothing was deleted.",
            ) from error
        except (BaseError, OSError, ValueError) as error:
            raise Unavailable(
                f"the archive {self.url} cannot be used: {_summary(error)}",
                hint="Check the storage, its free space and the credentials.",
            ) from error
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # obstore does not export this class.
                raise
            raise Unavailable(
                f"no valid request can be made for the archive {self.url}",
                hint="Check the endpoint and the credentials for typing errors.",
            ) from error


def _summary(error: Exception) -> str:
    """Leave out query strings and response bodies, which can contain signatures and key ids."""
    code = re.search(r"<Code>(\w+)</Code>", str(error))
    line = re.sub(r"\?\S*| in [\d.]+.?s\b", "", re.split(r"[\n<{]", str(error))[0])
    return f"{line[:300].rstrip()} {code[1] if code else ''}".rstrip(" .:")


def _bucket(location: Location, credentials: Mapping[str, str]) -> ObjectStore:
    kind: Any = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}[location.scheme]
    try:
        store: ObjectStore = kind(
            location.bucket,
            prefix=location.prefix or None,
            config={**credentials, **location.options},
            client_options={"allow_http": True, "timeout": REQUEST_TIMEOUT},
            retry_config={"max_retries": 4, "retry_timeout": timedelta(seconds=20)},
        )
    except (BaseError, ValueError, OSError) as error:
        raise Rejected(
            f"the settings for the archive {location.url} are invalid: {_summary(error)}",
            hint="See docs/guides/backups.md.",
        ) from error
    return store
