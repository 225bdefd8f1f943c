"""Opens an archive, and reads and writes its objects. All calls block.

An `Archive` joins a `Storage`, which holds named objects, with an `Envelope`, which compresses,
checks and encrypts them. It also makes the listings from which a `Catalog` is built. `catalog.py`
has the details of these terms:

- A *head* is one primary's record of how far the archived log counts. It is named by its epoch,
  which is also the *writer* of that primary's other objects.
- A *base* is a base backup. Its *manifest* describes it, and its data is in numbered *parts*. From
  format 3, parts are called *blocks*, and a backup may use those of an earlier one, their *owner*.
  The label's `owner` is unrelated, and identifies the cluster.
- A *history* is the backups and log between two restores in place.

The *label* identifies the archive. It is plain JSON, so it can be read without the key. The label
and each head have a *spare* copy, which is read if the first is damaged or missing.

Only `parts_of` and `blocks_of` list the parts of base backups, of which there can be millions.
"""

import io
import math
import secrets
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import IO

import msgspec

from primacy.backup.catalog import (
    BASES,
    BLOCKS,
    DAMAGED,
    HEADS,
    KEYS,
    LOGS,
    PARTS,
    PINS,
    SHARING_FORMAT,
    SPARE,
    VERIFIED,
    Base,
    Catalog,
    Head,
    Shared,
    base_id_of,
    is_part,
    part_name,
    rebuilt_head,
    writer_of,
)
from primacy.backup.envelope import Envelope, damaged
from primacy.backup.parallel import SMALL_REQUESTS, in_order, spawn
from primacy.backup.storage import STAGING, Storage, Stored, spool
from primacy.errors import Corrupt, NotFound, Rejected, Unavailable
from primacy.runtime.decoding import from_json
from primacy.runtime.features import check_version

FORMAT = 2
LABEL = "archive.json"
PART_BYTES = 8 << 20
MARKS_MAX = 20


