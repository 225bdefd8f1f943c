"""What `primacy deploy` refuses, and which steps it finds missing."""

import tomllib
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from tests.unit.deploy.empty_hosts import TEXT, empty

from primacy.config import parse
from primacy.deploy.differences import compare
from primacy.deploy.facts import Installation, ServerProgram, Service
from primacy.deploy.plan import Goal, Obstacle, host_is_down, plan_hosts
from primacy.deploy.ports import listeners
from primacy.deploy.remote_files import data_version
from primacy.deploy.servers import ServerVersion, server_of
from primacy.deploy.survey import version_of_data, with_lost_config

NODES = {"db1": "a", "db2": "b", "db3": "c"}
OLD = Installation("/opt/primacy/bin/python", "0.9.0", 9)
OURS = Installation("/opt/primacy/releases/new/bin/python", "0.10.0", 10)


def goal(text=TEXT, **changes):
    config, _ = parse(tomllib.loads(text), Path("/etc/primacy"))
    needs = server_of(config).needs(config)
    plain = Goal(config=config, text=text, secret_digest="ours", installation=OURS, needs=needs)
    return replace(plain, **changes)


def running(node, installation=OURS, level=9, **service):
    return empty(
        node,
        {"has_certificate": True, "has_state": True, "level": level},
        has_release=installation == OURS,
        has_program=True,
        config_text=TEXT,
        secret_digest="ours",
        services={f"primacy-shop-{node}": Service(installation=installation, **service)},
    )


def decide(first, others=empty, wanted=None):
    """Return the steps of the first host, and all problems."""
    wanted = wanted or goal()
    facts = {host: others(node) for host, node in NODES.items()} | {"db1": first}
    if wanted.mode == "deploy" and not wanted.only:
        own = {host: each for host, each in facts.items() if each.secret_digest == "ours"}
        found = compare(wanted.config, wanted.text, None, own)
        wanted = replace(wanted, text=found.text, differences=found)
    plans, obstacles = plan_hosts(wanted, facts)
    assert all(each.remedy for each in obstacles)
    return plans["db1"].steps(wanted), [f"{each.host}: {each.problem}" for each in obstacles]


INSTALL, COPY = "install primacy 0.10.0", "copy the configuration and keys of a"


@pytest.mark.parametrize(
    ("facts", "steps"),
    [
        (empty("a"), [INSTALL, COPY, "start a"]),
        (empty("a", has_release=True), [COPY, "start a"]),
        (empty("a", {"has_certificate": True}, secret_digest="ours"), [INSTALL, COPY, "start a"]),
        (msgspec.structs.replace(running("a"), services={}), ["start a"]),
        (running("a", is_active=False, is_stopped=True), ["start a"]),
        (running("a"), []),
        (running("a", OLD), [INSTALL, "upgrade a to 0.10.0"]),
        (running("a", None), [INSTALL, "replace the broken installation of a"]),
        (running("a", None, is_active=False), [INSTALL, "start a"]),
        (running("a", None, is_active=False, is_stopped=True), [INSTALL, "start a"]),
    ],
)
def test_only_missing_steps_are_planned(facts, steps):
    assert decide(facts) == (steps, [])


@pytest.mark.parametrize(
    ("facts", "problem"),
    [
        (empty("a", has_systemd=False), "systemd is not running"),
        (empty("a", python=""), "not installed: Python 3.15"),
        (empty("a", missing=("PostgreSQL's server", "postgres")), "PostgreSQL's server"),
        (empty("a", missing=("postgres",)), "no user postgres"),
        (empty("a", free_bytes=1 << 20), "/opt has 1 MiB free"),
        (empty("a", {"free_bytes": 1 << 29}), "/var/lib/primacy/shop/a has 512 MiB"),
        (empty("a", clock_offset_s=-3.0), "by -3.0 s"),
        (empty("a", config_text=TEXT.replace("shop", "crm")), "belongs to cluster crm"),
        (empty("a", config_text=TEXT, secret_digest="theirs"), "of the same name"),
        (empty("a", config_text=TEXT.replace("[tls]", 'id = "1f"\n[tls]')), "of the same name"),
        (empty("a", config_text="]"), "not a valid file"),
        (empty("a", {"has_state": True}), "has data, but"),
        (empty("a", services=running("b").services), "another node: primacy-shop-b"),
        (running("a", Installation("python", "0.11.0", 5)), "older release"),
        (running("a", Installation("python", "0.10.0", 11)), "older release"),
        (msgspec.structs.replace(running("a", level=11), services={}), "older release"),
    ],
)
def test_problem_is_reported_for_its_host(facts, problem):
    (found,) = decide(facts)[1]
    assert found.startswith("db1: ")
    assert problem in found


