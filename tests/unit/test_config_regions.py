"""Validation of purposes, sites and objectives, and the presets of `init`."""

import json
import tomllib
from pathlib import Path

import pytest

from primacy.cli.main import exit_code_of
from primacy.config import ENGINES, load, parse
from primacy.config.changes import refusals
from primacy.config.presets import PRESETS
from primacy.local.options import merged
from primacy.node.policy import policy
from primacy.node.store.access import roster
from primacy.node.tags import tag_url

SITES = {"a": "east", "b": "east", "c": "west", "d": "far"}


def parsed(lines=""):
    nodes = {n: {"host": f"127.0.0.{i}", "site": s} for i, (n, s) in enumerate(SITES.items(), 1)}
    base = {"cluster": {"name": "shop", "engine": "sqlite"}, "nodes": nodes}
    return parse(merged(base, tomllib.loads(lines.replace(";", "\n"))), Path())


@pytest.mark.parametrize(
    ("lines", "complaint"),
    [
        ("durability = {rpo_s = 0, rto_s = 4}", None),
        ("durability = {rpo_s = 1, rto_s = 7, acks = 0}", None),
        ("durability = {rpo_s = 0, acks = 0}", "asynchronously"),
        ("durability = {rpo_s = 0, on_timeout = 'degrade'}", "degrade"),
        ("durability.rpo_s = 0; cluster.dr_site = 'far'", "dr_site"),
        ("durability.rto_s = 3.9", "takes 4 s"),
        ("durability = {rto_s = 6, acks = 0}", "takes 7 s"),
        ("durability.rto_s = 9; cluster.profile = 'wan'", "takes 10 s"),
        ("durability = {rto_s = 60, acks = 'all'}", "too few replicas"),
        ("durability = {rto_s = 9, acks = 'all', on_timeout = 'degrade'}", "takes 14 s"),
        ("cluster.rpo_s = 0", "[durability]"),
        ("durability = {ack_from = 'other-site', acks = 2}", None),
        ("durability = {ack_from = 'other-site', acks = 3}", "with a as primary"),
        ("durability.ack_from = 'other-site'; nodes.b.site = ''", "a site for b"),
        ("cluster.dr_site = 'moon'", "has this site"),
        ("durability.acks = 3; nodes.d.purpose = 'backup'", "not counting d"),
        ("nodes.d.purpose = 'delayed'", "delay_s"),
        ("nodes.d.delay_s = 5; nodes.c.upstream = 'd'", "cannot be an upstream"),
    ],
)
def test_rules(lines, complaint):
    problems = [str(each) for each in parsed(lines)[1]]
    assert any(complaint in each for each in problems) if complaint else problems == []


@pytest.mark.parametrize(
    "line", ["nodes.d.purpose = 'analytics'", "nodes.d.delay_s = 9", "cluster.dr_site = 'far'"]
)
def test_a_reserved_node_is_neither_counted_nor_promoted(line):
    config, _ = parsed(f"{line}; durability.acks = 'all'")
    assert policy(config).passive == policy(config).never_promote == {"d"}
    assert config.acks == roster(config).acks_max == 2


def test_a_replica_must_leave_the_sync_set_before_it_is_delayed():
    delayed, _ = parsed("nodes.d.delay_s = 9")
    assert [each.key for each in refusals(parsed()[0], delayed)] == ["nodes.d.delay_s"]
    assert not refusals(parsed("nodes.d.purpose = 'analytics'")[0], delayed)


def test_a_tag_url_names_only_the_tagged_servers():
    config, _ = parsed("nodes.c.purpose = 'analytics'; nodes.d.purpose = 'analytics'")
    url = tag_url(config, "analytics", "primacy://u@x:1/db?hosts=y:1&target=replica")
    assert url == "primacy://u@127.0.0.3:3306/db?target=replica&hosts=127.0.0.4:3306"


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("preset", PRESETS)
def test_every_preset_is_valid_on_every_engine(tmp_path, capsys, engine, preset):
    path = tmp_path / "primacy.toml"
    nodes = [f"--node={n}=127.0.0.1" for n in "acd"] + [f"--site={n}={SITES[n]}" for n in "acd"]
    line = ["init", "--name=x", f"--engine={engine}", f"--preset={preset}", f"--config={path}"]
    assert exit_code_of([*line, *nodes, "--json"]) == 0
    mode, config = json.loads(capsys.readouterr().out)["preset"]["mode"], load(path)
    assert (config.acks == 0) == (mode == "asynchronous")
    assert bool(config.ack_sites) == (config.durability.rpo_s == 0) == (mode == "synchronous")


def init(path, nodes, *options):
    hosts = [f"--node={name}=127.0.0.1" for name in nodes]
    return exit_code_of(["init", "--name=x", f"--config={path}", *hosts, *options])


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize(("nodes", "rto_s"), [("abc", 30), ("ab", None)])
def test_a_preset_omits_an_rto_that_the_nodes_cannot_meet(tmp_path, capsys, preset, nodes, rto_s):
    path = tmp_path / "primacy.toml"
    assert init(path, nodes, f"--preset={preset}") == 0
    durability = load(path).durability
    assert (durability.rpo_s, durability.rto_s) == (PRESETS[preset].settings["rpo_s"], rto_s)
    assert ("left out of the preset" in capsys.readouterr().err) == (rto_s is None)


def test_init_names_an_external_store_but_never_its_password(tmp_path, capsys):
    path = tmp_path / "primacy.toml"
    assert init(path, "ab", "--store=etcd://app:hunter2@127.0.0.1:1") == 2
    assert "hunter2" not in capsys.readouterr().err
    assert init(path, "ab", "--store=etcd://127.0.0.1:1") == 0
    assert load(path).store.url == "etcd://127.0.0.1:1"


@pytest.mark.parametrize(("nodes", "voters"), [("abcxy", "abc"), ("abxy", "abxy")])
def test_init_keeps_the_dr_site_out_of_the_majority_or_warns(tmp_path, capsys, nodes, voters):
    path = tmp_path / "primacy.toml"
    assert init(path, nodes, "--site=x=far", "--site=y=far", "--dr-site=far") == 0
    assert load(path).voters == tuple(voters)
    assert ("while it is unreachable" in capsys.readouterr().err) == ("x" in voters)
