"""What base backups share, what they add, and what happens when a shared object is damaged."""

import io
import os
import random
import time

import pytest
from tests.unit.backup.databases import SIZE_BYTES, Database
from tests.unit.backup.databases import database as database
from tests.unit.backup.given import Engine, contents, ignore, upload_shared

from primacy.backup import inspection, pins, retention, segments
from primacy.backup.archive import Archive, create_label
from primacy.backup.catalog import BLOCKS
from primacy.backup.directory import Directory
from primacy.backup.downloading import LostPart
from primacy.backup.location import parse_location
from primacy.backup.restoring import plan_restore
from primacy.backup.segments import Blocks, Layer, Segment, assembled
from primacy.backup.sharing import is_second_copy_due
from primacy.backup.splitting import BLOCK_BYTES, Cut
from primacy.backup.storage import Storage
from primacy.backup.uploading import remove_unfinished
from primacy.config.backup import Backup
from primacy.engines.archiving import Target
from primacy.errors import Conflict, Corrupt


def test_a_backup_adds_only_the_blocks_that_changed(archive, database):
    first, idle = database.backup(), database.backup()
    database.change(3, 40)
    database.data += database.rng.randbytes(BLOCK_BYTES)
    changed = database.backup()
    assert first.stored_bytes > SIZE_BYTES
    assert (idle.parts, idle.stored_bytes < 1000) == (1, True)
    assert 3 * BLOCK_BYTES < changed.stored_bytes < 3.5 * BLOCK_BYTES
    assert contents(archive, changed) == database.data
    stored = archive.storage.list()
    del stored["archive.json"]
    assert archive.catalog().stored_bytes == sum(each.size_bytes for each in stored.values())


@pytest.mark.parametrize("changes", [1, 12])
def test_reading_the_thirtieth_backup_is_bounded_and_any_other_can_go(archive, database, changes):
    taken = {}
    for _ in range(30):
        database.change(*(database.rng.randrange(64) for _ in range(changes)))
        base = database.backup()
        taken[base.id] = base, bytes(database.data)
    sizes = {name: each.size_bytes for name, each in archive.storage.list(BLOCKS).items()}
    assert len(base.part_names) <= 1 + 4 * segments.LAYERS_MAX
    assert sum(map(sizes.get, base.part_names)) < (segments.READ_FACTOR_MAX + 0.05) * SIZE_BYTES
    for ident in database.rng.sample(sorted(taken), 26):
        archive.storage.delete(taken.pop(ident)[0].name)
    pins.collect(archive)
    assert all(contents(archive, base) == data for base, data in taken.values())
    needed = {name for base, _ in taken.values() for name in base.part_names}
    assert archive.storage.list(BLOCKS).keys() == needed


def test_pruning_leaves_what_the_newest_backup_needs_as_the_dry_run_says(archive, database):
    for blocks in ((), range(16), (20,)):
        database.change(*blocks)
        base = database.backup()
    database.primary.write(1)
    forecast = retention.unneeded(archive, archive.catalog(), 1e9, time.time())
    assert database.prune() == forecast
    stored = archive.storage.list()
    assert {each for each in stored if each.startswith((BLOCKS, "pins/"))} == set(base.part_names)
    del stored["archive.json"]
    assert archive.catalog().stored_bytes == sum(each.size_bytes for each in stored.values())
    assert contents(archive, base) == database.data


def test_a_full_backup_is_taken_when_it_is_due_and_later_ones_descend_from_it(database):
    first, second = database.backup(node="a"), database.backup(node="b", full_every_s=2)
    third, fourth = database.backup(node="b", full_every_s=2), database.backup(node="a")
    assert [list(each.shared) for each in (second, third, fourth)] == [[first.id], [], [third.id]]


def test_new_cluster_always_has_two_backups_that_share_no_object(archive, database, monkeypatch):
    """A day is one second of the log here. Only the first day has a single backup."""
    settings = Backup()
    assert settings.keeps_two_copies
    assert not Backup(full_every_s=30 * 86_400).keeps_two_copies
    monkeypatch.setattr(retention, "DAY_S", 1)
    full_count = 0
    for day in range(30):
        is_due = is_second_copy_due(archive.catalog(), database.primary.wall_s() + 1, 1)
        base = database.backup(full_every_s=0 if is_due else settings.full_every_s / 86_400)
        full_count += not base.shared
        database.prune(*retention.period(archive.catalog(), settings.retention_days, 1e9))
        used_by_all = set.intersection(*(set(e.part_names) for e in archive.catalog().bases))
        assert bool(used_by_all) == (day == 0)
    assert (full_count, len(archive.catalog().bases)) == (6, 8)


def test_a_backup_of_the_same_node_is_preferred(database):
    database.backup(node="a")
    database.change(*range(60))
    own, data = database.backup(node="b"), bytes(database.data)
    database.change(*range(60))
    database.backup(node="a")
    database.data = data
    assert (base := database.backup(node="b")).parts == 1
    assert own.id in base.shared