def test_slow_connection_is_not_taken_for_a_wrong_clock():
    assert decide(empty("a", clock_offset_s=3.0, clock_error_s=2.5))[1] == []


def test_packages_are_installed_only_with_apt():
    lacking = {"python": "", "has_venv": False, "missing": ("PostgreSQL's server",)}
    wanted = goal(may_install_packages=True)
    steps, problems = decide(empty("a", **lacking), wanted=wanted)
    assert (steps[0], problems) == ("install the packages python3-venv, postgresql", [])
    assert len(decide(empty("a", has_apt=False, **lacking), wanted=wanted)[1]) == 2


PYTHON = "install Python 3.15 in /opt/primacy/python"


def archive(version, processor):
    return f"cpython-{version}+20261215-{processor}-unknown-linux-gnu-install_only_stripped.tar.gz"


@pytest.mark.parametrize(
    ("facts", "steps"),
    [
        (empty("a", python=""), [PYTHON, INSTALL, COPY, "start a"]),
        (empty("a", has_venv=False), [INSTALL, COPY, "start a"]),
        (msgspec.structs.replace(running("a"), python=""), []),
    ],
)
def test_python_is_installed_only_if_an_installation_needs_it(facts, steps):
    assert decide(facts, wanted=goal(may_install_packages=True)) == (steps, [])


def test_wheelhouse_supplies_the_newest_python_for_the_hosts_processor():
    others = [archive("3.15.11", "aarch64"), archive("3.15.11", "x86_64_v3")]
    others.append(archive("3.14.11", "x86_64"))
    fitting = [archive("3.15.10", "x86_64"), archive("3.15.9", "x86_64")]

    def plan(archives, **options):
        facts = {"db1": empty("a", python="", has_venv=False)}
        plans, obstacles = plan_hosts(goal(archives=archives, **options), facts)
        return plans["db1"].python_archive, [each.remedy for each in obstacles]

    assert plan(others + fitting, may_install_packages=True) == (fitting[0], [])
    assert "Add --install-packages" in plan(fitting)[1][0]
    for archives in ([], others):
        assert "--show-urls 3.15" in plan(archives, may_install_packages=True)[1][0]


def test_new_host_does_not_get_a_file_that_differs_from_the_others():
    (problem,) = decide(empty("a"), running, goal(TEXT + "# edited"))[1]
    assert "another configuration file than db2, db3" in problem


def test_host_of_an_added_node_is_set_up_although_the_others_lack_it_in_their_files():
    def without_a(node):
        return msgspec.structs.replace(
            running(node), config_text=TEXT.replace('a.host = "db1"', "")
        )

    assert decide(empty("a"), without_a) == ([INSTALL, COPY, "start a"], [])


@pytest.mark.parametrize(("installation", "comes_with_upgrade"), [(OURS, False), (OLD, True)])
def test_changed_file_is_a_step_and_comes_with_an_upgrade(installation, comes_with_upgrade):
    wanted = goal(f'{TEXT}[router]\ndirect_clients = ["10.0.0.0/8"]')
    facts = {host: running(node, installation) for host, node in NODES.items()}
    wanted = replace(wanted, differences=compare(wanted.config, wanted.text, None, facts))
    plans, obstacles = plan_hosts(wanted, facts)
    assert (plans["db1"].steps(wanted)[-1], obstacles) == ("update primacy.toml", [])
    assert plans["db1"].restarts_with_config == comes_with_upgrade


def test_file_must_name_the_version_of_the_data():
    wanted = goal(TEXT.replace("[tls]", 'server_version = "18"\n[tls]'))
    server = server_of(wanted.config)
    assert server.needs_for(wanted.config, ServerVersion()).packages == ("postgresql-18",)
    wanted = replace(wanted, needs=server.needs_for(wanted.config, ServerVersion("17")))
    (problem,) = decide(running("a"), running, wanted)[1]
    assert "server_version is 18, and the cluster's data has version 17" in problem


def test_adding_a_node_leaves_the_others_alone():
    assert decide(running("a", OLD), wanted=goal(only=frozenset("c"))) == ([], [])


def test_initial_data_goes_only_to_a_cluster_that_has_never_run():
    text = TEXT.replace("[tls]", "seed = true\n[tls]")
    text += "b.never_promote = true\nc.never_promote = true"
    assert "copy the initial data" in decide(empty("a"), wanted=goal(text, seed_bytes=1))[0]
    assert "copy the initial data" not in decide(empty("a"), running, goal(text, seed_bytes=1))[0]
    assert "primacy.seed" in decide(empty("a"), wanted=goal(text))[1][0]


