"""The entry point, run as the Kubernetes and Compose files say, but without a container engine."""

import json
import os
import re
import shlex
import shutil
import signal

import pytest
import yaml
from tests import servers
from tests.integration.deployment.compose import compose_services
from tests.integration.manual.blocks import ROOT, blocks_of
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

*_, STATEFUL_SET = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
POD = STATEFUL_SET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
NAMES = [f"primacy-{number}" for number in range(STATEFUL_SET["spec"]["replicas"])]
USER = """setpriv --reuid {runAsUser} --regid {runAsGroup} --groups {fsGroup} --no-new-privs \
    --bounding-set -all --pdeathsig keep env -C /var/lib/primacy HOME=/nonexistent \
    PRIMACY_CONFIG=/var/lib/primacy/config/primacy.toml""".format(**POD["securityContext"])
FS_GROUP = """
    chgrp -hR {fsGroup} /var/lib/primacy /opt/bundles
    chmod -R ug+rw /var/lib/primacy
    find /var/lib/primacy -type d -exec chmod ug+x,g+s {{}} +
    chmod 440 /opt/bundles/*
""".format(**POD["securityContext"])
"""What the kubelet does to the volume and the Secret, unless it can skip them."""
READ_ONLY = "for each in /etc /opt /usr /var /tmp /run; do mount -o remount,bind,ro $each; done;"
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", "")
HEALTHCHECK = shlex.join(json.loads(re.search("^HEALTHCHECK .* CMD (.*)", DOCKERFILE, re.M)[1]))
CREATE_USER = re.search("^RUN (useradd .*)", DOCKERFILE, re.M)[1]
ENGINES = ["sqlite", "postgresql"]
LARGE_SORT = """WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000)
    SELECT count(*) FROM (SELECT DISTINCT printf('%d%.2000c', i, 'x') FROM n)"""
"""SQLite needs a temporary file for this."""


def install_image(host, names):
    host.boot("sleep", "infinity")
    shutil.copy(ROOT / "deploy/entrypoint.sh", host.path("/usr/local/bin/primacy-node"))
    host.sh(f"echo '{names}' >>/etc/hosts; {CREATE_USER}")


def create_pods(network, admin, engine):
    pods = {name: network.host(name, number) for number, name in enumerate(NAMES, 1)}
    names = "".join(f"{pod.address} {name}.primacy\n" for name, pod in pods.items())
    admin.sh(f"echo '{names}' >>/etc/hosts")
    (steps,) = [b for b in blocks_of(ROOT / "docs/topics/containers.md") if "kubectl" in b.text]
    admin.sh(steps.text.partition("kubectl")[0].replace("--engine sqlite", f"--engine {engine}"))
    for pod in pods.values():
        install_image(pod, names)
        shutil.copytree(admin.home / "secret", pod.path("/opt/bundles"))
        pod.sh("chmod 755 /opt/bundles")
    return pods


def start(pod):
    arguments = " ".join(CONTAINER["args"]).replace("$(NODE)", pod.disk.name)
    command = f"exec {USER} primacy-node {arguments.replace(' /', ' /opt/')}"
    assert CONTAINER["securityContext"]["readOnlyRootFilesystem"]
    pod.boot("sh", "-ec", f"{FS_GROUP} {READ_ONLY} {command}")


def stop(*pods):
    for pod in pods:
        os.kill(pod.pid, signal.SIGTERM)
    for pod in pods:
        assert pod.process.wait(POD["terminationGracePeriodSeconds"]) == 0


def output(*pods):
    return "".join((pod.disk / "console").read_text() for pod in pods)


def passes(admin, pod, probe):
    assert pod.process.poll() is None, output(pod)
    url = "{scheme}://{0}:{port}{path}".format(pod.address, **CONTAINER[probe]["httpGet"])
    return admin.succeeds(f"curl --fail --insecure --max-time 5 {url}")


def wait_until_ready(admin, *pods):
    until(lambda: all(passes(admin, pod, "readinessProbe") for pod in pods), "ready pods")


def sql(admin, statement):
    return admin.sh(f'primacy sql --user app --password-file app.password -c "{statement}"')


