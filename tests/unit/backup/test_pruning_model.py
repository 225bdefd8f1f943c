"""A seeded model of an archive: real uploaders, pruners and readers take turns between requests.

Any of them may stall for long or die, and a listing is not atomic. The model has to find each
planted bug, which shows that it reaches the schedules that matter.
"""

import io
import itertools
import random
from collections import deque
from contextlib import suppress
from types import SimpleNamespace

import greenlet
import pytest
from tests.unit.backup.given import Primary, contents, upload_shared

from primacy.backup import parallel, pins, retention, splitting
from primacy.backup.archive import Archive, create_label
from primacy.backup.catalog import BASES, BLOCKS, PINS, SHAREABLE, VERIFIED
from primacy.backup.directory import Stored
from primacy.backup.downloading import LostPart
from primacy.backup.location import parse_location
from primacy.backup.storage import Storage
from primacy.backup.uploading import remove_unfinished
from primacy.errors import Conflict, Corrupt, NotFound

BLOCK_BYTES = 512
FAR_S = 1e12


class Died(BaseException):
    pass


class Harmed(AssertionError):
    pass


class Bucket:
    """A backend of `Storage` for one process, which yields to the scheduler at each request."""

    def __init__(self, model):
        self.model, self.objects, self.is_dead = model, model.objects, False

    def request(self):
        if not self.is_dead and greenlet.getcurrent().parent is not None:
            greenlet.getcurrent().parent.switch()
        if self.is_dead:
            raise Died

    def is_transient(self, _):
        return False

    def pages(self, prefix, after, _):
        """Looks at the names in an arbitrary order, and misses those that appear behind it."""
        salt, place, found = self.model.rng.random(), -1.0, {}
        is_slow = prefix in (PINS, "base/")
        self.request()
        while later := [
            (order, name)
            for name in self.objects
            if name.startswith(prefix) and name > after
            if (order := (self.model.order[name] + salt) % 1) > place
        ]:
            place, name = min(later)
            found[name] = Stored(len(self.objects[name]), 0.0)
            if is_slow:
                self.request()
        yield found

    def folders(self, prefix, _):
        self.request()
        return sorted({name.split("/")[1] for name in self.objects if name.startswith(prefix)})

    def head_of(self, name, count, _):
        self.request()
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name][:count]

    def stat(self, name, _):
        return Stored(len(self.head_of(name, None, 0)), 0.0)

    def get(self, name, file, _):
        file.write(self.head_of(name, None, 0))

    def put(self, name, file, _, *, replace):
        self.request()
        self.objects[name] = file.read()
        self.model.order[name] = self.model.order.get(name) or self.model.rng.random()
        self.model.check()

    def delete(self, names, _):
        for name in names:
            self.request()
            self.objects.pop(name, None)
            self.model.check()


class Model:
    def __init__(self, seed):
        self.rng, self.objects, self.order = random.Random(seed), {}, {}
        self.taken, self.begun, self.numbers = {}, [], itertools.count()
        self.data = bytearray(self.rng.randbytes(4 * BLOCK_BYTES))
        create_label(self.storage(), "", "shop", "sqlite", "first")
        self.archive = Archive(self.storage())
        self.primary = Primary(self.archive)

    def storage(self):
        storage = Storage(parse_location("s3://model/archive"), {})
        storage.bucket = vars(storage)["_backend"] = Bucket(self)
        return storage

    def counted(self):
        """The backups whose uploader has found them complete, and that are not pruned."""
        return [
            (base, data, names)
            for base, data, names in self.taken.values()
            if {base.name, VERIFIED + base.id + SHAREABLE} <= self.objects.keys()
        ]

    def check(self):
        for base, _, names in self.counted():
            if lost := names - self.objects.keys():
                raise Harmed(f"backup {base.id} has lost {sorted(lost)}")

    # ---- What a process does

    def back_up(self, archive):
        self.data[self.rng.randrange(len(self.data))] ^= 1
        data, base_id = bytes(self.data), f"20260101T000000Z-{next(self.numbers):04d}"
        self.begun.append(base_id)
        with suppress(Conflict, Corrupt, NotFound):  # Its pin has been removed.
            base = upload_shared(archive, self.primary, data, base_id, node=self.rng.choice("ab"))
            self.taken[base_id] = base, data, set(base.part_names)
            pins.publish(archive, base)

    def prune(self, archive):
        """With the later time, the pin of every upload that is running has expired."""
        with suppress(Corrupt, NotFound):  # Another pruner has deleted what it checks.
            retention.prune(archive, archive.catalog(), FAR_S, self.rng.choice((0, 0, FAR_S)))

    def prune_any(self, archive):
        for base, _, _ in self.rng.sample(self.counted(), min(2, len(self.counted()))):
            archive.storage.delete(base.name)
        pins.collect(archive)

    def collect(self, archive):
        pins.collect(archive)

    def give_up(self, archive):
        for base_id in self.begun[-1:]:
            remove_unfinished(archive, base_id)

    def restore(self, archive):
        for base, data, _ in self.counted()[-1:]:
            try:
                is_right = contents(archive, base) == data
            except LostPart:
                is_right = base.name not in self.objects
            if not is_right:
                raise Harmed(f"backup {base.id} cannot be restored")

    # ---- The scheduler

    def start(self, work):
        storage = self.storage()

        def run():
            with suppress(Died):
                work(Archive(storage))

        return greenlet.greenlet(run), storage.bucket

    def run(self, turns):
        running = []
        try:
            for _ in range(turns):
                self.take_turn(running)
        finally:
            for process, bucket in running:
                bucket.is_dead = True
                process.switch()

    def take_turn(self, running):
        works = [self.back_up] * 4 + [self.prune, self.prune_any, self.collect] * 2
        if len(running) < 4:
            running.append(self.start(self.rng.choice([*works, self.give_up, self.restore])))
        process, bucket = chosen = self.rng.choice(running)
        bucket.is_dead = self.rng.random() < 0.03
        for _ in range(self.rng.choice((1, 2, 4, 8, 16, 32, 200))):
            process.switch()
            if process.dead:
                running.remove(chosen)
                return

    def finish(self):
        """Once all is quiet, one pruner leaves exactly what the remaining backups need."""
        for base, data, _ in self.counted():
            assert contents(self.archive, base) == data
        self.back_up(self.archive)
        self.archive.write(pins.DUE, [])
        retention.prune(self.archive, self.archive.catalog(), 0, FAR_S)
        needed = {name for each in self.archive.catalog().manifests for name in each.part_names}
        assert {name for name in self.objects if name.startswith((BLOCKS, PINS))} <= needed


