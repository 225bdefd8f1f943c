"""A restore in place on separate hosts with TLS, from a directory that has no archive."""

import random
import subprocess
import time
from contextlib import closing, suppress
from itertools import takewhile
from urllib.parse import quote

import pytest
from tests.integration.membership.hosts import PRIMACY, Hosts, wait_for

import primacy
from primacy.errors import Unavailable
from primacy.local.cluster import run_blocking
from primacy.local.network import Namespaces, why_no_namespaces
from primacy.node.store.access import singles_of
from primacy.replication.restore import FIRST_EPOCH_KEY

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture
def hosts(root):
    if reason := why_no_namespaces():
        pytest.skip(f"unavailable: {reason}")
    with (
        closing(Namespaces("abc", random.Random())) as network,
        closing(Hosts(root, network)) as made,
    ):
        nodes = [f"--node={name}={network.host(name)}" for name in "abc"]
        made.run("init", "--name", "shop", "--user", "app", "--state-dir", "state", *nodes)
        for path in made.admin.rglob("primacy.toml"):
            text = path.read_text().replace("[cluster]\n", "[cluster]\nlease_ttl_s = 8.0\n")
            path.write_text(f'{text}\n[backup]\nurl = "archive"\n')
        (root / "volume").mkdir()
        for name in "abc":
            (root / name).mkdir()
            (root / name / "archive").symlink_to(root / "volume")
        made.install(*"abc")
        yield made


def sql(hosts, *statements):
    password = quote((hosts.admin / "app.password").read_text().strip(), safe="")
    addresses = ",".join(map(hosts.network.host, "abc"))
    url = f"primacy://app:{password}@{addresses}/db?tls_ca={hosts.admin}/tls/ca.crt"
    with closing(primacy.connect(url, isolation_level=None)) as connection:
        return [connection.execute(each).fetchall() for each in statements][-1]


async def knows_of_restore(config, node):
    """Ask the node's own member of the store, which can lag behind its agent."""
    with suppress(Unavailable):
        async with singles_of(config) as singles:
            return (await singles[node].range(FIRST_EPOCH_KEY, is_serializable=True)).items


def test_nodes_finish_the_restore_and_refuse_to_recover_from_an_absent_one(hosts):
    primary = hosts.wait_until_healthy()
    hosts.run("backup", "create")
    sql(hosts, "CREATE TABLE orders (id)", "INSERT INTO orders VALUES (1), (2)")
    target = f"@{time.time()}"
    sql(hosts, "DROP TABLE orders")
    absent = min(set("abc") - {primary})
    hosts.kill(absent)

    argv = [*PRIMACY, "restore", "--in-place", "--to-time", target, "--yes"]
    with subprocess.Popen(argv, cwd=hosts.admin, stdout=subprocess.PIPE, text=True) as process:
        shown = "".join(takewhile(lambda line: not line.startswith("[1/4]"), process.stdout))
        process.kill()
    assert "1  DROP TABLE orders" in shown
    wait_for(lambda: ("restore", "done") in [(j["kind"], j["state"]) for j in hosts.json("jobs")])
    assert sql(hosts, "SELECT id FROM orders") == [(1,), (2,)]
    assert not (hosts.admin / "archive").exists()

    hosts.run("pause")  # The absent node then learns of the restore, but is not cloned.
    hosts.start(absent)
    wait_for(lambda: run_blocking(knows_of_restore(hosts.config, absent)))
    hosts.kill(*"abc")
    refusal = hosts.run("recover", "--node", absent, "--yes", on=absent, status=2)
    assert "has discarded the data" in refusal
