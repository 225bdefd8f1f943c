"""Keeps the pruning of shared blocks from harming a backup that is being taken. All calls block.

A new backup uses its parent's blocks long before its own manifest says so. A *pin* is an object
that names them meanwhile. A *collection* deletes the blocks that no pin and no manifest needs.
There is no lock, and any process may stall or die between two requests.

The *parent* is the earlier backup whose unchanged blocks a new one shares. A backup's *manifest*
describes it and is written last. Its *layers* are the objects in `blocks/` with its new blocks. A
*pruner* is the process that deletes old backups.

The protocol asks little of the storage: a listing need only show the objects that exist throughout
it. An uploader takes these steps:

1. It writes `pins/ID`, which lists its parent's objects in the form of a manifest's `shared`, and
   also protects its own.
2. It deletes `pins/collection.token`, which stops any collection that might have missed the pin.
3. It checks that its parent's manifest still exists. If not, it shares nothing.
4. It writes its layers, its index and its manifest. Meanwhile it rewrites `pins/ID.alive` every
   hour.
5. It checks that its pin still exists. If so, it writes `verified/ID.shareable` and deletes the
   pin. If not, it deletes its manifest and fails.

A pruner first writes `pins/collection.due`, so that a later one finishes its work. It then deletes
the expired manifests, and the pins that have shown no progress for a day. After that it collects
the garbage:

1. It writes a random value to `pins/collection.token`.
2. It reads all pins, and then all manifests of all histories. It stops if one is damaged.
3. It lists the objects in `blocks/` that none of them needs.
4. If the token still has its value, it deletes those objects.

A collection thus either sees a pin, or gives up, or has finished reading before that backup checks
for its parent.

No later backup can come to need the deleted objects, because a backup uses only what its parent
uses. The deletion is therefore harmless however late it arrives, as from a deposed primary. An
uploader that loses its pin and dies in step 5 can leave a manifest with missing objects. That
backup was never reported as taken, is no one's parent, and is reported as damaged.
"""

import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import (
    BASES,
    BLOCKS,
    PINS,
    SHAREABLE,
    SHARING_FORMAT,
    VERIFIED,
    Base,
    Shared,
    base_id_of,
    number_of,
)
from primacy.backup.parallel import SMALL_REQUESTS, in_order
from primacy.backup.storage import Stored
from primacy.clock import SystemClock
from primacy.engines.seed import Report
from primacy.errors import Conflict, Corrupt, NotFound

DUE = PINS + "collection.due"
"""Says that there may be blocks which nothing needs."""
TOKEN = PINS + "collection.token"
"""Written by a collection before it lists the pins, and deleted by each new backup."""
ALIVE = ".alive"
ALIVE_EVERY_S = 3600.0

_CLOCK = SystemClock()

Needs = dict[str, Shared]
"""The objects that a backup uses, by the id of the backup that wrote them."""


class Pin:
    """Protects all objects of one upload, and those of its parent."""

    def __init__(self, archive: Archive, base_id: str) -> None:
        self._archive = archive
        self._name = PINS + base_id
        self._shown_s = _CLOCK.now_s()

    def take(self, parent: Base | None) -> bool:
        """Take an uploader's steps 1 to 3, and return whether the parent's objects may be used."""
        storage = self._archive.storage
        self._archive.write(self._name, [msgspec.json.encode(parent.needs if parent else {})])
        storage.delete(TOKEN)
        return parent is not None and storage.exists(parent.name)

    def show_progress(self) -> None:
        """Rewrite `pins/ID.alive` if that is due, so that the pin does not expire.

        The pin itself is never written again, since that would undo its removal by a pruner.
        """
        if _CLOCK.now_s() - self._shown_s > ALIVE_EVERY_S:
            self._shown_s = _CLOCK.now_s()
            self._archive.write(self._name + ALIVE, [])


