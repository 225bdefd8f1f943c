"""Which files and sections `primacy deploy` sends to a host that already has some."""

import pytest
from tests.unit.deploy.empty_hosts import TEXT, empty

from primacy.config.named_files import NamedFile
from primacy.deploy.facts import FileState
from primacy.deploy.files import FilePlan, new_sections, plan_files

CREDENTIALS = NamedFile("backup.credentials_file", "s3.env", is_replaceable=True)
KEY = NamedFile("backup.key_file", "backup.key")
OUTSIDE = NamedFile("backup.key_file", "../backup.key")
OLD, NEW = FileState("old", 100), FileState("new", 200)
BACKUP = f'{TEXT}[backup]\nurl = "/a"\nkey_file = "backup.key"\n'


@pytest.mark.parametrize(
    ("file", "ours", "theirs", "expected"),
    [
        (CREDENTIALS, OLD, None, FilePlan(copies=["s3.env"])),
        (CREDENTIALS, NEW, OLD, FilePlan(copies=["s3.env"])),
        (CREDENTIALS, OLD, NEW, FilePlan(kept=[CREDENTIALS])),
        (CREDENTIALS, NEW, NEW, FilePlan()),
        (CREDENTIALS, None, NEW, FilePlan()),
        (CREDENTIALS, None, None, FilePlan(missing=[CREDENTIALS])),
        (KEY, NEW, OLD, FilePlan(kept=[KEY])),
        (OUTSIDE, NEW, None, FilePlan(missing=[OUTSIDE])),
    ],
)
def test_only_missing_and_outdated_files_are_copied(file, ours, theirs, expected):
    facts = empty("a", config_text=BACKUP, files={file.name: theirs} if theirs else {})
    assert plan_files([file], {file.name: ours} if ours else {}, facts) == expected


@pytest.mark.parametrize(
    ("theirs", "ours", "sections"),
    [
        (TEXT, BACKUP, ["backup"]),
        (BACKUP, f'{BACKUP}[notify]\nwebhook_file = "hook"', ["notify"]),
        (BACKUP, f'{TEXT}[notify]\nwebhook_file = "hook"', []),
        (BACKUP, BACKUP.replace("/a", "/b"), []),
        (TEXT, f"{BACKUP}[router]\nhold_s = 1", []),
    ],
)
def test_outdated_file_cannot_undo_a_setting(theirs, ours, sections):
    facts = empty("a", config_text=theirs, files={"primacy.toml": FileState("", 150)})
    assert new_sections(ours, {"primacy.toml": NEW}, facts, is_upgrade=False) == sections
    assert new_sections(ours, {"primacy.toml": OLD}, facts, is_upgrade=False) == []


@pytest.mark.parametrize(
    ("added", "is_upgrade", "sections"),
    [
        ('direct_clients = ["10.0.0.0/8"]', True, ["router"]),
        ('direct_clients = ["10.0.0.0/8"]', False, []),
        ('direct_clients = ["10.0.0.0/8"]\nhold_s = 1', True, []),
    ],
)
def test_upgrade_brings_the_keys_that_the_hosts_cannot_apply_yet(added, is_upgrade, sections):
    facts = empty("a", config_text=TEXT, files={"primacy.toml": FileState("", 150)})
    ours = f"{TEXT}[router]\n{added}"
    assert new_sections(ours, {"primacy.toml": NEW}, facts, is_upgrade=is_upgrade) == sections


@pytest.mark.parametrize(
    ("url", "is_upgrade", "sections"),
    [
        ("etcd://h?tls=true&accept_lost_leases=true", True, ["store"]),
        ("etcd://h?accept_lost_leases=true&tls=true", True, ["store"]),
        ("etcd://h?tls=true&accept_lost_leases=true", False, []),
        ("etcd://other?tls=true&accept_lost_leases=true", True, []),
        ("etcd://h?accept_lost_leases=true", True, []),
    ],
)
def test_upgrade_brings_the_acceptance_of_an_old_etcd_but_no_other_url(url, is_upgrade, sections):
    theirs, ours = (f'{TEXT}[store]\nurl = "{each}"' for each in ("etcd://h?tls=true", url))
    facts = empty("a", config_text=theirs, files={"primacy.toml": FileState("", 150)})
    assert new_sections(ours, {"primacy.toml": NEW}, facts, is_upgrade=is_upgrade) == sections
