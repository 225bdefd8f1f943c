"""Which files `primacy deploy` sends to a host that already has some."""

import pytest
from tests.unit.deploy.empty_hosts import TEXT, empty

from primacy.config.named_files import NamedFile
from primacy.deploy.facts import FileState
from primacy.deploy.files import FilePlan, plan_files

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
