"""An archive in a directory."""

import pytest
from tests.unit.backup.given import Primary, ignore

from primacy.backup.archive import Archive, create_label
from primacy.backup.location import parse_location
from primacy.backup.storage import Storage


@pytest.fixture
def archive(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", ignore)
    storage = Storage(parse_location(str(tmp_path)), {})
    create_label(storage, "", "shop", "sqlite", "first")
    return Archive(storage)


@pytest.fixture
def primary(archive):
    made = Primary(archive)
    made.backup()
    made.write(3, 3, 3)
    return made


@pytest.fixture
def small_parts(monkeypatch):
    """Give each base backup about 20 parts."""
    monkeypatch.setattr(Primary, "padding", bytes(20 * 64))