@pytest.fixture(autouse=True)
def one_thread(monkeypatch):
    def thread(target, daemon):
        return SimpleNamespace(start=target)

    monkeypatch.setattr(parallel, "threading", SimpleNamespace(Thread=thread))
    monkeypatch.setattr("primacy.backup.storage.spool", io.BytesIO)
    monkeypatch.setattr(splitting, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(splitting, "SEGMENT_BYTES", 2 * BLOCK_BYTES)


@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 1000), marks=pytest.mark.soak)], ids=str
)
def test_pruning_harms_no_backup_and_leaves_no_garbage(seeds):
    for seed in seeds:
        model = Model(seed)
        model.run(150)
        model.finish()


def is_intact(model, base):
    with suppress(LostPart):
        return contents(Archive(model.storage()), base) == model.taken[base.id][1]
    return False


def prune_damaged_backups(seed):
    """Damage that nobody has noticed yet must not cost the last intact backup."""
    model = Model(seed)
    for _ in range(3):
        for _ in range(model.rng.randint(1, 4)):
            model.primary.write(1)
            model.back_up(model.archive)
        name = model.rng.choice(sorted(e for e in model.objects if e.startswith(BLOCKS)))
        model.objects[name] = model.objects[name][:-1]
        objects = dict(model.objects)
        intact = {base.id for base, _, _ in model.counted() if is_intact(model, base)}
        model.objects.clear()
        model.objects.update(objects)  # Reading has marked the damage.
        model.prune(model.archive)
        if intact and not intact & {base.id for base, _, _ in model.counted()}:
            raise Harmed(f"the intact backups {sorted(intact)} were deleted")


@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 1000), marks=pytest.mark.soak)], ids=str
)
def test_pruning_keeps_an_intact_backup(seeds):
    deque(map(prune_damaged_backups, seeds), maxlen=0)


def test_the_model_finds_a_check_that_skips_what_any_expiring_backup_shares(monkeypatch):
    monkeypatch.setattr(retention, "all", any, raising=False)
    with pytest.raises(Harmed):
        deque(map(prune_damaged_backups, range(400)), maxlen=0)


def parent_unchecked(monkeypatch):
    """Reading the time of the parent's manifest checks again that it exists, so both are undone."""
    take, stat = pins.Pin.take, Storage.stat
    monkeypatch.setattr(pins.Pin, "take", lambda pin, parent: take(pin, parent) or bool(parent))
    found = Stored(0, 0.0)
    monkeypatch.setattr(Storage, "stat", lambda s, n: found if n.startswith(BASES) else stat(s, n))


def collection_not_stopped(monkeypatch):
    delete = Storage.delete
    monkeypatch.setattr(Storage, "delete", lambda s, name: name == pins.TOKEN or delete(s, name))


def pin_unchecked(monkeypatch):
    exists = Storage.exists
    monkeypatch.setattr(Storage, "exists", lambda s, name: name[:5] == PINS or exists(s, name))


def manifests_listed_first(monkeypatch):
    list_pins, list_manifests = vars(pins)["_pins"], vars(pins)["_manifests"]

    def both(archive):
        archive.listed = list_manifests(archive)
        return list_pins(archive)

    monkeypatch.setattr(pins, "_pins", both)
    monkeypatch.setattr(pins, "_manifests", lambda archive: archive.listed)


@pytest.mark.soak_on(parent_unchecked, manifests_listed_first)
@pytest.mark.parametrize(
    "plant", [parent_unchecked, collection_not_stopped, pin_unchecked, manifests_listed_first]
)
def test_the_model_finds_a_planted_bug(monkeypatch, plant):
    plant(monkeypatch)
    with pytest.raises(Harmed):
        deque((Model(seed).run(150) for seed in range(400)), maxlen=0)