def test_rollback_is_refused_once_any_node_has_seen_a_higher_level():
    upgraded, wanted = running("a", previous=OLD), goal(mode="rollback")
    assert decide(upgraded, lambda node: running(node, OLD), wanted) == (["return a to 0.9.0"], [])
    (problem,) = decide(upgraded, lambda node: running(node, OLD, level=10), wanted)[1]
    assert "supports only level 9" in problem


@pytest.mark.parametrize(("previous", "remedy"), [(None, "only undoes"), (OLD, "node remove a")])
def test_rollback_advises_removing_a_node_only_if_others_can_return(previous, remedy):
    facts = {host: running(node, previous=previous) for host, node in NODES.items()}
    _, obstacles = plan_hosts(goal(mode="rollback"), facts | {"db1": running("a")})
    assert remedy in obstacles[0].remedy


@pytest.mark.parametrize(
    ("wanted", "others", "command"),
    [
        ({}, running, "primacy node replace a=NEW_HOST --deploy"),
        ({"mode": "uninstall"}, running, "primacy node remove a"),
        ({}, empty, None),
        ({"only": frozenset("a")}, running, None),
    ],
)
def test_host_that_is_down_can_be_given_up_only_in_a_deployed_cluster(wanted, others, command):
    down = Obstacle("db1", "no route", "Start it.")
    remedy = host_is_down(goal(**wanted), down, {"db2": others("b")}).remedy
    assert remedy.split("`")[1:2] == ([command] if command else [])


def test_ports_of_optional_services_are_checked_if_they_are_enabled():
    def ports(text):
        return {each.port for each in listeners(goal(text), ["a"])} & {7106, 7107}

    assert ports(TEXT) == set()
    assert ports(TEXT.replace("postgresql", "sqlite")) == {7106}
    assert ports(TEXT + "[etcd]\nenabled = true") == {7107}


def test_uninstall_leaves_another_cluster_alone():
    wanted = goal(mode="uninstall")
    steps = ["stop a and remove its units", "remove the program"]
    assert decide(running("a"), running, wanted) == (steps, [])
    foreign = msgspec.structs.replace(running("a"), secret_digest="theirs")
    assert decide(foreign, running, wanted)[0] == []


@pytest.mark.parametrize(
    ("engine", "printed", "problem"),
    [
        ("postgresql", "postgres (PostgreSQL) 14.19 (Ubuntu 14.19)", "14.19 is not supported"),
        ("postgresql", "postgres (PostgreSQL) 19beta1", ""),
        ("mariadb", "mariadbd  Ver 10.6.22-MariaDB for Linux", "10.6.22 is not supported"),
        ("mariadb", "mariadbd  Ver 11.8.3-MariaDB for Linux", ""),
        ("mysql", "mysqld  Ver 8.0.43-0ubuntu0.24.04.1 for Linux", "8.0.43 is not supported"),
        ("mysql", "mysqld  Ver 10.11.14-MariaDB for Linux", "MariaDB's program"),
        ("mysql", "mysqld  Ver 8.4.6 for Linux", ""),
    ],
)
def test_server_of_a_new_node_must_be_supported(engine, printed, problem):
    facts = empty("a", server=ServerProgram(path="/usr/sbin/server", version=printed))
    _, problems = decide(facts, wanted=goal(TEXT.replace("postgresql", engine)))
    assert [problem in each for each in problems] == [True] * bool(problem)


def test_missing_program_is_named_with_the_packages_of_rhel():
    server = ServerProgram(path="/usr/bin/postgres", lacks=("pg_waldump",))
    facts = {"db1": empty("a", server=server, has_apt=False, has_dnf=True)}
    remedy = "Run: dnf install postgresql-server postgresql-contrib"
    _, obstacles = plan_hosts(goal(may_install_packages=True), facts)
    assert obstacles == [Obstacle("db1", "not installed: pg_waldump", remedy)]


def test_apparmor_profile_is_named_among_the_steps():
    steps, _ = decide(empty("a", server=ServerProgram(path="/usr/sbin/dbd", profile="dbd")))
    assert "add the state directory to the AppArmor profile dbd" in steps


