"""A copy that is known to be wrong serves no client, and the remedies end the outage."""

import asyncio
import shutil
import subprocess
from contextlib import closing
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from tests.integration.verification.databases import (
    ERRORS,
    cli,
    connect,
    sql,
    started,
    write_unlogged,
)
from tests.polling import until

import primacy
from primacy.cluster.suspects import mark_suspect
from primacy.coordination.records import read
from primacy.model import Member
from primacy.node.store.access import store_of
from primacy.replication.records import NODES_PREFIX, NodeStatus, node_key
from primacy.replication.suspicion import CRASHED

pytestmark = pytest.mark.integration

AMOUNT = "SELECT amount FROM orders WHERE id = 700"
BARRED = "its data is known to be wrong"
SHORT_HOLD = {"hold_s": 2.0}


def mark(cluster, node, cause, detail="row 7"):
    """Mark a node as a comparison would. MariaDB's majority cannot outvote a recent primary."""

    async def write():
        async with store_of(cluster.config) as store:
            status, _ = await read(store, node_key(NODES_PREFIX, node), NodeStatus)
            await mark_suspect(store, Member(node, status.incarnation), cause, detail, wall_s=1.0)

    asyncio.run(write())


def connect_to(cluster, url):
    return closing(connect(SimpleNamespace(config=cluster.config, url=url)))


def amount_on(connection):
    """Return the amount, or the text of the error."""
    try:
        cursor = connection.cursor()
        cursor.execute(AMOUNT)
        return cursor.fetchall()[0][0]
    except ERRORS as error:
        return str(error)


def new_amount(cluster, url):
    try:
        with connect_to(cluster, url) as connection:
            return amount_on(connection)
    except ERRORS as error:
        return str(error)


def health(cluster, node, path):
    url = f"http://{cluster.config.node(node).host}:{cluster.config.node(node).api_port}{path}"
    try:
        with urlopen(url, timeout=30) as answer:
            return answer.status
    except HTTPError as error:
        with error:
            return error.code


@pytest.mark.soak
@pytest.mark.release
def test_no_path_leads_to_an_outvoted_sqlite_node():
    with started("sqlite", {"router": SHORT_HOLD}) as cluster:
        wrong = cluster.replicas[0]
        write_unlogged(cluster, wrong, "UPDATE orders SET amount = 9000 WHERE id = 700")
        node, local = cluster.config.node(wrong), cluster.config.state_dir(wrong)
        options = "connect_timeout_s=3&timeout_s=3"
        routed = f"primacy://{node.host}:{node.ro_port}/db?target=any&{options}"
        direct = f"primacy://{node.database_address}/db?target=any&{options}"
        cli(cluster, "pause")
        until(lambda: new_amount(cluster, routed) == 9000)
        with (
            connect_to(cluster, routed) as reader,
            connect_to(cluster, direct) as direct_reader,
            connect_to(cluster, f"{routed}&local={local}") as local_reader,
        ):
            readers = (reader, direct_reader, local_reader)
            assert {amount_on(each) for each in readers for _ in range(30)} == {9000}
            assert cli(cluster, "verify")[0] == 1
            until(lambda: amount_on(reader) == amount_on(local_reader) == 700)
            until(lambda: BARRED in str(amount_on(direct_reader)))

        cli(cluster, "diverged", "dismiss", wrong)
        until(lambda: new_amount(cluster, direct) == 9000)
        cli(cluster, "resume")
        cluster.switchover(wrong)
        cli(cluster, "pause")
        with connect_to(cluster, f"{cluster.url}?{options}") as writer:
            assert amount_on(writer) == 9000
            assert cli(cluster, "verify")[0] == 1
            until(lambda: amount_on(writer) != 9000)
        assert BARRED in new_amount(cluster, f"{cluster.url}?{options}")
        until(lambda: BARRED in str(new_amount(cluster, direct)))
        with pytest.raises(primacy.Error, match=BARRED), primacy.changes(direct) as feed:
            next(iter(feed))
        assert {health(cluster, wrong, each) for each in ("/primary", "/read-only")} == {503}
        assert "Run `primacy resume`" in " ".join(cli(cluster, "status")[1].split())
        cli(cluster, "resume")
        until(lambda: new_amount(cluster, cluster.url) == 700)


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("mode", ["tcp", "session"])
@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
def test_routers_serve_nothing_from_a_wrong_copy(engine, mode):
    with started(engine, {"router": {**SHORT_HOLD, "mode": mode}}) as cluster:
        primary, replicas = cluster.primary, cluster.replicas
        cli(cluster, "pause")
        until(lambda: new_amount(cluster, cluster.read_url) == 700)
        with (
            connect_to(cluster, cluster.read_url) as reader,
            connect_to(cluster, cluster.url) as writer,
        ):
            assert amount_on(reader) == amount_on(writer) == 700
            for node in (*replicas, primary):
                mark(cluster, node, "outvoted")
            until(lambda: amount_on(reader) != 700 != amount_on(writer), within_s=30)
        assert BARRED in new_amount(cluster, cluster.url)
        assert new_amount(cluster, cluster.read_url) != 700
        assert health(cluster, primary, "/primary") == 503
        assert f"{primary}: clients are held" in cli(cluster, "status")[1]

        cli(cluster, "diverged", "dismiss", primary)
        until(lambda: new_amount(cluster, cluster.url) == 700)
        for node in replicas:
            cli(cluster, "diverged", "dismiss", node)
        mark(cluster, primary, "older")
        cli(cluster, "resume")
        until(lambda: cluster.primary != primary and new_amount(cluster, cluster.url) == 700)


@pytest.mark.soak
@pytest.mark.servers
def test_a_primary_in_doubt_after_a_crash_holds_clients_until_a_replica_returns():
    with started("mariadb", {"router": SHORT_HOLD}) as cluster:
        primary, (away, other) = cluster.primary, cluster.replicas
        cli(cluster, "pause")
        cluster.kill(away)
        for node in (other, primary):
            mark(cluster, node, "damaged", f"{CRASHED} during a TRUNCATE")
        cli(cluster, "resume")
        until(lambda: BARRED in str(new_amount(cluster, cluster.url)))
        assert f"`primacy diverged dismiss {primary}`" in " ".join(
            cli(cluster, "status")[1].split()
        )
        cluster.start(away)
        until(
            lambda: cluster.primary == away and new_amount(cluster, cluster.url) == 700,
            within_s=120,
        )


@pytest.mark.soak
def test_older_copy_serves_once_its_loss_is_accepted(tmp_path):
    with started("sqlite", {"router": SHORT_HOLD}) as cluster:
        folders = {each: cluster.config.state_dir(each) / "data" for each in cluster.nodes}

        def copy_data(copy):
            for node in cluster.nodes:
                cluster.kill(node)
            for node, folder in folders.items():
                copy(folder, tmp_path / node)

        def put(source, target):
            shutil.rmtree(target, ignore_errors=True)
            subprocess.run(["cp", "-a", source, target], check=True)

        copy_data(put)
        cluster.start()
        sql(cluster, "UPDATE orders SET amount = 1 WHERE id = 700")
        assert cli(cluster, "verify")[0] == 0
        copy_data(lambda folder, snapshot: put(snapshot, folder))
        cluster.start(wait=False)
        until(lambda: str(cli(cluster, "status", "--json")).count("older copy") >= 3)
        assert cli(cluster, "failover", "--accept-loss", *cluster.nodes)[0] == 0
        until(lambda: new_amount(cluster, cluster.url) == 700)
        cluster.wait_until_ready()
