"""Delayed and analytics replicas, and a drill, on real servers."""

import asyncio
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import urlopen

import pytest
from tests import servers
from tests.integration.regions.support import as_json, command, query, start
from tests.polling import until

from primacy.node.components import router_pid_file
from primacy.node.store.access import store_of
from primacy.operations.verify.roster import read_statuses

pytestmark = pytest.mark.integration

SERVERS = [
    pytest.param(engine, marks=[pytest.mark.servers, pytest.mark.soak])
    for engine in ("postgresql", "mariadb", "mysql")
]
ROWS = "SELECT id FROM t"
GUIDE = Path(__file__).parents[3] / "docs/topics/replicas.md"
COPYING_BACK = GUIDE.read_text().partition("### Copying a table back")[2]


def rows_if_any(url):
    with suppress(Exception):  # The user and the table arrive only after the delay.
        return query(url, ROWS)


def get(cluster, node, path):
    try:
        with urlopen(f"http://{cluster.config.api_address(node)}{path}") as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, ""


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "nodes": {"d": {"delay_s": 3}},
        "durability": {"rpo_s": 0, "rto_s": 600},
    }
    with start(nodes=4, settings=settings) as running:
        yield running


@pytest.mark.soak
def test_a_delayed_replica_applies_late_and_is_reached_by_its_tag(cluster):
    began_s = time.monotonic()
    query(cluster.url, "CREATE TABLE t AS SELECT 1 AS id")
    assert "d" not in as_json(cluster, "status")["durability"]["members"]
    assert until(lambda: rows_if_any(cluster.tag_urls["delayed"])) == [1]
    assert time.monotonic() - began_s >= 3
    until(lambda: get(cluster, "d", "/replica?tag=delayed")[0] == 200)
    assert get(cluster, "d", "/replica")[0] == 503
    assert get(cluster, "b", "/replica?tag=delayed")[0] == 503


@pytest.mark.soak
def test_a_drill_is_recorded_and_satisfies_the_doctor(cluster):
    old = cluster.wait_until_ready()
    assert command(cluster, "drill").returncode == 2
    drill = as_json(cluster, "drill", "--yes", "--fault", "crash")
    assert (drill["ok"], drill["old_primary"], drill["lost"]) == (True, old, 0)
    assert drill["new_primary"] == cluster.primary not in (old, "d")
    assert drill["acknowledged"] >= 50
    assert not query(cluster.url, "SELECT name FROM sqlite_schema WHERE name LIKE 'drill%'")
    checks = {each["name"]: each["status"] for each in as_json(cluster, "doctor")["checks"]}
    assert (checks["drill"], checks["objectives"], checks["backup"]) == ("ok", "ok", "warning")
    assert 'objective="rpo"} 1.0' in get(cluster, "b", "/metrics")[1]


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["sqlite", *SERVERS])
def test_the_delay_survives_a_restart_and_a_failover(engine):
    delay_s = 40
    with start(engine, nodes=4, settings={"nodes": {"d": {"delay_s": delay_s}}}) as cluster:
        delayed = cluster.tag_urls["delayed"]
        query(cluster.url, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
        query(cluster.url, "INSERT INTO t VALUES (1)")
        assert until(lambda: rows_if_any(delayed)) == [1]

        mistake_s = time.monotonic()
        query(cluster.url, "UPDATE t SET id = 2")
        drill = as_json(cluster, "drill", "--yes", "--fault", "crash")
        assert (drill["ok"], drill["lost"]) == (True, 0)
        query(cluster.url, "INSERT INTO t VALUES (3)")
        cluster.start(cluster.kill("d"))

        until(lambda: 2 in query(delayed, ROWS))
        assert time.monotonic() - mistake_s >= delay_s - 1  # Binary logs have whole seconds.
        until(lambda: query(delayed, ROWS) == [2, 3])
        assert as_json(cluster, "status")["nodes"][3]["health"] == "ok"


def set_delay(cluster, delay_s):
    text = re.sub(r"(?m)^delay_s = .*", f"delay_s = {delay_s}", cluster.config_path.read_text())
    (new := cluster.config_path.with_name("new.toml")).write_text(text)
    applied = command(cluster, "config", "apply", new)
    assert (applied.returncode, "warning" in applied.stderr) == (0, False), applied.stderr
    assert as_json(cluster, "status")["nodes"][-1]["delay_s"] == delay_s


def starts(cluster):
    async def read():
        async with store_of(cluster.config) as store:
            return await read_statuses(store)

    return {
        node: (each.agent, each.server_start, router_pid_file(cluster.config, node).read_text())
        for node, each in asyncio.run(read()).items()
    }


def follow_recipe(cluster, engine):
    def login(url):
        parts = urlsplit(url)
        options = f"--host {parts.hostname} --port {parts.port} --user {parts.username}"
        password = unquote(parts.password or "")
        return url if engine == "postgresql" else f"{options} --password={password}"

    recipes = re.findall(r"(?s)```sh\n(.*?)```", COPYING_BACK)
    recipe = recipes[["sqlite", "postgresql", "mariadb", "mysql"].index(engine)]
    folders = [Path(sys.executable).parent]
    if engine == "mysql":
        folders.append(servers.directory(engine) / "bin")
    environment = {
        "PATH": os.pathsep.join([*map(str, folders), os.environ["PATH"]]),
        "PRIMACY_CONFIG": str(cluster.config_path),
        "DELAYED": login(cluster.tag_urls["delayed"]),
        "CLUSTER": login(cluster.url),
    }
    subprocess.run(
        ["bash", "-o", "pipefail", "-c", recipe], env=os.environ | environment, check=True
    )


def move_aside(cluster, engine):
    [statements] = re.findall(rf"(?im)^\|[\w ]* {engine} [\w ]*\| `(.*?)`", COPYING_BACK)
    for statement in statements.split("; "):
        query(cluster.url, statement)
    if engine == "sqlite":
        query(cluster.url, "DROP INDEX by_id")


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["sqlite", *SERVERS])
def test_the_delay_changes_without_a_restart_and_the_table_is_copied_back(engine):
    settings = {"nodes": {"b": {"delay_s": 1}}, "durability": {"acks": 0}}
    orders, short_s = "SELECT id FROM orders", 20
    with start(engine, nodes=2, settings=settings) as cluster:
        delayed = cluster.tag_urls["delayed"]
        before = starts(cluster)
        query(cluster.url, "CREATE TABLE orders (id SERIAL PRIMARY KEY)")
        query(cluster.url, "CREATE INDEX by_id ON orders (id)")
        query(cluster.url, "INSERT INTO orders VALUES (1)")
        query(cluster.url, "CREATE TABLE t AS SELECT 1 AS id")
        until(lambda: rows_if_any(delayed))
        set_delay(cluster, short_s)
        query(cluster.url, "DROP TABLE orders")
        mistake_s = time.monotonic()
        set_delay(cluster, 3600)
        time.sleep(max(0, mistake_s + short_s + 2 - time.monotonic()))
        follow_recipe(cluster, engine)
        assert query(cluster.url, orders) == [1]
        query(cluster.url, "UPDATE orders SET id = 0")
        move_aside(cluster, engine)
        follow_recipe(cluster, engine)
        assert query(cluster.url, orders) == [1]
        query(cluster.url, "DROP INDEX by_id" + " ON orders" * (engine in ("mariadb", "mysql")))

        query(cluster.url, "INSERT INTO t VALUES (2)")
        set_delay(cluster, 1)
        until(lambda: rows_if_any(delayed) == [1, 2])
        assert starts(cluster) == before