@pytest.mark.parametrize("damage", ["lost", "shortened", "altered"])
def test_damage_names_the_backups_and_the_next_one_replaces_it(archive, database, tmp_path, damage):
    first, second = database.backup(), database.backup()
    name = first.part_name(2)
    stored = (tmp_path / name).read_bytes()
    archive.storage.delete(name)
    if damage != "lost":
        archive.storage.put(name, io.BytesIO(stored[:-50] + bytes(50) * (damage == "altered")))
    with pytest.raises(LostPart, match=name):
        contents(archive, second)
    affected = f"needed by backups {first.id}, {second.id}"
    if damage == "altered":  # Only reading it can show that.
        plan = plan_restore(archive.catalog(), Target())
        with pytest.raises(Corrupt, match=affected):
            inspection.verify(archive, plan, Engine(), None, ignore)
    third = database.backup()
    catalog = archive.catalog()
    assert catalog.problems == [f"{name} was found damaged or missing ({affected})"]
    assert (catalog.whole_bases, third.shared) == ([third], {})
    assert contents(archive, third) == database.data
    database.primary.write(1)
    database.prune()
    assert (archive.catalog().problems, archive.storage.list("damaged/")) == ([], {})


def flip_bit(path, at, *, written_s=None):
    """Without `written_s`, the storage does not notice the change."""
    written_s = written_s or path.stat().st_mtime
    stored = bytearray(path.read_bytes())
    stored[at] ^= 1
    path.write_bytes(stored)
    os.utime(path, (written_s, written_s))


def test_a_damaged_map_fails_one_attempt_only(archive, database, tmp_path):
    for name in database.backup().part_names[1:]:
        flip_bit(tmp_path / name, 40)
    database.change(0)
    with pytest.raises(Corrupt):
        database.backup()
    assert contents(archive, database.backup()) == database.data


@pytest.mark.parametrize("found_by", ["a restore", "its time of change"])
def test_an_altered_object_is_reported_and_not_shared(archive, database, tmp_path, found_by):
    first, second = database.backup(), database.backup()
    if found_by == "a restore":
        flip_bit(tmp_path / first.part_name(2), -100)
        with pytest.raises(LostPart):
            contents(archive, second)
    else:
        flip_bit(tmp_path / first.part_name(2), -100, written_s=time.time() + 5)
    assert contents(archive, database.backup()) == database.data
    assert second.id in archive.catalog().problems[0]


def test_a_wrong_block_under_a_valid_checksum_is_found(archive, database):
    base = database.backup()
    block_map, *frames = archive.read(name := base.part_name(1))
    archive.write(name, [block_map, frames[0][::-1], *frames[1:]])
    with pytest.raises(LostPart, match="does not match its hash"):
        contents(archive, base)


def test_the_spot_check_finds_that_a_lifecycle_rule_has_deleted_old_objects(archive, database):
    first, second = database.backup(), database.backup()
    database.primary.write(1)
    database.prune()
    archive.storage.delete(first.part_name(3))
    assert inspection.spot_check(archive, archive.catalog(), random.Random(1))
    assert second.id in archive.catalog().problems[0]
    assert not archive.catalog().reaches_end


def test_an_unreadable_manifest_stops_the_deletion_of_blocks(archive, database, tmp_path):
    first, second = database.backup(), database.backup()
    (tmp_path / second.name).write_bytes(b"damaged")
    archive.storage.delete(first.name)
    with pytest.raises(Corrupt, match=second.name):
        pins.collect(archive)
    assert contents(archive, second) == database.data


def test_removing_an_upload_spares_what_later_backups_use(archive, database):
    first, second = database.backup(), database.backup()
    database.change(0)
    unfinished = upload_shared(archive, database.primary, database.data)
    archive.storage.delete(first.name)
    for each in (first, unfinished):
        remove_unfinished(archive, each.id)
    assert archive.storage.list(BLOCKS).keys() == set(second.part_names)
    with pytest.raises(Conflict, match="given up"):
        pins.publish(archive, unfinished)
    assert archive.catalog().bases == [second]


def test_an_idle_backup_makes_few_requests_and_reads_no_blocks(database, monkeypatch):
    first, names = database.backup(), []
    for method in ("get", "head_of"):
        real = getattr(Directory, method)
        monkeypatch.setattr(Directory, method, lambda *a, real=real: names.append(a[1]) or real(*a))
    database.backup()
    assert [each for each in names if each.startswith(BLOCKS)] == [first.part_name(0)]


def test_encryption_hides_the_blocks_and_their_hashes(tmp_path):
    storage = Storage(parse_location(str(tmp_path)), {})
    create_label(storage, "a passphrase of some length", "shop", "sqlite", "first")
    database = Database(archive := Archive(storage, "a passphrase of some length"))
    database.backup()
    database.change(1)
    base = database.backup()
    stored = b"".join(each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())
    block = bytes(database.data[BLOCK_BYTES : 2 * BLOCK_BYTES])
    assert not [each for each in (block[:32], segments.hash_of(block)) if each in stored]
    assert contents(archive, base) == database.data


@pytest.mark.parametrize("blocks", [b"abc", b"aba"], ids=["distinct", "repeated"])
def test_every_block_is_checked_whether_or_not_its_frame_is_copied(blocks):
    data = bytearray(b"".join(bytes([each]) * BLOCK_BYTES for each in blocks))
    cut = Blocks(Cut(b"", data, [(0, 0)]))
    block_map, new = cut.new_layer({}, [])
    [frame] = map(bytes, cut.frames(new))
    segment = Segment(cut.digest, len(block_map), (Layer("owner", 1, len(frame), 0),))
    assert b"".join(assembled(segment, [[block_map, frame]])) == data
    assert b"".join(assembled(segment, [[block_map, frame + b"surplus"]])) == data
    for offset in range(1, len(frame), BLOCK_BYTES):
        with pytest.raises(Corrupt, match="does not match its hash"):
            assembled(segment, [[block_map, frame[:offset] + b"!" + frame[offset + 1 :]]])
