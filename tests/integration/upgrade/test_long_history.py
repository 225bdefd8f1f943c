"""Real clusters that have had more changes of primary than the store keeps records for."""

import os
import secrets
from collections import Counter
from contextlib import closing, suppress

import pytest
from tests import coordination_services, servers
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

from primacy.config import load
from primacy.coordination.api import Put, Txn
from primacy.coordination.pagination import read_all
from primacy.errors import Rejected
from primacy.local.cluster import run_blocking
from primacy.node.store.access import store_of
from primacy.replication.records import RequestOutcome, encoded

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.release,
    pytest.mark.parametrize("release", ["0.7.0"]),
    coordination_services.LEAKY_CLIENTS,
]
services = coordination_services.services

RINGS = ("cluster/decisions", "cluster/audit")
"""They have fixed numbers of entries, which a few changes do not reach."""
ROTATED_FILES = ("*.log", "*.out", "store/*")
"""They grow to a fixed size, which a few changes do not reach."""
SLACK_BYTES = 32
"""A file of fixed structure varies in size with the digits of its numbers."""


def install_with_short_memory(machine):
    machine.upgrade()
    policy = machine.home / "src/primacy/cluster/policy.py"
    policy.write_text(policy.read_text() + "EPOCHS_KEPT = EPOCHS_KEPT_IN_ONE_OBJECT = 2\n")


def with_store(machine, work):
    async def run():
        async with store_of(load(machine.config_path)) as store:
            return await work(store)

    return run_blocking(run())


def key_counts(machine):
    items = with_store(machine, lambda store: read_all(store, "cluster/")).items
    keys = (each.key for each in items if not each.key.startswith(RINGS))
    return Counter(key.split("/")[1] for key in keys if key.count("/") > 1)


def file_sizes(machine):
    """Return the size of each file in the state directories, apart from the database's own."""
    config, sizes = load(machine.config_path), {}
    for node in config.nodes:
        folder = config.state_dir(node)
        for path in folder.rglob("*"):
            name = path.relative_to(folder)
            if name.parts[0] != "data" and not any(map(name.match, ROTATED_FILES)):
                with suppress(FileNotFoundError):
                    sizes[node, str(name)] = path.stat().st_size
    return sizes


@pytest.mark.parametrize("store", ["embedded", "consul"])
def test_no_prefix_or_state_file_is_larger_after_twice_as_many_changes(machine, services, store):
    install_with_short_memory(machine)
    options = () if store == "embedded" else ("--store", services(store).url)
    machine.up("sqlite", "--set=verify.every_s=0", *options)

    def change_six_times():
        for _ in range(6):
            machine.run("switchover", "--to", "abc"["abc".index(machine.healthy_primary()) - 1])

    change_six_times()
    until(lambda: key_counts(machine)["services"] == 3, "the new primary has listed all nodes")
    before, sizes_before = key_counts(machine), file_sizes(machine)
    change_six_times()
    with suppress(AssertionError):  # The next line says which prefixes have grown.
        until(lambda: key_counts(machine) <= before)
    assert not key_counts(machine) - before
    grown = {
        name: (sizes_before.get(name), size)
        for name, size in file_sizes(machine).items()
        if name not in sizes_before or size > sizes_before[name] + SLACK_BYTES
    }
    assert sizes_before
    assert not grown


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_node_from_before_the_oldest_record_is_copied_and_its_data_kept(
    machine, engine, monkeypatch
):
    if engine != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    install_with_short_memory(machine)
    url = machine.up(engine)["url"]
    ledger = Ledger(lambda: connect(url))
    with ledger.writing():
        absent = machine.healthy_primary()
        machine.crash(absent)
        until(lambda: machine.run("status", code=None)["primary"] not in (None, absent))
    for _ in range(3):
        with ledger.writing():
            machine.run("switchover")
    machine.run("up", "--timeout", WITHIN_S)
    (kept,) = until(lambda: list(machine.home.glob(".primacy/*/kept/*")), "the old data")
    assert kept.parents[1].name == absent
    until(
        lambda: "older than the oldest epoch" in str(machine.run("status", code=None)["problems"])
    )
    machine.run("diverged", "dismiss", kept.name)
    machine.healthy_primary()
    machine.run("switchover", "--to", absent)
    with closing(connect(url)) as connection:
        assert ledger.acknowledged <= rows(connection)


async def fill(store):
    with suppress(Rejected):
        while True:
            names = [secrets.token_hex(64) for _ in range(50)]
            outcomes = [RequestOutcome(request_id=each, is_done=True, detail="") for each in names]
            puts = (Put(f"cluster/outcomes/{each.request_id}", encoded(each)) for each in outcomes)
            await store.txn(Txn(then=(*puts, Put("cluster/filler", b""))))


def test_store_that_an_earlier_release_has_filled_recovers(machine, services):
    url = machine.up("sqlite", "--store", services("consul").url)["url"]
    ledger = Ledger(lambda: connect(url))
    with ledger.writing():
        machine.healthy_primary()
    with_store(machine, fill)
    machine.run("down")
    machine.upgrade()
    machine.run("up", "--timeout", WITHIN_S)
    with ledger.writing():
        until(lambda: key_counts(machine)["outcomes"] == 100, "the clean-up")
    with_store(machine, lambda store: store.txn(Txn(then=(Put("application", b""),))))
    with closing(connect(url)) as connection:
        assert ledger.acknowledged <= rows(connection)
