"""A node runs only programs that its administrator installed."""

import os
import pwd
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from primacy.engines.installations import (
    Installations,
    check_path,
    program_version,
    read_installations,
)
from primacy.engines.trust import check_trusted
from primacy.errors import Rejected


def install(folder, text="postgres (PostgreSQL) 18.1"):
    folder.mkdir(parents=True, exist_ok=True)
    program = folder / "postgres"
    program.write_text(f"#!/bin/sh\necho '{text}'\n")
    program.chmod(0o755)
    return program


@pytest.mark.parametrize("changed", ["", "bin", "bin/postgres"])
def test_anything_writable_on_the_way_is_refused(tmp_path, changed):
    program = install(tmp_path / "opt/bin")
    check_trusted([program], tmp_path / "state")
    (tmp_path / "opt" / changed).chmod(0o757)
    with pytest.raises(Rejected, match="other than the administrator"):
        check_trusted([program], tmp_path / "state")


def set_acl(path, tag, rights, who):
    entries = [(1, 7, -1), (tag, rights, who), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
    packed = b"".join(struct.pack("<HHi", *each) for each in sorted(entries))
    os.setxattr(path, "system.posix_acl_access", struct.pack("<I", 2) + packed)


@pytest.mark.parametrize("tag", [2, 8], ids=["user", "group"])
def test_acl_that_lets_another_user_write_is_refused(tmp_path, tag):
    program = install(tmp_path / "bin")
    set_acl(program, tag, 5, 4711)
    check_trusted([program], tmp_path / "state")
    set_acl(program, tag, 7, 4711)
    with pytest.raises(Rejected, match="4711 can write"):
        check_trusted([program], tmp_path / "state")


def test_own_group_may_write_only_while_it_has_no_other_member(tmp_path, monkeypatch):
    program = install(tmp_path / "bin")
    program.chmod(0o775)
    users = [pwd.getpwuid(os.geteuid())]
    monkeypatch.setattr(pwd, "getpwall", lambda: users)
    check_trusted([program], tmp_path / "state")
    users.append(SimpleNamespace(pw_name="colleague", pw_uid=4711, pw_gid=os.getegid()))
    with pytest.raises(Rejected, match="members of group"):
        check_trusted([program], tmp_path / "state")


@pytest.mark.parametrize("changed", ["lib", "lib/plpgsql.so", "lib/mysql/plugin"])
def test_writable_library_is_refused(tmp_path, changed):
    program = install(tmp_path / "bin")
    (tmp_path / "lib/mysql/plugin").mkdir(parents=True)
    (tmp_path / "lib/plpgsql.so").touch(0o644)
    check_trusted([program], tmp_path / "state")
    (tmp_path / changed).chmod(0o757)
    with pytest.raises(Rejected, match=f"{changed} can be changed"):
        check_trusted([program], tmp_path / "state")


@pytest.mark.skipif(not shutil.which("cc"), reason="unavailable: needs a C compiler")
def test_writable_directory_on_the_linkers_search_path_is_refused(tmp_path):
    for name in ("bin", "elsewhere"):
        (tmp_path / name).mkdir()
    program = tmp_path / "bin/postgres"
    argv = ["cc", "-xc", "-", "-o", program, f"-Wl,-rpath,{tmp_path}/elsewhere"]
    subprocess.run(argv, input=b"int main(void) { return 0; }", check=True)
    check_trusted([program], tmp_path / "state")
    (tmp_path / "elsewhere").chmod(0o777)
    with pytest.raises(Rejected, match="elsewhere can be changed"):
        check_trusted([program], tmp_path / "state")


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
def test_version_is_asked_as_the_servers_user():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        program = install(Path(folder), "postgres (PostgreSQL) '$(id -u).$(id -G)'")
        assert program_version(program, (4711, 4712)) == "4711.4712"


def test_link_through_a_writable_directory_is_refused(tmp_path):
    install(tmp_path / "real")
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/step").symlink_to("../real")
    (tmp_path / "bin").symlink_to("shared/step")
    check_trusted([tmp_path / "bin/postgres"], tmp_path / "state")
    (tmp_path / "shared").chmod(0o777)
    with pytest.raises(Rejected, match="shared can be changed"):
        check_trusted([tmp_path / "bin/postgres"], tmp_path / "state")


def test_sticky_directory_state_directory_and_loops_are_refused(tmp_path):
    program = install(tmp_path / "bin")
    with pytest.raises(Rejected, match="state directory"):
        check_trusted([program], tmp_path)
    program.parent.chmod(0o1777)
    with pytest.raises(Rejected, match="other than the administrator"):
        check_trusted([program], tmp_path / "state")
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(Rejected, match="too many"):
        check_trusted([tmp_path / "loop/postgres"], tmp_path / "state")


@pytest.mark.parametrize("path", ["", "bin", '/a"b', "/a$b", "/a`b`", "/a\nb", "/a\0", "/a" * 600])
def test_path_that_a_shell_would_interpret_is_refused(path):
    with pytest.raises(Rejected):
        check_path(path)


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)", "15.18"),
        ("postgres (PostgreSQL) 19beta1", "19.0"),
        ("/opt/11/mariadbd  Ver 11.8.9-MariaDB-0+deb13u1 for debian-linux-gnu", "11.8.9"),
        ("something else", ""),
    ],
)
def test_version(tmp_path, text, version):
    assert program_version(install(tmp_path, text)) == version


def test_configuration_that_was_changed_to_a_version_takes_precedence(tmp_path):
    installed = Installations(configured="/old", directories={"15": "/old", "18": "/chosen"})
    server = str(install(tmp_path))
    assert installed.directory("18", "/old", server) == "/chosen"
    assert installed.directory("18", str(tmp_path), server) == ""
    assert installed.directory("15", str(tmp_path), server) == "/old"


def test_later_format_is_refused(tmp_path):
    (tmp_path / "programs.json").write_text('{"format": 9}')
    with pytest.raises(Rejected, match="version 9"):
        read_installations(tmp_path)
