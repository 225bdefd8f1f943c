"""Root follows no link that the database's Unix user has put into its own directories."""

from types import SimpleNamespace

import pytest

from primacy.engines.mysql.directory import MySqlDirectory
from primacy.engines.postgresql import unlogged
from primacy.engines.postgresql.seed import remove_epoch_comments

NOT_FOLLOWED = r"Not a directory|symbolic links"


@pytest.fixture
def layout(tmp_path):
    for name in ("pgdata/base/5", "pgdata/pg_wal", "elsewhere"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("7", "7_init", "00000002.history"):
        (tmp_path / "elsewhere" / name).write_text("marker")
    yield SimpleNamespace(pgdata=tmp_path / "pgdata", unlogged=tmp_path / "unlogged")
    assert [each.read_text() for each in (tmp_path / "elsewhere").iterdir()] == ["marker"] * 3


def plant(path, target):
    if path.is_dir():
        path.rename(path.with_name("former"))
    path.symlink_to(target)


def test_unlogged_tables_return_to_their_own_directory_only(layout, tmp_path):
    directory = layout.pgdata / "base/5"
    for name in ("7", "7_init"):
        (directory / name).write_text("rows")
    unlogged.set_aside(layout)
    assert not (directory / "7").exists()
    unlogged.put_back(layout)
    assert (directory / "7").read_text() == "rows"

    unlogged.set_aside(layout)
    plant(directory, tmp_path / "elsewhere")
    for move in (unlogged.put_back, unlogged.set_aside):
        with pytest.raises(OSError, match=NOT_FOLLOWED):
            move(layout)


@pytest.mark.parametrize("name", ["", "00000002.history"])
def test_no_other_file_is_copied_as_a_timeline_history(layout, tmp_path, name):
    plant(layout.pgdata / "pg_wal" / name, tmp_path / "elsewhere" / name)
    with pytest.raises(OSError, match=NOT_FOLLOWED):
        remove_epoch_comments(layout.pgdata, None)


def test_a_mysql_clone_gets_its_uuid_in_a_file_of_its_own(layout, tmp_path, monkeypatch):
    monkeypatch.setattr(MySqlDirectory, "unix_user", None, raising=False)
    plant(layout.pgdata / "auto.cnf", tmp_path / "elsewhere/7")
    MySqlDirectory.__new__(MySqlDirectory).hand_over(layout.pgdata)
    assert "server-uuid" in (layout.pgdata / "auto.cnf").read_text()
