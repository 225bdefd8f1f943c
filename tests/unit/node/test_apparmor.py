"""The rules that `service install` adds to an AppArmor profile. Files stand in for the kernel."""

import os
import random
import re
import subprocess
from pathlib import Path

import pytest
from tests import servers

from primacy.engines.mariadb.installation import check_access
from primacy.errors import Rejected, Unavailable
from primacy.node import apparmor_rules
from primacy.node.apparmor_rules import change_rules, plan_removal, plan_rules
from primacy.runtime import apparmor

NAMED = "profile dbd {0} flags=(attach_disconnected) {{\n  include if exists <local/dbd>\n}}\n"
UNNAMED = "# A comment\n{0} {{\n  #include <local/dbd>\n}}\n"
OWN_RULES = "# The administrator's\n/srv/keys/** r,"
STATE = Path("/var/lib/primacy/shop/a")


class Host:
    def __init__(self, root):
        self.root, self.local = root, root / "policy/local/dbd"
        self.local.parent.mkdir(parents=True)
        self.local.write_text(OWN_RULES)
        self.server = self.script("dbd", "exit 1")
        self.parser = self.script("parser", 'echo "$@" >>"$0.calls"')
        self.warnings = []
        (root / "enabled").write_text("Y\n")
        self.load(NAMED, "dbd (enforce)")

    def script(self, name, text):
        (self.root / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.root / name).chmod(0o755)
        return str(self.root / name)

    def load(self, profile, listed):
        (self.root / "policy/usr.sbin.dbd").write_text(profile.format(self.server))
        (self.root / "loaded").write_text(f"other (enforce)\n{listed.format(self.server)}\n")

    def install(self, node, state=STATE):
        for change in plan_rules(self.server, node, state, self.warnings.append):
            change_rules(change)

    def uninstall(self, node):
        for change in plan_removal(self.server, node):
            change_rules(change)


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    for name, file in {"POLICY_DIR": "policy", "ENABLED": "enabled", "LOADED": "loaded"}.items():
        monkeypatch.setattr(apparmor, name, tmp_path / file)
    monkeypatch.setattr(apparmor_rules, "program_path", lambda _: host.parser)
    return host


@pytest.mark.parametrize("mode", ["enforce", "complain"])
@pytest.mark.parametrize(("profile", "name"), [(NAMED, "dbd"), (UNNAMED, "{0}")])
def test_rules_are_added_once_and_removed_for_each_node(host, profile, name, mode):
    host.load(profile, f"{name} ({mode})")
    assert apparmor.profile_to_enter(host.server) == ""
    host.install("a")
    host.install("b", STATE.with_name("b"))
    host.install("a")
    assert host.local.read_text().count(f'"{STATE}/**" rwk,') == 1
    host.uninstall("a")
    assert re.findall(r"shop/(\w)/\*\*", host.local.read_text()) == ["b"]
    assert apparmor.profile_to_enter(host.server) == name.format(host.server)
    host.uninstall("b")
    assert host.local.read_text() == OWN_RULES
    reloads = Path(f"{host.parser}.calls").read_text().splitlines()
    assert ["--Complain" in each for each in reloads] == [mode == "complain"] * 5


def test_rules_are_removed_after_the_server_is_gone(host):
    host.install("a")
    host.server = ""
    host.uninstall("a")
    assert host.local.read_text() == OWN_RULES


def test_rules_without_capabilities_are_replaced(host):
    host.install("a")
    complete = host.local.read_text()
    earlier, count = re.subn(r"capability set[ug]id,\n", "", complete)
    assert count == 2
    host.local.write_text(earlier)
    host.install("a")
    assert host.local.read_text() == complete


def test_profile_that_is_not_loaded_is_left_alone(host):
    host.load(NAMED, "")
    host.install("a")
    assert host.local.read_text() == OWN_RULES


def test_profile_without_a_local_file_is_named_with_the_rules(host):
    host.load("{0} {{\n}}\n", "{0} (enforce)")
    host.install("a")
    assert [f'"{STATE}/**" rwk,' in each for each in host.warnings] == [True]


def test_failed_reload_puts_the_old_text_back(host):
    host.script("parser", "echo syntax error >&2; exit 1")
    with pytest.raises(Unavailable, match="syntax error"):
        host.install("a")
    assert host.local.read_text() == OWN_RULES


def test_directory_that_the_server_cannot_read_is_refused_with_the_rules(host):
    with pytest.raises(Rejected, match=r'(?s)profile dbd keeps.*local/dbd.*shop/a/\*\*" rwk'):
        check_access(host.server, host.root, None, advised=STATE)
    check_access(host.script("dbd", "exit 0"), host.root, None, advised=STATE)


def test_no_character_of_a_path_acts_as_a_pattern(host):
    rng = random.Random(1)
    for _ in range(200):
        path = "/srv/" + "".join(rng.choices('a1 *?[]{}@^,"\\#\né', k=8))
        rule = apparmor.profile_of(host.server).rules(Path(path))[0]
        quoted = re.fullmatch(r'"((?:[\w/]|\\[0-7]{3})+)/" r,', rule)[1]
        assert quoted.encode().decode("unicode_escape").encode("latin-1") == os.fsencode(path)


@pytest.mark.servers
@pytest.mark.soak
def test_the_real_parser_accepts_the_rules_and_allows_the_change_of_user(host):
    host.install("a", Path('/srv/my {shop}, "é" @{X} [*'))
    host.install("b")
    policy = host.root / "policy"
    parser = [servers.program("apparmor", "apparmor_parser"), "--skip-kernel-load", "--skip-cache"]
    parser += ["--base", policy, policy / "usr.sbin.dbd"]
    assert subprocess.run(parser).returncode == 0
    parsed = subprocess.check_output([*parser, "--debug"], text=True, errors="replace")
    assert re.search(r"Capabilities: +setgid setuid\n", parsed), parsed