class Label(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies an archive and the one cluster that may write to it. It never changes."""

    format: int
    id: str
    cluster: str
    engine: str
    owner: str
    """A random id that the cluster keeps in its store, since its name need not be unique."""
    key_check: str
    """A value derived from the encryption key, or an empty string without encryption."""


class EmptyArchive(NotFound):
    """No primary has written to the archive yet."""


def read_label(storage: Storage, name: str = LABEL) -> Label | None:
    """Return the label, or None if there is none yet. Raises `Corrupt` if it is damaged."""
    try:
        with storage.get(name) as file:
            if not (text := file.read(1 << 16)):
                return None  # It is being created.
            label = from_json(text, Label)
    except NotFound:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise damaged(name, str(error)) from error
    check_version(f"the archive {storage.url}", label.format, FORMAT)
    return label


def check_owner(label: Label | None, owner: str, url: str) -> None:
    """Raise `Rejected` if the archive exists and belongs to another cluster than `owner`."""
    if label is not None and label.owner != owner:
        raise Rejected(
            f"the archive {url} belongs to another cluster, named {label.cluster}"
            f" ({label.engine}). Each new cluster needs an empty archive, even with the same name",
            hint="Give each cluster, including a restored one, a directory or prefix of its own.",
        )


def create_label(storage: Storage, passphrase: str, cluster: str, engine: str, owner: str) -> None:
    """Create the archive, unless one exists."""
    storage.create_directory()
    if storage.list(HEADS):  # Only the label is lost, and a new one would not fit the objects.
        return
    ident = secrets.token_hex(16)
    check = Envelope(ident, passphrase).key_check
    label = Label(
        format=FORMAT, id=ident, cluster=cluster, engine=engine, owner=owner, key_check=check
    )
    storage.put(LABEL, io.BytesIO(msgspec.json.encode(label)), replace=False)


def _any_label(storage: Storage) -> tuple[Label, dict[str, str]]:
    """Read the label, or else its spare copy.

    Also returns the problems to report, by object name: one if the spare was needed, else none.
    """
    hint = "Check the URL."
    if storage.is_directory:
        hint = "Check the path, and run the command on a machine that mounts this directory."
    error: Rejected = NotFound(
        f"there is no archive at {storage.url}: {LABEL} is missing", hint=hint
    )
    try:
        if label := read_label(storage):
            return label, {}
    except Corrupt as damage:
        error = damage
    with suppress(Corrupt):
        if label := read_label(storage, LABEL + SPARE):
            return label, {LABEL: f"{LABEL} is damaged or missing; copy {LABEL}{SPARE} to it"}
    raise error


class Archive:
    """An existing archive. It can be shared between threads."""

    def __init__(self, storage: Storage, passphrase: str = "") -> None:
        label, self._label_problems = _any_label(storage)
        self.storage = storage
        self.label = label
        self.envelope = Envelope(label.id, passphrase)
        self._manifests: dict[tuple[str, Stored], Base] = {}
        """The manifests of the last listing, by their name, size and modification time."""
        if passphrase and not label.key_check:
            raise Rejected(
                f"a key was given, but the archive {storage.url} is not encrypted",
                hint="Leave the key out, or start an encrypted archive at a new URL.",
            )
        if self.envelope.key_check != label.key_check:
            raise Rejected(
                f"the archive {storage.url} is encrypted"
                + (" with another key" if passphrase else ""),
                hint="Name its key with --key-file or backup.key_file.",
            )

    # ---- Objects

    def write(self, name: str, pieces: Iterable[bytes]) -> None:
        """Encode and store an object of any size, replacing one of the same name."""
        with spool() as file:
            file.writelines(self.envelope.encode(name, pieces))
            self.put_encoded(name, file)

    def write_small(self, name: str, pieces: Iterable[bytes | bytearray | memoryview]) -> int:
        """Write an object that fits into memory, and return its stored size."""
        encoded = b"".join(self.envelope.encode(name, pieces))
        self.put_encoded(name, io.BytesIO(encoded))
        return len(encoded)

    def put_encoded(self, name: str, file: IO[bytes]) -> None:
        """Store an object that is already encoded, after checking that the archive is in place."""
        self.storage.check_mounted(LABEL)
        self._check_not_replaced()
        self.storage.put(name, file)

    def _check_not_replaced(self) -> None:
        """Raise `Unavailable` if the directory now has another archive's label.

        A mount can put another archive at the same path, in which these objects would be
        unreadable.
        """
        label = None
        with suppress(Corrupt):
            label = read_label(self.storage) if self.storage.is_directory else None
        if label is not None and label.id != self.label.id:
            raise Unavailable(
                f"another archive has taken the place of the one at {self.storage.url}",
                hint="Check the mount. Archiving continues in it if it belongs to this cluster.",
            )

    def read(self, name: str, size_bytes: int = 0) -> Iterator[bytes]:
        """Yield the decoded data of an object. `size_bytes` is an estimate, for the timeout."""
        with self.storage.get(name, size_bytes) as file:
            yield from self.envelope.decode(name, file)

    def damage_in(self, name: str) -> Corrupt | NotFound | None:
        """Download an object and check its checksums. Returns the error, or None if intact."""
        try:
            with self.storage.get(name, PART_BYTES) as file:
                deque(self.envelope.frames(name, file), maxlen=0)  # Reads and discards them.
        except (Corrupt, NotFound) as error:
            return error
        return None

    def mark(self, names: Iterable[str]) -> None:
        """Record damage, so that the cluster reports it until it is repaired or pruned.

        The *mark* of an object is an empty object of the same name under `damaged/`.
        """
        for name in names:
            self.write(DAMAGED + name, [])

    def mark_some(self, names: Iterable[str]) -> None:
        """Mark at most `MARKS_MAX` of the objects, which is enough to have the damage reported."""
        self.mark(islice(names, MARKS_MAX))

    def save(self, record: Head | Base, suffix: str = "") -> None:
        """Write a head or a manifest. With the suffix `SPARE`, write the head's spare copy."""
        self.write(record.name + suffix, [msgspec.json.encode(record)])

    def save_label(self, name: str) -> None:
        """Write the label or its spare copy, unless that is intact."""
        with suppress(Corrupt):
            if read_label(self.storage, name) == self.label:
                return
        self.storage.put(name, io.BytesIO(msgspec.json.encode(self.label)))
        self._label_problems = {k: v for k, v in self._label_problems.items() if k != name}

    def load[R](self, name: str, kind: type[R]) -> R:
        try:
            return from_json(b"".join(self.read(name)), kind)
        except msgspec.DecodeError as error:
            raise damaged(name, str(error)) from error

    def load_manifest(self, name: str) -> Base:
        base = self.load(name, Base)
        check_version(name, base.format, SHARING_FORMAT)
        return base

    # ---- Listings

    def catalog(self, before: float | None = None) -> Catalog:
        """List the newest history, or the newest one that ends before an epoch.

        A listing is not atomic, so apparent damage is checked twice.
        """
        with suppress(Corrupt):
            if not (first_attempt := self._catalog(before or math.inf)).problems:
                return first_attempt
        return self._catalog(before or math.inf)

    def discarded(self, catalog: Catalog) -> Iterator[Catalog]:
        """The histories that restores in place have discarded, newest first."""
        # `first_epoch` is 0 in the first history, which no restore has begun.
        while before := catalog.head.first_epoch:
            head, unreadable = self._newest_head(catalog.objects, before)
            if head is None:
                return
            catalog = replace(catalog, head=head, unreadable=unreadable, before=before)
            yield catalog

    def tail(self) -> Catalog:
        """Return a catalog with only the head and the log after its end, which is cheap to list.

        The whole archive is listed instead if the head is unreadable, or if a later primary has
        written objects.
        """
        head, unreadable = self._newest_head(self.storage.list(HEADS), math.inf)
        if head is None or unreadable:
            return self.catalog()
        # Log objects sort by the epoch of their writer, and then by their first position.
        after = f"{LOGS}{head.epoch:012d}_"
        if head.end.epoch == head.epoch:
            after += f"{head.epoch}-{head.end.sequence:016d}"
        # `KEYS` has the copies of the coordination store's keys, which each primary uploads.
        later_keys = spawn(partial(self.storage.list, KEYS, after=f"{KEYS}{head.epoch + 1:012d}"))
        objects = self.storage.list(LOGS, after=after) | later_keys.result()
        if max(map(writer_of, objects), default=0) > head.epoch:
            return self.catalog()
        return Catalog(head, objects, ())

    def parts_of(self, base_id: str, base_format: int | None = None) -> dict[str, Stored]:
        """List the parts of a backup of format 1 or 2. Without `base_format`, both are tried."""
        listed = {} if base_format == 1 else self.storage.list(f"{PARTS}{base_id}/")
        if base_format in (1, None) and not listed:
            stem = f"{BASES}{base_id}."
            # "~" sorts after every name, so the listing ends once it has left this backup.
            listed = self.storage.list(
                BASES, after=stem, skip=lambda name: "" if name.startswith(stem) else BASES + "~"
            )
        return {k: v for k, v in listed.items() if is_part(k) and base_id_of(k) == base_id}

    def blocks_of(self, base_id: str) -> dict[str, Stored]:
        """List the objects that a backup of format 3 has written, and that are still there."""
        found = self.storage.list(f"{BLOCKS}{base_id}/")
        return {name: each for name, each in found.items() if is_part(name)}

    def with_parts(self, catalog: Catalog, bases: Iterable[Base]) -> Catalog:
        """Return the catalog with the missing parts of `bases` added to its `lost_parts`."""
        bases = list(bases)
        # For each backup that wrote shared objects, a bit mask of the numbers that are in use.
        needed: dict[str, int] = {}
        for needs in (each.needs for each in bases if each.format >= SHARING_FORMAT):
            for owner, each in needs.items():
                needed[owner] = needed.get(owner, 0) | each.bits

        def missing_blocks(owner: str) -> set[str]:
            names = {part_name(owner, n, SHARING_FORMAT) for n in Shared.numbers_in(needed[owner])}
            return names - self.blocks_of(owner).keys()

        def missing_parts(base: Base) -> set[str]:
            return set(base.part_names) - self.parts_of(base.id, base.format).keys()

        lost = catalog.lost_parts.union(
            *in_order(missing_parts, (each for each in bases if each.format < SHARING_FORMAT)),
            *in_order(missing_blocks, needed, SMALL_REQUESTS),
        )
        return replace(catalog, lost_parts=lost)

    def manifest_names(self) -> set[str]:
        return {name for name in self._list_base_folder() if name.endswith(".manifest")}

    def _newest_head(
        self, names: Iterable[str], before: float
    ) -> tuple[Head | None, dict[str, str]]:
        """Read the newest head of an epoch below `before`.

        Returns the head, or None if there is none or both copies are unreadable, and the error of
        the first copy by its name. An older head is no substitute: it would bring back log that a
        failover discarded.
        """
        epochs = (writer_of(each) for each in names if each.startswith(HEADS))
        if not (epoch := max((each for each in epochs if each < before), default=0)):
            return None, {}
        name = f"{HEADS}{epoch:012d}"
        try:
            return self.load(name, Head), {}
        except (Corrupt, NotFound) as error:
            with suppress(Corrupt, NotFound):
                return self.load(name + SPARE, Head), {name: error.what}
            return None, {name: error.what}

    def _catalog(self, before: float) -> Catalog:
        """List the archive once, with the requests running in parallel."""
        self._check_not_replaced()
        storage = self.storage
        bases = spawn(self._list_bases)
        folders = spawn(partial(storage.folders, PARTS))
        others = [spawn(partial(storage.list, each)) for each in (VERIFIED, DAMAGED, STAGING, PINS)]
        objects = storage.list(HEADS)
        head, unreadable = self._newest_head(objects, before)
        # The rest is listed after the head was read, so that it has all that the head mentions.
        for listing in (*in_order(storage.list, (LOGS, KEYS)), *(e.result() for e in others)):
            objects |= listing
        listed, manifests, errors = bases.result()
        objects |= {name: each for name, each in listed.items() if not is_part(name)}
        newest = max((each for each in map(writer_of, objects) if each < before), default=0)
        if not newest:
            raise EmptyArchive(
                f"the archive {storage.url} is empty", hint="Wait for the first backup."
            )
        # The last primary that wrote anything has no readable head, so infer one from its objects.
        if head is None or newest > head.epoch:
            name = f"{HEADS}{newest:012d}"
            unreadable = {name: f"{name} and its spare copy are damaged or missing"}
            if (head := rebuilt_head(newest, objects, manifests)) is None:
                raise damaged(name, "it is missing")
        # The ids of all backups that have left a trace, including those without a manifest.
        uploads = {*folders.result(), *(base_id_of(each) for each in listed if is_part(each))}
        uploads |= {base_id_of(each) for each in objects if each.startswith(PINS)} - {""}
        errors |= unreadable | self._label_problems
        return Catalog(head, objects, manifests, errors, before, frozenset(uploads))

    def _list_base_folder(self) -> dict[str, Stored]:
        """List the manifests in `base/`, and as few other objects as possible.

        Format 1 keeps the parts beside the manifests, so the listing jumps over them. A part's name
        ends in digits, and ":" sorts after those but before "manifest".
        """
        return self.storage.list(
            BASES, skip=lambda name: f"{BASES}{base_id_of(name)}.:" if is_part(name) else ""
        )

    def _list_bases(self) -> tuple[dict[str, Stored], list[Base], dict[str, str]]:
        """Return the folder's listing, the readable manifests, and the others' errors by name."""
        listed = self._list_base_folder()
        keys = [each for each in listed.items() if each[0].endswith(".manifest")]
        loaded = dict(zip(keys, in_order(self._manifest, keys, SMALL_REQUESTS), strict=True))
        self._manifests = {key: each for key, each in loaded.items() if isinstance(each, Base)}
        errors = {key[0]: each for key, each in loaded.items() if isinstance(each, str)}
        manifests = [each for each in loaded.values() if isinstance(each, Base)]
        return listed, [_with_size(each, listed) for each in manifests], errors

    def _manifest(self, key: tuple[str, Stored]) -> Base | str:
        """Return a manifest, from the cache if it is unchanged, or else why it cannot be read."""
        try:
            return self._manifests.get(key) or self.load_manifest(key[0])
        except (Corrupt, NotFound) as error:
            return error.what


def _with_size(base: Base, listed: Mapping[str, Stored]) -> Base:
    """Estimate the size that release 0.2.0 did not record, from the parts that were listed."""
    if base.stored_bytes:
        return base
    names = map(base.part_name, range(min(base.parts, len(listed))))
    sizes = [listed[name].size_bytes for name in names if name in listed]
    return msgspec.structs.replace(base, stored_bytes=sum(sizes) * base.parts // max(len(sizes), 1))
