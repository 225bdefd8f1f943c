"""An import follows links, but gives no user a copy of files that are not that user's own."""

import os

import pytest

from primacy.engines.seed import copy_tree
from primacy.errors import Rejected

USER = 65534


@pytest.fixture
def source(tmp_path):
    for name in ("source", "elsewhere"):
        (tmp_path / name).mkdir()
    (tmp_path / "elsewhere/file").write_text("marker")
    (tmp_path / "source/link").symlink_to("../elsewhere")
    return tmp_path / "source"


def test_links_are_followed_and_special_files_are_left_out(source, tmp_path):
    os.mkfifo(source / "pipe")
    (source / "dangling").symlink_to("absent")
    copy_tree(source, copy := tmp_path / "copy")
    assert sorted(copy.rglob("*")) == [copy / "link", copy / "link/file"]
    assert (copy / "link/file").read_text() == "marker"


def test_loop_is_refused(source, tmp_path):
    (source / "loop").symlink_to(".")
    with pytest.raises(Rejected, match="source/loop leads to a directory above it"):
        copy_tree(source, tmp_path / "copy")


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
@pytest.mark.parametrize("controlled", ["source", "source/link"])
def test_link_of_a_user_leads_only_to_its_own_files(source, tmp_path, controlled):
    for number, name in enumerate([controlled, "elsewhere"]):
        os.lchown(tmp_path / name, USER, USER)
        with pytest.raises(Rejected, match=f"a link of user {USER}"):
            copy_tree(source, tmp_path / f"copy{number}")
    assert not list(tmp_path.glob("copy*/**/file"))
    os.chown(tmp_path / "elsewhere/file", USER, USER)
    copy_tree(source, copy := tmp_path / "copy", owner=(USER, USER))
    assert [each.stat().st_uid for each in (copy, *copy.rglob("*"))] == [USER] * 3
