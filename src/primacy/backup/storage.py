"""Named objects in a directory or a bucket. All calls block, and a write is atomic and durable.

A request that fails in a way that may pass is repeated for minutes. Its timeout starts short, so
that a request that hangs is soon replaced, and doubles until it suits the link.

A *conditional* write creates an object only if it does not exist. The URL's option `UNCONDITIONAL`
says that a bucket lacks those. Names that begin with `STAGING` are temporary objects.
"""

import io
import itertools
import re
import secrets
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from obstore.exceptions import BaseError

from primacy.backup.bucket import Bucket, has_answered, has_timed_out, may_be_unsupported, summary
from primacy.backup.directory import PAGE_OBJECTS, STAGING, Directory, Stored
from primacy.backup.location import UNCONDITIONAL, Location
from primacy.backup.parallel import in_order
from primacy.clock import SystemClock
from primacy.errors import NotFound, Unavailable
from primacy.pauses import doubling
from primacy.runtime.temporary import large_files_directory

__all__ = ["STAGING", "Storage", "Stored", "spool"]

MEMORY_BYTES = 10 << 20
"""Larger objects pass through a temporary file."""
SMALL_BYTES = 1 << 20
SMALL_TIMEOUT_S = 4.0
LARGE_TIMEOUT_S = 16.0
TIMEOUT_MAX_S = 4096.0
RETRY_FOR_S = 600.0
FIRST_CONTACT_S = 8.0
"""How long to retry a server that has never answered, whose address is probably wrong."""
PAUSE_MIN_S = 0.1
PAUSE_MAX_S = 5.0
CREATION_PAUSE_S = 2 * SMALL_TIMEOUT_S
"""The wait after creating an object in a store without conditional writes.

Another process that also found the object missing has written it by then, so both read the same.
"""

_REFUSAL = re.compile(r"401 Unauthorized|403 Forbidden|NoSuchBucket")
_CLOCK = SystemClock()


def spool() -> IO[bytes]:
    """Return a temporary file that stays in memory while it is small."""
    return tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=str(large_files_directory()))


