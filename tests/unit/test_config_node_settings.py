"""A node's own server settings: which are accepted, and what a change of them restarts."""

import tomllib
from pathlib import Path

import pytest

from primacy.config import parse
from primacy.config.changes import changes, refusals, restarted_servers
from primacy.engines.mariadb.variables import reduced_variables
from primacy.node.adapters.mariadb import MariaDbAdapter
from primacy.node.adapters.postgresql import postgres_settings


def parsed(lines="", engine="postgresql", directory=Path("/unused")):
    nodes = "".join(f'nodes.{it}.host = "127.0.0.{n}"\n' for n, it in enumerate("abcd", 1))
    text = f'cluster.name = "shop"\ncluster.engine = "{engine}"\nnodes.d.purpose = "analytics"\n'
    return parse(tomllib.loads(text + nodes + lines), directory)


@pytest.mark.parametrize(
    ("engine", "line", "rule"),
    [
        ("postgresql", "a.settings.Work_Mem = '1GB'", ""),
        ("postgresql", "d.settings.max_connections = 500", ""),
        ("postgresql", "d.settings.timezone = 'Asia/Tokyo'", ""),
        ("postgresql", "d.settings.max_connections = 50", "at least the primary's 100"),
        ("postgresql", "d.settings.max_connections = 'many'", "whole number"),
        ("postgresql", "a.settings.max_connections = 500", "same on all nodes"),
        ("postgresql", "a.settings.TimeZone = 'Asia/Tokyo'", "same on all nodes"),
        ("postgresql", "d.settings.wal_level = 'replica'", "same on all nodes"),
        ("postgresql", "d.settings.archive_command = 'true'", "same on all nodes"),
        ("postgresql", "d.settings.fsync = false", "managed by primacy"),
        ("mariadb", "a.settings.sort-buffer-size = '8M'", ""),
        ("mariadb", 'a.settings.sort_buffer_size = "1\\nsync_binlog=0"', "on one line"),
        ("mysql", "d.settings.sql_mode = ''", "same on all nodes"),
        ("mysql", "d.settings.init_file = '/x'", "same on all nodes"),
        ("sqlite", "a.settings.work_mem = '1GB'", "only a server of"),
    ],
)
def test_only_settings_that_may_differ_are_accepted(engine, line, rule):
    problems = parsed(f"nodes.{line}", engine)[1]
    assert len(problems) == bool(rule)
    assert all(rule in each.rule and each.key.startswith("nodes.") for each in problems)


@pytest.mark.parametrize(
    ("line", "servers"),
    [
        ("nodes.d.settings.work_mem = '1GB'", ""),
        ("nodes.d.settings.shared_buffers = '1GB'", "d"),
        ("postgresql.settings.shared_buffers = '1GB'", "abcd"),
    ],
)
def test_change_restarts_only_the_servers_that_it_concerns(line, servers):
    before, after = parsed()[0], parsed(line)[0]
    (change,) = changes(before, after)
    assert str(change) == f"{line.split()[0]}: (absent) -> '1GB'"
    assert refusals(before, after) == []
    assert restarted_servers([change], after) == set(servers)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "primacy.secret").touch(0o600)
    (tmp_path / "primacy.secret").write_text("0f" * 32)
    return tmp_path


def test_own_settings_override_those_of_the_purpose_and_the_shared_ones(folder):
    lines = """
        postgresql.settings = { hot_standby_feedback = true, work_mem = "8MB" }
        nodes.d.settings = { work_mem = "1GB", max_standby_archive_delay = "2h" }
    """
    config = parsed(lines, directory=folder)[0]
    assert postgres_settings(config, "a").parameters == config.postgresql.settings
    assert postgres_settings(config, "d").parameters == {
        "hot_standby_feedback": False,
        "work_mem": "1GB",
        "max_standby_streaming_delay": "3600s",
        "max_standby_archive_delay": "2h",
    }


def test_own_variable_of_mariadb_replaces_another_spelling(folder):
    lines = "mariadb.settings.wait_timeout = 60\nnodes.d.settings.wait-timeout = 600"
    config = parsed(lines, "mariadb", folder)[0]
    found = [MariaDbAdapter().settings(config, node).further for node in "ad"]
    assert found == [{"wait_timeout": "60"}, {"wait_timeout": "600"}]


def test_reduced_variable_is_reported_but_a_rounded_one_is_not():
    configured = {"max_connections": "5000", "sort_buffer_size": "1M", "join_buffer_size": "262200"}
    actual = {"max_connections": "214", "sort_buffer_size": "1048576", "join_buffer_size": "262144"}
    assert [each.item for each in reduced_variables(configured, actual)] == ["max_connections"]
