"""docs/manual/deployment.md, with a network namespace for each host."""

import random
import shutil
from contextlib import closing
from urllib.parse import quote

import pytest
from tests.integration.membership.hosts import Hosts, Ledger

import primacy
from primacy.local.network import Namespaces, why_no_namespaces

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.fixture
def hosts(root):
    if reason := why_no_namespaces():
        pytest.skip(f"unavailable: {reason}")
    with (
        closing(Namespaces("abcde", random.Random())) as network,
        closing(Hosts(root, network)) as made,
    ):
        yield made


def node_serials(hosts):
    found = hosts.json("certs")["certificates"]
    return {each["serial"] for each in found if each["source"] == "reported by the node"}


def test_replace_grow_shrink_and_rotate_with_tls(hosts):
    a, b, c, d, e = (f"{name}={hosts.network.host(name)}" for name in "abcde")
    nodes = ("--node", a, "--node", b, "--node", c)
    hosts.run("init", "--name", "shop", "--user", "app", "--state-dir", "state", *nodes)
    assert hosts.config.tls.mode == "require"
    for path in hosts.admin.rglob("primacy.toml"):
        path.write_text(path.read_text().replace("[cluster]\n", "[cluster]\nlease_ttl_s = 8.0\n"))
    hosts.install(*"abc")
    primary = hosts.wait_until_healthy()
    password = quote((hosts.admin / "app.password").read_text().strip(), safe="")
    addresses = ",".join(map(hosts.network.host, "abc"))
    url = f"primacy://app:{password}@{addresses}/db?tls_ca={hosts.admin}/tls/ca.crt"
    ledger = Ledger(lambda: primacy.connect(url))

    with ledger.writing():
        ledger.wait_for_writes()
        hosts.kill(primary)
        shutil.rmtree(hosts.root / primary)
        ledger.wait_for_writes()
        hosts.change("replace", primary, install=primary)
        hosts.change("add", d, e, install="de")
        hosts.wait_until_healthy()
        hosts.change("remove", "a", "b")
        before = node_serials(hosts)
        hosts.run("certs", "rotate")
        assert len(node_serials(hosts) - before) == 3
    assert hosts.wait_until_healthy() in "cde"