@pytest.mark.parametrize(
    ("engine", "series", "printed", "remedy"),
    [
        ("postgresql", "15", "postgres (PostgreSQL) 18.1", "recommends postgresql-15"),
        ("mariadb", "10.11", "mariadbd  Ver 11.8.2-MariaDB for Linux", "Install version 10.11"),
        ("mysql", "8.4", "mysqld  Ver 9.4.0 for Linux", "Install version 8.4"),
    ],
)
def test_new_host_needs_the_major_version_of_the_cluster(engine, series, printed, remedy):
    wanted = goal(TEXT.replace("postgresql", engine), only=frozenset("a"))
    needs = server_of(wanted.config).needs_for(wanted.config, ServerVersion(series))
    facts = {"db1": empty("a", server=ServerProgram(path="/bin/server", version=printed))}
    _, (obstacle,) = plan_hosts(replace(wanted, needs=needs), facts)
    assert remedy in obstacle.remedy
    same = replace(needs, series=needs.series_of(printed), version_problem=lambda _: "")
    assert plan_hosts(replace(wanted, needs=same), facts)[1] == []


@pytest.mark.parametrize(
    ("files", "version"),
    [
        ({"data/pgdata/PG_VERSION": "15\n"}, ServerVersion("15")),
        (
            {"data/pgdata/PG_VERSION": "16\n", "programs.json": '{"directories": {"16": "/pg"}}'},
            ServerVersion("16", "/pg"),
        ),
        ({"programs.json": '{"last_start": {"series": "10.11"}}'}, ServerVersion("10.11")),
        ({"programs.json": '{"last_start": null}'}, ServerVersion()),
        ({"data/pgdata/PG_VERSION": "15 nginx"}, ServerVersion()),
    ],
)
def test_reinstalled_host_gets_the_version_of_the_other_hosts_data(files, version, tmp_path):
    (tmp_path / "data/pgdata").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    facts = {"db1": empty("a"), "db2": empty("b", {"has_state": True, **data_version(tmp_path)})}
    assert version_of_data(facts) == version


@pytest.mark.parametrize("text", ["", TEXT + "[oops", TEXT + "[oops]"])
def test_lost_configuration_is_restored_only_on_a_host_of_this_cluster(text):
    def decided(others=running, **changes):
        facts = msgspec.structs.replace(running("a"), config_text=text, **changes)
        return decide(with_lost_config(goal(), facts), others)

    def changed(node):
        return msgspec.structs.replace(running(node), config_text=TEXT + "d.host = 'db4'")

    assert decided() == (["restore primacy.toml"], [])
    assert decided(changed)[1] == ["db1: it would get another configuration file than db2, db3"]
    for digest in ("", "theirs"):
        assert "restore primacy.toml" not in decided(secret_digest=digest)[0]


def test_new_cluster_needs_one_major_version():
    def host(node, version="15.4"):
        return empty(node, server=ServerProgram(path="", version=f"(PostgreSQL) {version}"))

    assert decide(host("a", "15.9"), host)[1] == []
    (problem,) = decide(host("a", "18.1"), host)[1]
    assert problem.startswith("db1: its database server is of version 18")


ASYNCHRONOUS = TEXT + "[durability]\nacks = 0\n"


@pytest.mark.parametrize(
    ("here", "on_hosts", "stops"),
    [
        (ASYNCHRONOUS, ASYNCHRONOUS, True),
        (ASYNCHRONOUS, "", True),
        (TEXT, ASYNCHRONOUS, False),
        (ASYNCHRONOUS + "wait_s = 3\n", ASYNCHRONOUS, False),
        (ASYNCHRONOUS + "wait_s = 3\n", "", False),
        (ASYNCHRONOUS, ASYNCHRONOUS + "wait_s = 0\n", True),
        (ASYNCHRONOUS, TEXT, True),
    ],
)
def test_deployment_stops_if_it_would_leave_an_unconfirmed_acks_of_zero(here, on_hosts, stops):
    def host(node):
        upgraded = msgspec.structs.replace(running(node, OLD), config_text=on_hosts)
        return upgraded if on_hosts else empty(node)

    problems = decide(host("a"), host, goal(here))[1]
    assert ["durability.acks is 0" in each for each in problems] == [True] * stops


def test_a_cluster_below_the_level_of_release_0_8_0_is_stopped_for_its_upgrade():
    def behind(node):
        return running(node, OLD, level=8)

    steps = [INSTALL, "stop a with all other nodes, for the upgrade", "start a"]
    assert decide(behind("a"), behind) == (steps, [])
    plans, _ = plan_hosts(goal(), {host: behind(node) for host, node in NODES.items()})
    assert [(each.starts, each.switches) for each in plans.values()] == [
        ({node: OURS}, {}) for node in NODES.values()
    ]
