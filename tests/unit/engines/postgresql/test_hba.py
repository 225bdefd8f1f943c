"""Whom the configured access rules admit once primacy has narrowed them."""

import random
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from primacy.config import parse
from primacy.engines.postgresql.hba import (
    parse_rules,
    with_bypass_refused,
    with_superuser_refused,
)

OWN = "127.0.0.1"
NETWORKS = ["10.0.0.0/8", "10.1.0.0/16", "10.1.2.3/32", "127.0.0.0/8", "0.0.0.0/0", "fd00::/8"]
ADDRESSES = [OWN, "127.0.0.9", "10.0.0.1", "10.1.2.3", "10.1.2.4", "255.255.255.255", "fd00::1"]


def method_for(rules, database, user, address):
    """Evaluate the rules as the server does. `replication` stands for physical replication."""
    for rule in rules:
        databases = rule.databases.split(",")
        is_database = database in databases or ("all" in databases and database != "replication")
        if rule.address in ("all", "samehost"):
            is_address = rule.address == "all" or address == OWN
        else:
            is_address = ip_address(address) in ip_network(rule.address)
        if is_database and is_address and (rule.names(user) or rule.names("all")):
            return rule.method
    return "reject"


def random_rules(rng):
    addresses = rng.choice([["all"], ["all", *NETWORKS]])
    return parse_rules(
        f"host {rng.choice(['all', 'app', 'replication', 'all,replication'])}"
        f" {rng.choice(['all', 'app', 'postgres', 'app,postgres'])} {rng.choice(addresses)}"
        f" {rng.choice(['md5', 'scram-sha-256', 'reject'])}"
        for _ in range(rng.randrange(5))
    )


@pytest.mark.parametrize("seed", range(5))
def test_primary_admits_the_same_clients_but_only_from_its_host_and_the_listed_networks(seed):
    rng = random.Random(seed)
    for _ in range(40):
        rules, listed = random_rules(rng), rng.sample(NETWORKS, rng.randrange(3))
        narrowed = parse_rules(map(str, with_bypass_refused(rules, listed, [OWN])))
        for address in ADDRESSES:
            is_listed = any(ip_address(address) in ip_network(each) for each in listed)
            wanted = method_for(rules, "app", "app", address)
            wanted = wanted if is_listed or address == OWN else "reject"
            assert method_for(narrowed, "app", "app", address) == wanted, (rules, listed, address)
            physical = ("replication", "app", address)
            assert method_for(narrowed, *physical) == method_for(rules, *physical)


@pytest.mark.parametrize(
    ("lines", "method"),
    [
        (["host all,replication all all md5"], "reject"),
        (["host all all all md5", "host all postgres all password"], "password"),
        (['host all app,"postgres" all password'], "password"),
        (["host all postgres 10.0.0.0/8 password", "host all all all md5"], "reject"),
        (["host all all all reject", "host all postgres all password"], "reject"),
    ],
)
def test_superuser_is_admitted_only_by_a_rule_that_names_it(lines, method):
    rules = parse_rules(lines)
    narrowed = with_superuser_refused(rules, "postgres")
    assert method_for(narrowed, "app", "postgres", OWN) == method
    assert method_for(narrowed, "replication", "postgres", OWN) == "reject"
    assert method_for(narrowed, "app", "app", OWN) == method_for(rules, "app", "app", OWN)


@pytest.mark.parametrize(
    ("rule", "node", "is_defeated"),
    [
        ("host app app 10.0.0.0/24 md5", {"host": "10.0.0.1"}, True),
        ("host app app 127.0.0.1/32 md5", {"host": "10.0.0.1", "listen": "0.0.0.0"}, True),
        ("host app app samehost md5", {"host": "10.0.0.1"}, True),
        ("host app app 10.9.0.0/24 md5", {"host": "db1"}, True),
        ("host all all 10.9.0.0/24 reject", {"host": "10.0.0.1"}, True),
        ("host replication barman 10.9.0.1/32 md5", {"host": "10.0.0.1"}, False),
        ("host app app 0.0.0.0/0 md5", {"host": "10.0.0.1"}, False),
        ("host app app 127.0.0.1/32 md5", {"host": "127.0.0.1"}, False),
    ],
)
def test_rule_that_the_routers_would_defeat_needs_their_own_list(rule, node, is_defeated):
    tree = {
        "cluster": {"name": "shop", "engine": "postgresql", "insecure": True},
        "postgresql": {"hba": [rule]},
        "nodes": {"a": node},
    }
    assert [each.key for each in parse(tree, Path())[1]] == ["postgresql.hba"] * is_defeated
    assert parse(tree | {"router": {"allow": ["10.0.0.0/24"]}}, Path())[1] == []
