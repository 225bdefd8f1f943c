"""The container entry point, run as the first process of a PID namespace."""

import asyncio
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
import tomlkit
import yaml

import primacy
from primacy.clock import SystemClock
from primacy.local.readiness import cluster_problems, read_view
from primacy.node.store.access import store_of

pytestmark = [pytest.mark.integration, pytest.mark.servers]

DEPLOY = Path(__file__).parents[3] / "deploy"
PROGRAMS = Path(sys.executable).parent


def command(cluster, *arguments):
    line = [PROGRAMS / "primacy", *arguments, "--config", cluster.config_path]
    return subprocess.run(line, capture_output=True, text=True, check=False, timeout=120)


def start_container(cluster, node):
    """Start the node from a bundle, with its existing state directory."""
    root = cluster.config_path.parent
    tree = tomlkit.parse(cluster.config_path.read_text())
    tree["nodes"][node]["state_dir"] = str(cluster.config.state_dir(node))
    cluster.config_path.write_text(tomlkit.dumps(tree))
    files = [path.name for path in root.glob("primacy.*")]
    subprocess.run(["tar", "-cf", "bundle.tar", "tls", *files], cwd=root, check=True)
    environment = os.environ | {
        "PRIMACY_CONFIG": str(root / "container/primacy.toml"),
        "PATH": f"{PROGRAMS}:{os.environ['PATH']}",
    }
    namespace = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    line = [*namespace, DEPLOY / "entrypoint.sh", node, root / "bundle.tar"]
    return subprocess.Popen(line, env=environment)


def child_of(parent):
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if f"\nPPid:\t{parent}\n" in path.read_text():
                return int(path.parent.name)
    raise AssertionError(f"process {parent} has no child")


def wait_until_healthy(cluster, container):
    """Read the store directly, because the cluster cannot see processes in the namespace."""
    config, since_s = cluster.config, time.time()

    async def problems():
        async with store_of(config) as store:
            view = await read_view(store, SystemClock())
        return cluster_problems(config, view, config.members, since_s)

    while found := asyncio.run(problems()):
        assert container.poll() is None
        assert time.time() < since_s + 120, found
        time.sleep(0.2)


def probe_statuses(config, node):
    *_, stateful_set = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    context = ssl.create_default_context(cafile=config.directory / config.tls.ca_file)
    own = config.node(node)
    for name in ("startupProbe", "livenessProbe", "readinessProbe"):
        probe = container[name]["httpGet"]
        url = f"{probe['scheme']}://{own.host}:{own.api_port}{probe['path']}"
        with urllib.request.urlopen(url, context=context, timeout=30) as response:
            yield response.status


def test_sigterm_switches_over_and_exits_with_zero():
    settings = {"cluster": {"lease_ttl_s": 10.0}}
    with primacy.local_cluster(tls=True, partitions=False, settings=settings) as cluster:
        node = cluster.stop(cluster.replicas[0])
        cluster.wait_until_ready()
        with start_container(cluster, node) as container:
            try:
                wait_until_healthy(cluster, container)
                switchover = command(cluster, "switchover", "--to", node)
                assert switchover.returncode == 0, switchover.stderr
                wait_until_healthy(cluster, container)
                assert list(probe_statuses(cluster.config, node)) == [200, 200, 200]
                os.kill(child_of(container.pid), signal.SIGTERM)
                assert container.wait(120) == 0
            finally:
                container.kill()
        assert cluster.primary != node
        history = json.loads(command(cluster, "history", "--json").stdout)
        assert max(history, key=lambda each: each["epoch"])["kind"] == "switchover"
