"""The archive on a directory, with an engine whose log has one byte for each position."""

import io
import random
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from tests.unit.backup.given import START_S, Engine, Primary, ignore, restored

from primacy.backup import retention
from primacy.backup.archive import Archive, check_owner, create_label, read_label
from primacy.backup.catalog import SPARE
from primacy.backup.envelope import FRAME_BYTES, Envelope
from primacy.backup.keys import StoreCopy
from primacy.backup.location import parse_location
from primacy.backup.restoring import check_position, plan_restore, restore
from primacy.backup.storage import Storage
from primacy.engines.archiving import LogPoint, Target
from primacy.errors import Conflict, Corrupt, NotFound, Rejected


@pytest.mark.parametrize("seed", range(12))
def test_restores_follow_the_newest_history_whatever_deposed_primaries_do(archive, primary, seed):
    rng, primaries = random.Random(seed), [primary]
    for _ in range(40):
        actor = rng.choice(primaries[-3:])
        match rng.randrange(7):
            case 0:
                kept = actor.log[: max(1, len(actor.log) - rng.randrange(6))]
                primaries.append(Primary(archive, len(primaries) + 1, kept))
            case 1:
                actor.backup(format=rng.choice((1, 2)))
            case 2:
                retention.merge_logs(archive, archive.catalog(), time.time())
            case 3:
                retention.prune(archive, archive.catalog(), 0, time.time() + 100)
            case _:
                actor.write(rng.randint(1, 4), saves_head=rng.random() < 0.5)
    primaries[-1].write(1)
    log, catalog = primaries[-1].log, archive.catalog()
    assert (len(catalog.ranges), catalog.problems) == (1, [])
    for base in catalog.bases:
        assert restored(archive, catalog=catalog, base=base.id) == log
    for sequence in range(1, len(log)):
        assert restored(archive, sequence, catalog=catalog) == log[:sequence]


def test_base_backup_counts_only_when_acknowledged_and_not_discarded(archive, primary):
    primary.log.append(1)
    base = primary.backup()
    assert base not in archive.catalog().bases
    primary.write(0)
    assert base in archive.catalog().bases
    Primary(archive, 2, primary.log[:-1]).write(5)
    assert base not in archive.catalog().bases
    with pytest.raises(Rejected, match="discarded"):
        check_position(archive.catalog(), base.info.position)


def test_other_clusters_and_older_epochs_are_refused(archive, primary):
    create_label(archive.storage, "", "shop", "sqlite", "second")
    with pytest.raises(Rejected, match="another cluster"):
        check_owner(read_label(archive.storage), "second", "")
    Primary(archive, 2, primary.log)
    for epoch, claims in [(1, {}), (2, {2: "id:copy"}), (3, {2: "id:copy"})]:
        with pytest.raises(Conflict, match="taken over"):
            Primary(archive, epoch, primary.log, claims)


def test_old_disk_snapshot_cannot_discard_the_archived_log(archive, primary):
    snapshot, taken_s = list(primary.log), archive.catalog().end_s
    primary.write(500)
    with pytest.raises(Conflict, match="rolled-back"):
        Primary(archive, 2, snapshot, archived_s=taken_s)
    assert restored(archive) == primary.log
    Primary(archive, 2, snapshot, {2: "recovered:x"}, archived_s=taken_s)
    assert restored(archive) == snapshot


def test_copy_that_is_seconds_old_cannot_discard_the_archived_log(archive, primary):
    snapshot, taken_s = list(primary.log), archive.catalog().end_s
    primary.write(2, 2, saves_head=False)
    with pytest.raises(Conflict, match="commits that this cluster lacks"):
        Primary(archive, 2, snapshot, archived_s=taken_s, lossy_epoch=1)
    assert restored(archive) == primary.log
    Primary(archive, 2, snapshot, archived_s=taken_s, lossy_epoch=2)
    assert restored(archive) == snapshot