@pytest.mark.parametrize("engine", ENGINES)
def test_pods_of_a_plain_user_keep_their_data_when_restarted_with_fs_group(network, engine):
    servers.directory("postgresql")
    admin = network.host("admin", 100)
    admin.boot("sleep", "infinity")
    first, *_ = pods = list(create_pods(network, admin, engine).values())
    for pod in pods:
        start(pod)
    wait_until_ready(admin, *pods)
    sql(admin, "CREATE TABLE t (a text); INSERT INTO t VALUES ('first')")
    admin.sh("primacy certs rotate")

    for pod in reversed(pods):  # A rolling update.
        stop(pod)
        sql(admin, f"INSERT INTO t VALUES ('without {pod.disk.name}')")
        start(pod)
        wait_until_ready(admin, pod)

    for pod in pods:
        stop(pod)
    start(first)
    until(lambda: passes(admin, first, "livenessProbe"))
    assert not passes(admin, first, "readinessProbe")
    for pod in pods[1:]:
        start(pod)
    wait_until_ready(admin, *pods)
    rows = sql(admin, "SELECT a FROM t")
    assert ("first" in rows, rows.count("without")) == (True, 3)
    until(lambda: first.succeeds(f"{USER} primacy status"), "a healthy status inside a pod")


class Compose:
    """The services of the Compose file, as Compose resolves them. All hosts share /mnt."""

    def __init__(self, network, **variables):
        self.services = compose_services(network.root, **variables)
        hosts = {name: network.host(name, number) for number, name in enumerate(self.services, 1)}
        names = "".join(f"{host.address} {name}\n" for name, host in hosts.items())
        for host in hosts.values():
            install_image(host, names)
        self.admin_host = hosts.pop("admin")
        self.admin_host.sh(READ_ONLY)
        self.nodes = hosts

    def admin_line(self, *arguments):
        service = self.services["admin"]
        variables = [f"{name}={value}" for name, value in service["environment"].items()]
        words = ["env", "-C", service["working_dir"], *variables, *service["entrypoint"]]
        words += arguments or service["command"]
        return f"{USER} {shlex.join(word.replace('$$', '$') for word in words)}"

    def admin(self, *arguments):
        return self.admin_host.sh(self.admin_line(*arguments))

    def sql(self, statement):
        return self.admin("sql", "--user=app", "--password-file=app.password", "-c", statement)

    def start(self, name):
        service = self.services[name]
        assert service["read_only"]
        command = f"exec {USER} primacy-node {shlex.join(service['command'])}"
        self.nodes[name].boot("sh", "-ec", f"{READ_ONLY} {command}")

    def is_healthy(self, name):
        node = self.nodes[name]
        assert node.process.poll() is None, output(node)
        return node.succeeds(f"{USER} {HEALTHCHECK}")

    def up(self):
        self.admin()
        for name in self.nodes:
            self.start(name)
        until(lambda: all(map(self.is_healthy, self.nodes)), "healthy containers", within_s=240)


@pytest.mark.release_on("postgresql")
@pytest.mark.parametrize("engine", ENGINES)
def test_compose_services_take_backups_and_replace_a_lost_volume(network, engine):
    servers.directory("postgresql")
    compose = Compose(network, PRIMACY_ENGINE=engine, PRIMACY_PASSWORD="it's chosen")
    nodes = compose.nodes.values()
    compose.up()
    assert compose.admin_host.sh("cat /mnt/admin/app.password") == "it's chosen\n"
    compose.sql("CREATE TABLE t (a text); INSERT INTO t VALUES ('first')")
    compose.admin("backup", "create")
    compose.admin("backup", "verify")
    compose.nodes["a"].sh(f"{USER} primacy backup list")
    if engine == "sqlite":
        assert "100000" in compose.sql(LARGE_SORT)
    else:
        compose.sql("DO 'BEGIN RAISE LOG ''marker''; END'")
        until(lambda: re.search("database: .*LOG:  marker", output(*nodes)), "the server's log")

    compose.admin("certs", "rotate", "--ca")
    compose.admin("certs", "retire")
    lost = compose.nodes["c"]
    stop(lost)
    for each in (lost.disk / "data").iterdir():
        shutil.rmtree(each)
    compose.start("c")  # With the first day's bundle.
    until((lost.disk / "data/shop/c/store").exists)
    assert not compose.is_healthy("c")
    with compose.admin_host.start(compose.admin_line("node", "replace", "c")) as replacement:
        try:
            assert any("restart it" in line for line in replacement.stdout)
            stop(lost)
            compose.start("c")
            assert replacement.wait(240) == 0, replacement.stdout.read()
        finally:
            replacement.kill()
    until(lambda: compose.admin_host.succeeds(compose.admin_line("status")), "a healthy status")

    stop(*nodes)
    assert not re.search("switchover failed: the request (timed out|was accepted)", output(*nodes))
    compose.up()
    assert "first" in compose.sql("SELECT a FROM t")
