"""Restores that are interrupted, and archives that have lost objects."""

import random
import time

import msgspec
import pytest
from tests.unit.backup.given import START_S, Engine, Primary, ignore

from primacy.backup import inspection, retention
from primacy.backup.archive import LABEL, Archive
from primacy.backup.catalog import SPARE
from primacy.backup.keys import StoreCopy
from primacy.backup.restoring import partial_directory, plan_restore, restore_target
from primacy.backup.workspace import locked_directory, scratch_directory
from primacy.engines.archiving import Target
from primacy.errors import Conflict, Corrupt, Unavailable

LATEST = Target()


@pytest.fixture
def output(tmp_path_factory):
    return tmp_path_factory.mktemp("restore") / "out"


@pytest.fixture
def downloads(archive, monkeypatch):
    """The names that are requested. Those in `failing` raise."""
    download = archive.storage.download

    class Names(list):
        failing = ()

    def recorded(name, *arguments):
        if name in names.failing:
            raise Unavailable("the archive is down", hint="Wait.")
        names.append(name)
        download(name, *arguments)

    names = Names()
    monkeypatch.setattr(archive.storage, "download", recorded)
    return names


def restore(archive, output, target=LATEST, engine=None):
    return restore_target(archive, archive.catalog(), target, engine or Engine(), output, ignore)


def copy_keys(primary, second, revision):
    keys = StoreCopy(engine="sqlite", epoch=1, revision=revision, keys=[("k", b"%d" % second)])
    name = f"keys/{1:012}_{START_S + second}000000"
    primary.archive.write(name, [msgspec.json.encode(keys)])
    primary.archiver.newest_keys, primary.archiver.revision = name, revision
    primary.archiver.save_head()
    return name


def test_restore_continues_with_its_backup_and_reaches_the_new_end(
    archive, primary, output, downloads, small_parts
):
    base = primary.backup()
    primary.write(2)
    downloads.failing = [base.part_names[12]]
    with pytest.raises(Unavailable, match="again to continue"):
        restore(archive, output)
    assert not output.exists()
    primary.backup()
    primary.write(1)
    downloads.failing, copied = (), [each for each in downloads if each.startswith("log/")]
    downloads.clear()
    assert restore(archive, output).base == base
    assert list(output.read_bytes()) == primary.log
    assert copied
    assert not {*copied, *base.part_names[1:11]} & set(downloads)
    assert sorted(each.name for each in output.parent.iterdir()) == ["out", "out.store"]


@pytest.mark.parametrize(("sequence", "is_continued"), [(8, True), (None, True), (5, False)])
def test_interrupted_replay_continues_unless_it_has_passed_the_target(
    archive, primary, output, downloads, sequence, is_continued
):
    class Interrupted(Engine):
        def replay(self, *arguments):
            super().replay(*arguments)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore(archive, output, Target(8), Interrupted())
    downloads.clear()
    restore(archive, output, Target(sequence))
    assert list(output.read_bytes()) == primary.log[:sequence]
    assert any(each.startswith("parts/") for each in downloads) != is_continued


def test_two_restores_cannot_share_an_output(archive, primary, output):
    with locked_directory(partial_directory(output)), pytest.raises(Conflict):
        restore(archive, output)


def test_scratch_directory_of_a_killed_process_is_removed(tmp_path):
    (tmp_path / ".backup-old").mkdir()
    (tmp_path / ".backup-old/in-use").touch()
    with scratch_directory(tmp_path) as first, scratch_directory(tmp_path) as second:
        assert set(tmp_path.iterdir()) == {first, second}


@pytest.mark.parametrize("content", [b"damaged", None])
def test_any_object_that_the_data_does_not_need_can_be_lost(
    archive, primary, tmp_path, tmp_path_factory, content
):
    """With two base backups, only the log after the second one is needed."""
    primary.backup()
    copy_keys(primary, 1, 7)
    archive.save_label(LABEL + SPARE)
    needed = set(archive.storage.list())
    primary.write(2)
    needed = set(archive.storage.list()) - needed
    for name in archive.storage.list().keys() - needed:
        path, output = tmp_path / name, tmp_path_factory.mktemp("restore") / "out"
        data = path.read_bytes()
        path.write_bytes(content) if content else path.unlink()
        reopened = Archive(archive.storage)
        result = restore(reopened, output)
        assert list(output.read_bytes()) == primary.log
        assert result.keys.revision == 7
        if name in (LABEL, primary.archiver.head.name, *archive.catalog().bases[-1].part_names):
            assert name in str([result.point.warnings, reopened.catalog().problems])
        path.write_bytes(data)