class Storage:
    """The objects of one archive.

    Its methods raise `NotFound` for a missing object, and `Unavailable` for any other failure.
    """

    def __init__(self, location: Location, credentials: Mapping[str, str]) -> None:
        self.url = location.url
        self.retry_for_s = RETRY_FOR_S
        self.on_retry: Callable[[str], None] = lambda _: None
        """Receives the reason before each repetition, in the thread that makes the request."""
        self._backend: Directory | Bucket
        if location.scheme == "file":
            self._backend = Directory(Path(location.url))
        else:
            self._backend = Bucket(location, credentials)
        self._is_unconditional = UNCONDITIONAL in location.options
        self._has_answered = self.is_directory
        self._took_s = {False: 0.0, True: 0.0}
        """The duration of the last small transfer (under False) and the last large one."""
        self._is_closed = threading.Event()

    @property
    def is_directory(self) -> bool:
        return isinstance(self._backend, Directory)

    def close(self) -> None:
        """Make all threads give up at their next failure."""
        self._is_closed.set()

    def create_directory(self) -> None:
        if isinstance(directory := self._backend, Directory):
            self._request("", lambda _: directory.create())

    def check_mounted(self, name: str) -> None:
        """Raise `NotFound` if the archive is a directory that lacks `name`, as when unmounted."""
        if self.is_directory:
            self.stat(name)

    def stat(self, name: str) -> Stored:
        return self._request(name, lambda timeout_s: self._backend.stat(name, timeout_s))

    def exists(self, name: str) -> bool:
        try:
            self.stat(name)
        except NotFound:
            return False
        return True

    def folders(self, prefix: str) -> list[str]:
        """The names of the folders directly below `prefix`, whose contents are not listed."""
        return self._request("", lambda timeout_s: self._backend.folders(prefix, timeout_s))

    def list(
        self, prefix: str = "", *, after: str = "", skip: Callable[[str], str] = lambda _: ""
    ) -> dict[str, Stored]:
        """The objects below `prefix` whose names sort after `after`.

        `skip` receives the last name of each full page, and may return a name to continue after.
        """
        objects: dict[str, Stored] = {}

        def read_pages(timeout_s: float) -> str:
            """Return the name after which to start another listing, or "" at the end."""
            for page in self._backend.pages(prefix, after, timeout_s):
                objects.update(page)
                # Skipping is safe only if the store lists names in order.
                is_full = len(page) == PAGE_OBJECTS and sorted(page) == list(page)
                if is_full and (skip_to := skip(max(page))) > after:
                    return skip_to
            return ""

        while after := self._request("", read_pages):
            pass
        return objects

    def download(self, name: str, file: IO[bytes], size_bytes: int = 0) -> None:
        """Replace the contents of `file`, and rewind it. `size_bytes` is an estimate."""

        def transfer(timeout_s: float) -> None:
            file.seek(0)
            file.truncate()
            self._backend.get(name, file, timeout_s)

        self._request(name, transfer, size_bytes)
        file.seek(0)

    def head_of(self, name: str, count: int) -> bytes:
        """Return the first `count` bytes of an object, or all if it is shorter."""
        return self._request(name, lambda timeout_s: self._backend.head_of(name, count, timeout_s))

    @contextmanager
    def get(self, name: str, size_bytes: int = 0) -> Iterator[IO[bytes]]:
        """Yield a local copy of an object, so that a slow reader does not time the request out."""
        with spool() as file:
            self.download(name, file, size_bytes)
            yield file

    def put(self, name: str, file: IO[bytes], *, replace: bool = True) -> None:
        """Store all of `file`. Without `replace`, an existing object is left as it is.

        The caller must then read the object, since another process may have created it first.
        """
        if not replace and self._is_unconditional:
            if not self.exists(name):
                self.put(name, file)
                self._is_closed.wait(0 if name.startswith(STAGING) else CREATION_PAUSE_S)
            return

        def transfer(timeout_s: float) -> None:
            file.seek(0)
            self._backend.put(name, file, timeout_s, replace=replace)

        try:
            self._request("", transfer, file.seek(0, io.SEEK_END))
        except Unavailable as error:
            # If an ordinary write succeeds, it is the condition that the store has refused.
            if replace or not may_be_unsupported(error.__cause__) or not self._is_writable():
                raise
            raise Unavailable(
                f"the storage of the archive {self.url} does not support conditional writes, which"
                f" create an object only if it does not exist: {summary(error.__cause__ or error)}",
                hint=f"Add {UNCONDITIONAL}=true to the URL; see docs/reference/backups.md#buckets.",
            ) from error

    def _is_writable(self) -> bool:
        """Whether an ordinary write succeeds, which is tried with a temporary object."""
        with suppress(Unavailable):
            self.put(probe := STAGING + secrets.token_hex(8), io.BytesIO())
            self.delete(probe)
            return True
        return False

    def delete(self, name: str) -> None:
        self.delete_all([name])

    def delete_all(
        self, names: Iterable[str], progress: Callable[[int], None] = lambda _: None
    ) -> None:
        """Delete in batches and in no particular order. `progress` receives the count so far."""

        def delete_batch(batch: tuple[str, ...]) -> int:
            # A nominal size, which gives a batch the timeout of a large transfer.
            size = SMALL_BYTES * len(batch)
            self._request("", lambda timeout_s: self._backend.delete(batch, timeout_s), size)
            return len(batch)

        remaining_names = iter(names)
        batches = iter(lambda: tuple(itertools.islice(remaining_names, PAGE_OBJECTS)), ())
        for count in itertools.accumulate(in_order(delete_batch, batches)):
            progress(count)

    def _request[T](self, name: str, call: Callable[[float], T], size_bytes: int = 0) -> T:
        """Run `call(timeout_s)`, and repeat it after transient failures.

        `name` is the object to mention if it is missing, or "" for the directory or bucket itself.
        The first timeout is at least twice what the last transfer of this size class took, up to
        `TIMEOUT_MAX_S`.
        """
        is_large = size_bytes > SMALL_BYTES
        began_s = _CLOCK.now_s()
        pauses = doubling(PAUSE_MIN_S, PAUSE_MAX_S)
        timeout_s = LARGE_TIMEOUT_S if is_large else SMALL_TIMEOUT_S
        while timeout_s < min(2 * self._took_s[is_large], TIMEOUT_MAX_S):
            timeout_s *= 2
        while True:
            attempt_s = _CLOCK.now_s()
            try:
                with self._fatal_errors(name):
                    result = call(timeout_s)
            except (BaseError, OSError, ValueError) as error:
                self._has_answered |= has_answered(error)
                limit_s = self.retry_for_s if self._has_answered else FIRST_CONTACT_S
                is_late = _CLOCK.now_s() - began_s > min(limit_s, self.retry_for_s)
                what = f"the archive {self.url} cannot be used: {summary(error)}"
                if is_late or self._is_closed.is_set() or not self._backend.is_transient(error):
                    hint = "Check the storage, its free space and the credentials."
                    if _REFUSAL.search(what):
                        hint = "Check the URL, the credentials and their permissions."
                    raise Unavailable(what, hint=hint) from error
                self.on_retry(what)
                if has_timed_out(error):
                    timeout_s = min(2 * timeout_s, TIMEOUT_MAX_S)
                self._is_closed.wait(next(pauses))
            else:
                self._has_answered = True
                if size_bytes:
                    self._took_s[is_large] = _CLOCK.now_s() - attempt_s
                return result

    @contextmanager
    def _fatal_errors(self, name: str) -> Iterator[None]:
        """Convert the errors that no retry can cure: a missing object, and a panic in obstore."""
        try:
            yield
        except FileNotFoundError as error:
            self._has_answered = True
            raise NotFound(
                f"{name or 'the directory or bucket'} of the archive {self.url} is missing",
                hint="Check the URL, and that nothing was deleted.",
            ) from error
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # obstore does not export this class.
                raise
            raise Unavailable(
                f"no valid request can be made for the archive {self.url}",
                hint="Check the endpoint and the credentials for typing errors.",
            ) from error
