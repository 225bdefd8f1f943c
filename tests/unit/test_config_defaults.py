"""There is one set of defaults: a file with only the required keys is like one from `init`."""

import tomllib
from pathlib import Path

import pytest

from primacy.cli.init_file import InitOptions, checked, completed, rendered
from primacy.config import ENGINES, parse
from primacy.config.changes import changes
from primacy.local.options import ClusterOptions
from primacy.local.setup import planned_config
from primacy.node.components import router_digest

HERE = Path("/cluster")
SAFE = {
    "backup.full_every_s": 6 * 86_400,
    "backup.prove_every_s": 7 * 86_400,
    "cluster.minor_updates": "automatic",
    "cluster.on_left_behind": "refuse",
    "durability.absent_failover": "refuse",
    "postgresql.failover_slots": "all",
    "router.interrupted_commits": "wait",
    "router.replace_table_select": "refuse",
    "router.unreplicated_writes": "strict",
    "sqlite.user": "auto",
    "verify.every_s": 86_400,
}


def minimal(engine, count=3, **tables):
    nodes = {f"n{n}": {"host": f"127.0.0.{n}"} for n in range(1, count + 1)}
    config, problems = parse(
        {"cluster": {"name": "shop", "engine": engine}, "nodes": nodes, **tables}, HERE
    )
    assert problems == []
    return config


def text_of_init(config, **options):
    nodes = tuple((name, node.host) for name, node in config.nodes.items())
    given = InitOptions(name="shop", engine=config.cluster.engine, nodes=nodes, **options)
    return rendered(completed(given, HERE))


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("engine", ENGINES)
def test_init_adds_only_what_depends_on_the_site(engine, count):
    config = minimal(engine, count)
    text = text_of_init(config, backup="/archive")
    differences = [each.key for each in changes(config, checked(text, HERE))]
    assert [each for each in differences if each != "cluster.state_dir"] == ["backup.url"]
    assert tomllib.loads(text).keys() == {"cluster", "backup", "nodes"}
    assert config.acks == min(1, count - 1)


@pytest.mark.parametrize("engine", ENGINES)
def test_defaults_are_the_safe_values(engine):
    tree = minimal(engine).model_dump()
    assert {key: tree[key.split(".")[0]][key.split(".")[1]] for key in SAFE} == SAFE
    assert tree["router"]["mode"] == ("tcp" if engine == "sqlite" else "session")


@pytest.mark.parametrize(
    ("engine", "section"),
    [
        ("postgresql", {"hba": ["hostssl all all all cert"]}),
        ("postgresql", {"hba": ["host all all all gss"]}),
        ("mariadb", {"settings": {"ssl-cert": "/etc/own.pem"}}),
        ("mysql", {"settings": {"ssl_cert": "/etc/own.pem"}}),
    ],
)
def test_router_only_forwards_if_the_server_must_see_the_clients_connection(engine, section):
    assert minimal(engine, **{engine: section}).router.mode == "tcp"


def test_router_is_restarted_for_the_values_in_force_however_they_are_written():
    plain = router_digest(minimal("postgresql"))
    same = {"mode": "session", "interrupted_commits": "wait", "direct_clients": ["10.0.0.0/8"]}
    assert router_digest(minimal("postgresql", router=same)) == plain
    assert router_digest(minimal("postgresql", router={"interrupted_commits": "allow"})) != plain
    assert (
        plain != "f4d91ae3a9484f4f"
    )  # That of release 0.8.0, whose router had no reply gate by default.


@pytest.mark.parametrize("options", [{"acks": 0}, {"preset": "social"}, {"preset": "iot"}])
def test_asynchronous_replication_that_was_asked_for_is_confirmed(options):
    config = checked(text_of_init(minimal("sqlite"), **options), HERE)
    assert (config.acks, config.is_asynchronous_unasked) == (0, False)
    assert minimal("sqlite", durability={"acks": 0}).is_asynchronous_unasked


def test_acks_of_zero_for_up_is_confirmed(tmp_path):
    config = planned_config(tmp_path, ClusterOptions(settings={"durability": {"acks": 0}}))
    assert (config.acks, config.is_asynchronous_unasked) == (0, False)