def test_failover_may_cut_the_last_archived_object(archive, primary):
    """PostgreSQL's replicas acknowledge the beginning of a record that a promotion drops."""
    primary.write(2, 2)
    successor = Primary(archive, 2, primary.log[:-1], lossy_epoch=0)
    assert archive.catalog().head.epoch == successor.epoch


@pytest.mark.parametrize(("target", "value"), [(Target(), b"2"), (Target(5), b"-1")])
def test_long_restore_survives_the_thinning_of_keys(archive, primary, tmp_path, target, value):
    def copy_keys(second):
        keys = StoreCopy(engine="sqlite", epoch=1, revision=1, keys=[("k", b"%d" % second)])
        archive.write(f"keys/{1:012}_{START_S + second}000000", [msgspec.json.encode(keys)])

    def replay_for_hours(_info, _chunks, _target, output, _report):
        copy_keys(60)
        assert retention.prune(archive, archive.catalog(), 0, START_S + 7200)
        output.touch()
        return LogPoint(primary.end, START_S + 5)

    copy_keys(-1)
    copy_keys(2)
    plan = plan_restore(archive.catalog(), target)
    engine = SimpleNamespace(
        unpack=Engine().unpack, can_continue=Engine().can_continue, replay=replay_for_hours
    )
    assert restore(archive, plan, engine, tmp_path / "out", ignore)[1].keys == [("k", value)]


def test_loss_of_the_newest_keys_or_of_a_whole_epoch_is_noticed(archive, primary):
    second = Primary(archive, 2, primary.log)
    name = second.archiver.newest_keys = "keys/000000000002_7000"
    second.archiver.save_head()
    assert name in archive.catalog().missing_keys[0]
    archive.write(name, [b"{}"])
    assert not archive.catalog().missing_keys
    archive.storage.delete(second.archiver.head.name)
    archive.storage.delete(second.archiver.head.name + SPARE)
    assert restored(archive) == primary.log
    assert "head/000000000002" in archive.catalog().restore_warnings[0]


@pytest.mark.parametrize("damage", [lambda path: path.write_bytes(b"x"), Path.unlink])
def test_spare_head_allows_restores_and_failovers(archive, primary, tmp_path, damage):
    second = Primary(archive, 2, primary.log[:-4])
    second.write(2, 2)
    primary.write(20)
    primary.backup()
    retention.prune(archive, archive.catalog(), time.time() + 1e6, time.time() + 1e6)
    name = second.archiver.head.name
    assert archive.storage.list("head/").keys() == {name, name + SPARE}
    damage(tmp_path / name)
    assert restored(archive) == second.log
    assert name in archive.catalog().problems[0]
    assert name in archive.catalog().restore_warnings[0]
    third = Primary(archive, 3, second.log)
    third.write(1)
    assert (restored(archive), archive.catalog().problems) == (third.log, [])


@pytest.mark.parametrize("suffix", ["base/*.manifest", "parts/*/*"])
def test_pruning_leaves_an_incomplete_backup_repairable(archive, primary, tmp_path, suffix):
    (path,) = tmp_path.glob(suffix)
    primary.backup()
    moved = path.rename(tmp_path / "moved")
    with suppress(NotFound):
        retention.prune(archive, archive.catalog(), START_S + 2, time.time())
    path.parent.mkdir(exist_ok=True)
    moved.rename(path)
    assert restored(archive, 2) == [1, 1]


def test_damage_neither_stops_merging_nor_outlives_the_retention(archive, primary, tmp_path):
    for directory in ("base", "log"):
        max((tmp_path / directory).iterdir()).write_bytes(b"x")
    primary.write(retention.WINDOW_S, 1, 1)
    primary.backup()
    with pytest.raises(Corrupt):
        retention.merge_logs(archive, archive.catalog(), time.time())
    assert archive.catalog().logs[-1].after.sequence == 10
    retention.prune(archive, archive.catalog(), time.time(), time.time())
    assert not archive.catalog().problems


