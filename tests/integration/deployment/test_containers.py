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


def steps_with(text):
    (block,) = [b for b in blocks_of(ROOT / "docs/topics/containers.md") if text in b.text]
    return block.text


def create_pods(network, admin, engine, *, prepare=None):
    """`prepare` takes the last pod's host, and replaces the guide's `primacy init`."""
    pods = {name: network.host(name, number) for number, name in enumerate(NAMES, 1)}
    names = "".join(f"{pod.address} {name}.primacy\n" for name, pod in pods.items())
    admin.sh(f"echo '{names}' >>/etc/hosts")
    steps = steps_with("kubectl create secret").partition("kubectl")[0]
    for pod in pods.values():
        install_image(pod, names)
    if prepare is not None:
        prepare(pods[NAMES[-1]])
        steps = steps[steps.index("mkdir") :]
    admin.sh(steps.replace("--engine sqlite", f"--engine {engine}"))
    for pod in pods.values():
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

    for pod in reversed(pods):  # An update evicts one pod at a time.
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


@pytest.mark.parametrize("engine", ENGINES)
def test_guide_restores_an_archive_on_kubernetes(network, engine):
    """A directory stands in for the bucket, and a shell function for `kubectl exec`."""
    servers.directory("postgresql")
    archived_compose(network, engine)
    admin = network.host("operator", 100)
    admin.boot("sleep", "infinity")
    claim, helper = yaml.safe_load_all((ROOT / "deploy/kubernetes-restore.yaml").read_text())
    (template,) = STATEFUL_SET["spec"]["volumeClaimTemplates"]
    assert claim["metadata"]["name"] == f"{template['metadata']['name']}-{NAMES[-1]}"
    assert helper["spec"]["securityContext"] == POD["securityContext"]

    def restore(pod):
        pod.sh(f"""
            (umask 077; echo AWS_ACCESS_KEY_ID=a >s3.env; echo AWS_SECRET_ACCESS_KEY=b >>s3.env
                echo chosen >old.password)
            kubectl() {{
                [ $1 = exec ] || return 0
                while [ $1 != -- ]; do shift; done
                shift
                {USER} "$@"
            }}
            {READ_ONLY}
            {steps_with("kubernetes-restore").replace("s3://example-backups", "/mnt/archive")}
        """)
        pod.sh(READ_ONLY.replace(",ro", ",rw"))
        shutil.copytree(pod.home, admin.home, dirs_exist_ok=True)

    pods = list(create_pods(network, admin, engine, prepare=restore).values())
    for pod in pods:
        start(pod)
    wait_until_ready(admin, *pods)
    stop(pods[-1])
    assert "yes" in admin.sh("primacy kv get kept")
    assert "first" in sql(admin, "SELECT a FROM t")


class Compose:
    """The services of the Compose file, as Compose resolves them. All hosts share /mnt."""

    def __init__(self, network, **variables):
        self.services = compose_services(network.root, **variables)
        hosts = {name: network.host(name, number) for number, name in enumerate(self.services, 11)}
        names = "".join(f"{host.address} {name}\n" for name, host in hosts.items())
        for host in hosts.values():
            install_image(host, names)
        self.admin_host = hosts.pop("admin")
        self.admin_host.sh(READ_ONLY)
        self.nodes = hosts

    def admin_line(self, *arguments, entrypoint=None):
        service = self.services["admin"]
        variables = [f"{name}={value}" for name, value in service["environment"].items()]
        words = ["env", "-C", service["working_dir"], *variables]
        words += [entrypoint] if entrypoint else service["entrypoint"]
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

    def empty(self, volume):
        if volume in self.nodes:
            for each in (self.nodes[volume].disk / "data").iterdir():
                shutil.rmtree(each)
        else:
            place = {"admin": "/mnt/admin", "bundles": "/mnt/admin/bundles"}[volume]
            self.admin_host.sh(
                f"find {place} -mindepth 1 -maxdepth 1 ! -name bundles -exec rm -r {{}} +"
            )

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


def archived_compose(network, engine):
    """Return a stopped cluster whose archive has a row and a key of the store."""
    compose = Compose(network, PRIMACY_ENGINE=engine, PRIMACY_PASSWORD="chosen")
    compose.up()
    compose.sql("CREATE TABLE t (a text); INSERT INTO t VALUES ('first')")
    compose.admin("kv", "put", "kept", "yes")
    compose.admin("backup", "create")
    stop(*compose.nodes.values())
    return compose


@pytest.mark.release_on("postgresql")
@pytest.mark.parametrize("engine", ENGINES)
def test_guide_restores_an_archive_with_compose(network, engine):
    servers.directory("postgresql")
    compose = archived_compose(network, engine)
    variables = {"PRIMACY_ENGINE": engine, "PRIMACY_PASSWORD": "chosen"}
    for line in (steps_with("compose down") + "\n" + steps_with("volume rm")).splitlines():
        match shlex.split(line):
            case [] | ["docker", "compose", "down"]:
                pass
            case ["docker", "compose", "run", "--rm", "--entrypoint", program, "admin", *words]:
                compose.admin_host.sh(compose.admin_line(*words, entrypoint=program))
            case ["docker", "compose", "run", "--rm", "admin", *words]:
                compose.admin(*words)
            case ["docker", "volume", "rm", "--force", *volumes]:
                for volume in volumes:
                    compose.empty(volume.removeprefix("primacy_"))
            case ["echo", assignment, ">>.env"]:
                variables.update([assignment.split("=")])
                compose.services = compose_services(network.root, **variables)
            case words:
                assert words == ["docker", "compose", "up", "--wait"]
                compose.up()
    stop(compose.nodes["c"])
    assert "first" in compose.sql("SELECT a FROM t")
    assert "yes" in compose.admin("kv", "get", "kept")
    compose.start("c")
    until(lambda: compose.admin_host.succeeds(compose.admin_line("status")), "a healthy status")


def test_containers_have_bounded_logs_the_usual_locale_and_enough_shared_memory(tmp_path):
    services = compose_services(tmp_path)
    assert all({"max-size", "max-file"} <= {*it["logging"]["options"]} for it in services.values())
    assert services["a"]["build"]["args"]["LOCALES"] == "en_US.UTF-8"
    (mount,) = [each for each in CONTAINER["volumeMounts"] if each["mountPath"] == "/dev/shm"]
    (volume,) = [each for each in POD["volumes"] if each["name"] == mount["name"]]
    size = f"{int(services['a']['shm_size']) >> 20}Mi"
    assert volume["emptyDir"] == {"medium": "Memory", "sizeLimit": size}