def test_nearest_readable_copy_of_the_keys_is_used(archive, primary, output, tmp_path):
    copy_keys(primary, 1, 10)
    (tmp_path / copy_keys(primary, 2, 20)).write_bytes(b"damaged")
    result = restore(archive, output)
    assert (result.keys.keys, result.keys.revision) == ([("k", b"1")], 20)
    assert "keys/" in result.point.warnings[0]


def test_history_is_rebuilt_from_the_log_if_every_head_is_lost(archive, primary, output):
    second = Primary(archive, 2, primary.log[:-4])
    second.write(2, 2)
    primary.write(20)
    primary.backup()
    archive.storage.delete_all(archive.storage.list("head/"))
    restore(archive, output)
    assert list(output.read_bytes()) == second.log
    assert not retention.prune(archive, archive.catalog(), time.time(), time.time())
    third = Primary(archive, 3, second.log)
    third.write(1)
    restore(archive, output.with_name("later"))
    assert list(output.with_name("later").read_bytes()) == third.log
    assert not archive.catalog().problems


def test_backup_that_relies_on_the_log_keeps_it(archive, primary, output, tmp_path):
    base = primary.backup(archived=4)
    primary.write(2)
    retention.prune(archive, archive.catalog(), time.time(), time.time())
    assert archive.catalog().bases == [base]
    restore(archive, output, Target(base.sequence))
    assert list(output.read_bytes()) == primary.log[: base.sequence]
    archive.storage.delete(archive.catalog().logs_after(4)[0].name)
    assert not archive.catalog().whole_bases
    with pytest.raises(Corrupt, match=f"the log that base backup {base.id} needs"):
        plan_restore(archive.catalog(), LATEST)


@pytest.mark.parametrize("pattern", ["parts/*/*", "log/*"])
def test_damage_that_a_verification_finds_is_reported_until_it_is_repaired(
    archive, primary, tmp_path, output, pattern
):
    path = max(tmp_path.glob(pattern))
    data = path.read_bytes()
    path.write_bytes(b"damaged")
    with pytest.raises(Corrupt):
        inspection.verify(
            archive, plan_restore(archive.catalog(), LATEST), Engine(), output.parent, ignore
        )
    assert not inspection.spot_check(archive, archive.catalog(), random.Random(1))
    assert path.name in archive.catalog().problems[0]
    assert not archive.catalog().reaches_end
    path.write_bytes(data)
    assert inspection.spot_check(archive, archive.catalog(), random.Random(1))
    assert (archive.catalog().problems, archive.catalog().reaches_end) == ([], True)


def test_spot_check_notices_a_deleted_part(archive, primary, small_parts):
    base = primary.backup()
    archive.storage.delete(base.part_names[7])
    assert inspection.spot_check(archive, archive.catalog(), random.Random(1))
    assert base not in archive.catalog().whole_bases


def test_discarded_history_stays_restorable_for_the_retention_period(archive, primary, output):
    second = Primary(archive, 5, first_epoch=5)
    assert not retention.prune(archive, archive.catalog(), time.time(), time.time())
    second.backup()
    second.write(2)
    third = Primary(archive, 6, second.log)
    third.write(1)
    retention.prune(archive, archive.catalog(), START_S + 1, time.time() + 1e6)
    (old,) = archive.discarded(archive.catalog())
    restore_target(archive, old, LATEST, Engine(), output, ignore)
    assert list(output.read_bytes()) == primary.log
    retention.prune(archive, archive.catalog(), time.time(), time.time())
    assert not list(archive.discarded(archive.catalog()))
    assert len(archive.storage.list("parts/")) == 1
    restore(archive, output.with_name("new"))
    assert list(output.with_name("new").read_bytes()) == third.log


def test_verification_covers_a_discarded_history(archive, primary, output, tmp_path):
    path = max(tmp_path.glob("log/*"))
    Primary(archive, 5, first_epoch=5).backup()
    plan = plan_restore(archive.catalog(), LATEST)
    inspection.verify(archive, plan, Engine(), output.parent, ignore)
    path.write_bytes(b"damaged")
    with pytest.raises(Corrupt, match=path.name):
        inspection.verify(archive, plan, Engine(), output.parent, ignore)


def test_damaged_log_names_the_last_point_before_it(archive, primary, output, tmp_path):
    max(tmp_path.glob("log/*")).write_bytes(b"damaged")
    with pytest.raises(Corrupt, match="--to-position 1/7"):
        restore(archive, output)