def test_every_missing_or_damaged_object_is_named(archive, primary, tmp_path):
    for name in archive.storage.list().keys() - {"archive.json", *archive.storage.list("head/")}:
        data = (tmp_path / name).read_bytes()
        (tmp_path / name).write_bytes(data[:-25] + bytes([data[-25] ^ 1]) + data[-24:])
        with pytest.raises(Rejected, match=name):
            restored(archive)
        (tmp_path / name).unlink()
        with pytest.raises(Rejected, match=name.split("/")[0] + "/"):
            restored(archive)
        (tmp_path / name).write_bytes(data)
    assert restored(archive) == primary.log


@pytest.mark.parametrize("target", [Target(0), Target(11), Target(None, 1), Target(None, 6010.1)])
def test_target_outside_the_range_is_refused(archive, primary, target):
    with pytest.raises(Rejected, match=r"target is (before|after).*1/1\).*1/10\)"):
        plan_restore(archive.catalog(), target)


def test_purged_log_splits_the_range(archive, primary):
    primary.log += [1] * 5
    primary.archiver.skip_to(primary.end)
    primary.write(1)
    with pytest.raises(Corrupt, match="1/10 to 1/15 was purged"):
        restored(archive)
    primary.backup()
    primary.write(2)
    catalog = archive.catalog()
    assert [(each.base.sequence, each.last.sequence) for each in catalog.ranges] == [
        (1, 10),
        (16, 18),
    ]
    assert not catalog.problems


def test_pruning_keeps_every_point_after_the_cutoff(archive, primary, tmp_path):
    (tmp_path / "base/notes.txt").touch()
    for _ in range(3):
        primary.backup()
        primary.write(2, 2)
    for cutoff in range(1, len(primary.log) + 1):
        retention.prune(archive, archive.catalog(), START_S + cutoff, time.time() + 1e6)
        assert restored(archive, cutoff) == primary.log[:cutoff]
    assert [len(archive.storage.list(each)) for each in ("base/", "parts/", "log/")] == [2, 1, 3]


def test_pruning_keeps_the_older_backup_if_the_newer_is_damaged(archive, primary, tmp_path):
    (tmp_path / primary.backup().part_names[0]).write_bytes(b"x")
    with pytest.raises(Corrupt):
        retention.prune(archive, archive.catalog(), time.time(), time.time())
    assert restored(archive, 9) == [1] * 9


def test_restore_survives_a_concurrent_merge(archive, primary):
    listed = archive.catalog()
    retention.merge_logs(archive, listed, time.time())
    retention.prune(archive, archive.catalog(), 0, time.time() + 100)
    assert len(archive.storage.list("log/")) == 1
    assert restored(archive, catalog=listed) == primary.log


@pytest.mark.parametrize("passphrase", ["", "sixteen-characters"])
def test_envelope_detects_every_change(passphrase):
    envelope, large = Envelope("id", passphrase), random.Random(1).randbytes(2 * FRAME_BYTES + 1)
    encoded = b"".join(envelope.encode("x", [large]))
    assert b"".join(envelope.decode("x", io.BytesIO(encoded))) == large
    assert (large[:64] in encoded) != bool(passphrase)
    data = b"".join(envelope.encode("x", [b"one", b"two"]))
    changed = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    changed += [data[:at] for at in range(len(data))] + [data + b"\0"]
    for name, each in [("y", data), *(("x", each) for each in changed)]:
        with pytest.raises(Corrupt):
            list(envelope.decode(name, io.BytesIO(each)))


def test_a_missing_directory_may_be_mounted_on_another_machine(tmp_path):
    with pytest.raises(NotFound, match="there is no archive") as raised:
        Archive(Storage(parse_location(str(tmp_path / "unmounted")), {}))
    assert "on a machine that mounts this directory" in raised.value.hint


def test_primary_of_a_history_that_has_ended_cannot_use_an_adopted_claim(archive, primary):
    before = archive.storage.list()
    for epoch in (primary.epoch, primary.epoch + 1):
        with pytest.raises(Conflict, match="has ended"):
            Primary(archive, epoch, first_epoch=4)
    assert archive.storage.list() == before
