"""Opens an archive, and reads and writes its objects. All calls block."""

import io
import re
import secrets
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TypeVar

import msgspec

from primacy.backup.catalog import BASES, HEADS, SPARE, Base, Catalog, Head, newest_writer
from primacy.backup.envelope import Envelope, damaged
from primacy.backup.storage import Storage, spool
from primacy.errors import Corrupt, NotFound, Rejected
from primacy.runtime.features import check_version

FORMAT = 1
LABEL = "archive.json"

R = TypeVar("R")


class Label(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies an archive and the one cluster that may write to it. It never changes."""

    format: int
    id: str
    cluster: str
    engine: str
    owner: str
    key_check: str


class EmptyArchive(NotFound):
    """No primary has written to the archive yet."""


def read_label(storage: Storage) -> Label | None:
    try:
        with storage.get(LABEL) as file:
            label = msgspec.json.decode(file.read(1 << 16), type=Label)
    except NotFound:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise damaged(LABEL, str(error)) from error
    check_version(f"the archive {storage.url}", label.format, FORMAT)
    return label


def check_owner(label: Label | None, owner: str, url: str) -> None:
    if label is not None and label.owner != owner:
        raise Rejected(
            f"the archive {url} belongs to another cluster, named {label.cluster}",
            hint="Give each cluster, including a restored one, a directory or prefix of its own.",
        )


def create_label(storage: Storage, passphrase: str, cluster: str, engine: str, owner: str) -> None:
    """Create the archive, unless one exists."""
    storage.create_directory()
    if storage.list(HEADS):
        return
    ident = secrets.token_hex(16)
    check = Envelope(ident, passphrase).key_check
    label = Label(
        format=FORMAT, id=ident, cluster=cluster, engine=engine, owner=owner, key_check=check
    )
    storage.put(LABEL, io.BytesIO(msgspec.json.encode(label)), replace=False)


class Archive:
    """An existing archive. It can be shared between threads."""

    def __init__(self, storage: Storage, passphrase: str = "") -> None:
        if (label := read_label(storage)) is None:
            raise NotFound(
                f"there is no archive at {storage.url}: {LABEL} is missing", hint="Check the URL."
            )
        self.storage, self.label = storage, label
        self._envelope = Envelope(label.id, passphrase)
        if passphrase and not label.key_check:
            raise Rejected(
                f"a key was given, but the archive {storage.url} is not encrypted",
                hint="Leave the key out, or start an encrypted archive at a new URL.",
            )
        if self._envelope.key_check != label.key_check:
            raise Rejected(
                f"the archive {storage.url} is encrypted{' with another key' * bool(passphrase)}",
                hint="Name its key with --key-file or backup.key_file.",
            )

    def write(self, name: str, pieces: Iterable[bytes]) -> None:
        with spool() as file:
            for piece in self._envelope.encode(name, pieces):
                file.write(piece)
            self.storage.check_mounted(LABEL)
            self.storage.put(name, file)

    def read(self, name: str) -> Iterator[bytes]:
        with self.storage.get(name) as file:
            yield from self._envelope.decode(name, file)

    def save(self, record: Head | Base, suffix: str = "") -> None:
        self.write(record.name + suffix, [msgspec.json.encode(record)])

    def load(self, name: str, kind: type[R]) -> R:
        try:
            return msgspec.json.decode(b"".join(self.read(name)), type=kind)
        except msgspec.DecodeError as error:
            raise damaged(name, str(error)) from error

    def catalog(self) -> Catalog:
        """List the archive. A listing is not atomic, so apparent damage is checked twice."""
        with suppress(Corrupt):
            if not (found := self._catalog()).problems:
                return found
        return self._catalog()

    def _newest_head(self) -> tuple[Head | None, dict[str, str]]:
        """Return the head, and its error by name if the spare copy had to be used.

        An older head is no substitute: it would bring back log that a failover discarded.
        """
        names = (each.removesuffix(SPARE) for each in self.storage.list(HEADS))
        name = max((each for each in names if re.fullmatch(HEADS + r"\d+", each)), default=None)
        if name is None:
            return None, {}
        try:
            return self.load(name, Head), {}
        except (Corrupt, NotFound) as error:
            with suppress(Corrupt, NotFound):
                return self.load(name + SPARE, Head), {name: error.what}
            raise

    def _catalog(self) -> Catalog:
        head, unreadable = self._newest_head()
        objects = self.storage.list()
        newest = newest_writer(objects)
        if newest > (head.epoch if head else 0):
            raise damaged(f"{HEADS}{newest:012d}", "it is missing")
        if head is None:
            raise EmptyArchive(
                f"the archive {self.storage.url} is empty", hint="Wait for the first backup."
            )
        manifests = []
        for name in objects:
            if name.startswith(BASES) and name.endswith(".manifest"):
                try:
                    manifests.append(self.load(name, Base))
                except (Corrupt, NotFound) as error:
                    unreadable[name] = error.what
        return Catalog(head, objects, manifests, unreadable)
