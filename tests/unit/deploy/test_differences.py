"""What `primacy deploy` makes of a file that differs from the one on the hosts."""

import os
from pathlib import Path

import pytest
from tests.unit.deploy.empty_hosts import TEXT, empty

from primacy.config.changes import digest
from primacy.deploy.differences import OUTDATED, compare
from primacy.deploy.facts import FileState
from primacy.operations.config_apply import validate
from primacy.operations.config_sync import take_over
from primacy.operations.membership.change import edited
from primacy.operations.membership.request import _has_edits
from primacy.replication.records import ConfigRecord

FOUR = TEXT + 'd.host = "db4"\n'
LIBRARY = '[postgresql.settings]\nshared_preload_libraries = "pg_cron"\n'


def compared(ours, theirs, modified_s=200, **others):
    files = {"primacy.toml": FileState("", 100)}
    texts = dict.fromkeys(("db1", "db2", "db3"), theirs) | others
    facts = {host: empty("a", config_text=text, files=files) for host, text in texts.items()}
    config = validate(ours, Path("/unused"), "ours")
    found = compare(config, ours, FileState("", modified_s), facts)
    return found, found.lines(config)


@pytest.mark.parametrize(
    ("added", "effect"),
    [
        ('[notify]\ncommand = ["mail"]', "no restart"),
        ("[router]\nhold_s = 1", "restarts the agents and routers, with one switchover"),
        ('[hooks]\nrole_changed = ["true"]', "restarts the agents, with one switchover"),
        ('[postgresql.settings]\nwork_mem = "8MB"', "restarts the agents, with no switchover"),
        (LIBRARY, "restarts the agents and every server, with one switchover"),
        (
            '[postgresql]\nbin_dir = "/x"',
            "restarts the agents and every server, with one switchover",
        ),
        (
            'b.settings.shared_buffers = "1GB"',
            "restarts the agents and the server of b, with a switchover if that is the primary",
        ),
    ],
)
def test_each_change_is_shown_with_what_it_restarts(added, effect):
    found, (line,) = compared(TEXT + added, TEXT)
    assert line.endswith(f"({effect})")
    assert (found.hosts, found.refused) == (("db1", "db2", "db3"), [])


def test_version_of_the_list_of_nodes_is_the_clusters():
    deployed = compared(FOUR, edited(TEXT, {"d": {"host": "db4"}}))[0].text
    assert "nodes_version = 1" in deployed
    found, lines = compared(FOUR, deployed, modified_s=0)
    assert (found.text, found.hosts, lines) == (deployed, (), [])
    assert compared(deployed, FOUR)[0].hosts == ()


def test_nodes_are_added_before_others_are_removed():
    ours = FOUR.replace('c.host = "db3"\n', "") + 'd.site = "east"\n[durability]\nacks = 2'
    found, lines = compared(ours, TEXT)
    assert [(each.action, each.nodes, each.acks) for each in found.node_changes] == [
        ("add", {"d": {"host": "db4", "site": "east"}}, 2),
        ("remove", {"c": {}}, 2),
    ]
    assert (len(lines), found.refused) == (3, [])


def test_interrupted_addition_is_repeated():
    joining = edited(TEXT, {"d": {"host": "db4", "passive": True}})
    for theirs in (TEXT, joining):
        found, _ = compared(FOUR, theirs, db4=joining)
        assert (found.nodes("add"), found.present_text) == (["d"], theirs)


@pytest.mark.parametrize("ours", [TEXT + "[router]\nhold_s = 1", FOUR])
def test_outdated_file_undoes_nothing(ours):
    assert compared(ours, TEXT, modified_s=50)[0].refused == [OUTDATED]


@pytest.mark.parametrize(
    ("ours", "rule"),
    [(TEXT.replace("db3", "db9"), "primacy node"), (TEXT + "[api]\nenabled = false", "Stop it")],
)
def test_change_that_needs_another_procedure_is_refused(ours, rule):
    ((problem, _),) = compared(ours, TEXT)[0].refused
    assert rule in problem


def record_of(text, wall_s=0.0):
    return ConfigRecord(version=1, text=text, base=digest(TEXT), digest=digest(text), wall_s=wall_s)


def test_host_takes_a_library_from_the_store_only_if_that_very_file_is_approved(tmp_path):
    path, approved = tmp_path / "primacy.toml", tmp_path / "primacy.toml.approved"
    path.write_text(TEXT)
    record = record_of(TEXT + LIBRARY)
    assert "primacy deploy" in take_over(path, record)[1]
    approved.write_text(record.text.replace("pg_cron", "pgaudit"))
    assert "primacy deploy" in take_over(path, record)[1]
    approved.write_text(record.text)
    assert take_over(path, record) == (True, "")


def test_node_commands_keep_edits_that_are_not_deployed_yet(tmp_path):
    (tmp_path / "primacy.ssh").write_text("{}")
    (tmp_path / "primacy.secret").touch(0o600)
    (tmp_path / "primacy.secret").write_text("0f" * 32)
    path, record = tmp_path / "primacy.toml", record_of(edited(TEXT, {"d": {"host": "db4"}}), 100)
    path.write_text(FOUR)
    assert not _has_edits(path, record)
    path.write_text(FOUR + LIBRARY)
    assert _has_edits(path, record)
    os.utime(path, (50, 50))
    assert not _has_edits(path, record)
