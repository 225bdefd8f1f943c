"""What an administrator sees when a node's certificate, disk or majority is gone."""

import shutil

import pytest
from tests.integration.cli.remedies import assert_gone, follow, remedy_for, run_commands
from tests.integration.security.support import cli
from tests.integration.security.tls_clients import http
from tests.polling import until

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.soak]


@pytest.fixture
def cluster():
    with primacy.local_cluster(tls=True, partitions=False) as running:
        yield running


def test_a_node_with_a_damaged_certificate_is_reported_and_not_restarted(cluster, capsys):
    node = cluster.replicas[0]
    path = cluster.directory / f"tls/node-{node}.pem"
    path.write_bytes(path.read_bytes()[:-200])
    restart = ("restart", "--node", node, "--agents")
    assert "would not start again" in str(cli(cluster, *restart, code=1)) + capsys.readouterr().err
    run_commands(cluster, remedy_for(cluster, f"{node} would not start again"))
    shutil.copytree(cluster.directory / f"bundles/{node}/tls", path.parent, dirs_exist_ok=True)
    assert cli(cluster, *restart)["is_done"]
    assert_gone(cluster, "would not start again")


def test_a_wiped_node_accepts_no_removed_token_and_is_replaced(cluster, capsys):
    node, other = cluster.replicas
    removed = cluster.config.api_token()
    cli(cluster, "token", "remove", "default")

    def status():
        try:
            return http(cluster, cluster.config.node(node).api_port, "/status", token=removed)[0]
        except OSError:
            return None

    cluster.kill(node)
    cli(cluster, "certs", "rotate", code=1)
    assert f"{node} must take part" in capsys.readouterr().err
    cli(cluster, "stop", "--node", other)
    assert "writes stop" in capsys.readouterr().err
    for each in cluster.nodes:
        cluster.kill(each)
    shutil.rmtree(cluster.config.state_dir(node))
    cluster.processes.start(node)
    assert until(status) == 503
    for each in cluster.nodes:
        cluster.processes.start(each)
    until(lambda: status() == 401)
    follow(cluster, "may not vote")