def publish(archive: Archive, base: Base) -> None:
    """Save a manifest. Raises `Conflict` if the upload has been given up as abandoned."""
    storage, pin = archive.storage, PINS + base.id
    if base.format < SHARING_FORMAT:
        archive.save(base)
        return
    if storage.exists(pin):
        archive.save(base)
        if storage.exists(pin):  # A pruner may have removed it while the manifest was written.
            archive.write(VERIFIED + base.id + SHAREABLE, [])
            storage.delete_all([pin, pin + ALIVE])
            return
    archive.write(DUE, [])
    storage.delete(base.name)
    raise Conflict(f"the upload of backup {base.id} was given up", hint="It is taken again.")


def expired_pins(objects: Mapping[str, Stored], before_s: float) -> list[str]:
    """The objects of the pins whose upload has shown no progress since `before_s`."""
    # A name that belongs to no backup, such as `TOKEN`, has no owner.
    owners = {name: base_id_of(name) for name in objects if name.startswith(PINS)}
    alive = {owner for name, owner in owners.items() if objects[name].modified_s >= before_s}
    return [name for name, owner in owners.items() if owner and owner not in alive]


def collect(archive: Archive, report: Report = lambda _: None) -> dict[str, Stored]:
    """Delete and return the objects in `blocks/` that no backup needs or can come to need."""
    storage, token = archive.storage, secrets.token_hex(16).encode()
    archive.write(TOKEN, [token])
    pinned = _pins(archive)
    unused = garbage(archive, pinned, _manifests(archive))
    with suppress(NotFound):
        if b"".join(archive.read(TOKEN)) == token:
            storage.delete_all(
                unused, lambda done: report(f"deleted {done} of {len(unused)} objects")
            )
            # A pin may have held blocks back, so a later collection stays due.
            storage.delete_all([TOKEN] if pinned else [TOKEN, DUE])
            return unused
    return {}  # A backup or another collection has begun. `DUE` has this tried again.


def forecast(archive: Archive, deleted: Iterable[str]) -> dict[str, Stored]:
    """Return what `collect` would delete after these manifests and pins."""
    gone = set(deleted)
    pinned = {owner: needs for owner, needs in _pins(archive).items() if PINS + owner not in gone}
    return garbage(archive, pinned, _manifests(archive, gone))


def garbage(
    archive: Archive, pinned: Mapping[str, Needs], manifests: Iterable[Base]
) -> dict[str, Stored]:
    """Return the objects in `blocks/` that none of these pins and manifests needs.

    An object's *owner* is the backup that wrote it. An owner that still has a pin or a manifest
    keeps all its objects. Of any other owner, only those are kept that another backup shares.
    """
    holders = {**pinned, **{each.id: each.shared for each in manifests}}
    # For each owner, a bit mask of the numbers of its objects that are in use.
    needed: dict[str, int] = {}
    for needs in (*pinned.values(), *holders.values()):
        for owner, shared in needs.items():
            needed[owner] = needed.get(owner, 0) | shared.bits
    owners = sorted(set(archive.storage.folders(BLOCKS)) - holders.keys())
    unneeded: dict[str, Stored] = {}
    for owner, listed in zip(owners, in_order(archive.blocks_of, owners), strict=True):
        kept = set(Shared.numbers_in(needed.get(owner, 0)))
        unneeded |= {name: each for name, each in listed.items() if number_of(name) not in kept}
    return unneeded


def _pins(archive: Archive) -> dict[str, Needs]:
    """Read what each pin protects, by the id of its backup."""
    found = {}
    for name in archive.storage.list(PINS):
        if (owner := base_id_of(name)) and name == PINS + owner:
            with suppress(NotFound):  # Its manifest, if it has one, is listed afterwards.
                found[owner] = archive.load(name, Needs)
    return found


def _manifests(archive: Archive, gone: Iterable[str] = ()) -> list[Base]:
    """Read the manifests of all histories, except those named in `gone`.

    Raises `Corrupt` if one is damaged, because nobody knows which blocks that backup needs.
    """

    def load(name: str) -> Base | None:
        try:
            return archive.load_manifest(name)
        except NotFound:
            return None
        except Corrupt as error:
            hint = f"No shared block is deleted until it is repaired or removed from {BASES}."
            raise Corrupt(error.what, hint=hint) from error

    names = sorted(archive.manifest_names() - set(gone))
    return list(filter(None, in_order(load, names, SMALL_REQUESTS)))
