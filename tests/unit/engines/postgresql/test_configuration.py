"""The [postgresql] section, and the server files that are rendered from it."""

from pathlib import Path

import pytest

from primacy.config import parse
from primacy.config.changes import changes, needs_server_restart, refusals
from primacy.engines.postgresql.config_file import (
    Role,
    render_config,
    render_hba,
    render_parameters,
)
from primacy.engines.postgresql.provisioning import check_initdb_options
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Rejected
from primacy.model import Address
from primacy.node.adapters.postgresql import PostgresAdapter

SETTINGS = PostgresSettings(
    cluster="test",
    node="a",
    peers={name: Address("127.0.0.1", 1) for name in "abc"},
    state_dir=Path("/unused"),
    secret=b"",
)


def parsed(**section):
    nodes = {name: {"host": f"127.0.0.{number}"} for number, name in enumerate("abc", 1)}
    cluster = {"name": "test", "engine": "postgresql"}
    return parse({"cluster": cluster, "postgresql": section, "nodes": nodes}, Path("/unused"))


@pytest.mark.parametrize(
    ("section", "reason"),
    [
        ({"hba": ["host all all 127.0.0.1/32 trust"]}, "router's address"),
        ({"hba": ["host all all samehost ident"]}, "router's address"),
        ({"hba": ['host all all all "trust"']}, "one line"),
        ({"hba": ["host all all all md5\nhost all all all trust"]}, "one line"),
        ({"hba": ["host all all 10.0.0.1 md5"]}, "CIDR"),
        ({"hba": ["host all all all scram"]}, "one of"),
        ({"settings": {"Synchronous_Commit": "off"}}, "managed by primacy"),
        ({"settings": {"include": "other.conf"}}, "managed by primacy"),
        ({"settings": {"a = 1\nfsync": False}}, "not a parameter name"),
        ({"settings": {"max_connections": "many"}}, "whole number"),
        ({"settings": {"work_mem": [1]}}, "must be"),
    ],
)
def test_unsafe_or_malformed_values_are_rejected(section, reason):
    (problem,) = parsed(**section)[1]
    assert reason in problem.rule


@pytest.mark.parametrize(
    ("name", "restarts"),
    [
        ("shared_buffers", True),
        ("max_connections", True),
        ("temp_buffers", False),
        ("log_connections", False),
        ("work_mem", False),
    ],
)
def test_only_postmaster_parameters_need_a_restart(name, restarts):
    before, after = parsed()[0], parsed(settings={name: 200})[0]
    assert not refusals(before, after)
    assert needs_server_restart(changes(before, after)) is restarts


@pytest.mark.parametrize("name", ["archive_command", "Shared_Preload_Libraries"])
def test_parameters_that_run_code_are_not_distributed(name):
    assert refusals(parsed()[0], parsed(settings={name: "x"})[0])


def test_refused_library_names_those_that_can_be_applied():
    after = parsed(settings={"shared_preload_libraries": "pg_cron"})[0]
    (problem,) = refusals(parsed()[0], after)
    assert problem.rule.startswith("only auto_explain, pg_prewarm, pg_stat_statements can be")


def test_missing_programs_give_the_install_command():
    (problem,) = PostgresAdapter().program_problems(parsed(bin_dir="missing")[0])
    assert "apt-get install" in problem.rule


def test_a_value_cannot_leave_its_quotes():
    assert render_parameters({"a": "x\\'\nfsync=off"}) == "a = 'x\\\\''\\nfsync=off'\n"


def test_only_an_open_primary_admits_clients_and_counts_acknowledgements():
    fields = {"is_primary": True, "epoch": 7, "acks": 1, "excluded": frozenset("c")}
    closed, opened = Role(**fields), Role(**fields, is_open=True)
    assert "host all all " not in render_hba(SETTINGS, closed)
    assert "host all all samehost scram-sha-256" in render_hba(SETTINGS, opened)
    assert "standby_names = '\"primacy:closed\"'" in render_config(SETTINGS, closed, 15)
    assert "standby_names = 'ANY 1 (\"b:ack:7\")'" in render_config(SETTINGS, opened, 15)


@pytest.mark.parametrize(
    "option", ["--waldir=/wal", "--waldir /wal", "--wald=/w", "-X/w", "-kX /w"]
)
def test_separate_wal_directory_is_refused_for_a_new_cluster(option):
    others = ["--wal-segsize=1", "-k", "--locale", "POSIX", "-EX"]
    check_initdb_options(others)
    with pytest.raises(Rejected, match="first node only"):
        check_initdb_options([*others, *option.split()])
