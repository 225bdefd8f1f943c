"""The entry point, run as the Kubernetes manifest says, but without a container engine."""

import os
import shutil
import signal

import pytest
import yaml
from tests.integration.manual.blocks import ROOT, blocks_of
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

*_, STATEFUL_SET = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
POD = STATEFUL_SET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
NAMES = [f"primacy-{number}" for number in range(STATEFUL_SET["spec"]["replicas"])]
USER = """setpriv --reuid {runAsUser} --regid {runAsGroup} --groups {fsGroup} --no-new-privs \
    --bounding-set -all --pdeathsig keep env -C / HOME=/nonexistent \
    PRIMACY_CONFIG=/var/lib/primacy/config/primacy.toml""".format(**POD["securityContext"])
FS_GROUP = """
    chgrp -hR {fsGroup} /var/lib/primacy /opt/bundles
    chmod -R ug+rw /var/lib/primacy
    find /var/lib/primacy -type d -exec chmod ug+x,g+s {{}} +
    chmod 440 /opt/bundles/*
""".format(**POD["securityContext"])
"""What the kubelet does to the volume and the Secret, unless it can skip them."""


def create_pods(network, admin):
    pods = {name: network.host(name, number) for number, name in enumerate(NAMES, 1)}
    names = "".join(f"{pod.address} {name}.primacy\n" for name, pod in pods.items())
    admin.sh(f"echo '{names}' >>/etc/hosts")
    (steps,) = [b for b in blocks_of(ROOT / "docs/guides/containers.md") if "kubectl" in b.text]
    admin.sh(steps.text.partition("kubectl")[0])
    for pod in pods.values():
        pod.boot("sleep", "infinity")
        shutil.copytree(admin.home / "secret", pod.path("/opt/bundles"))
        shutil.copy(ROOT / "deploy/entrypoint.sh", pod.path("/usr/local/bin/primacy-node"))
        pod.sh(f"""
            echo '{names}' >>/etc/hosts
            chmod 755 /opt/bundles
            useradd --uid 10001 --user-group --no-create-home primacy
        """)
    return pods


def start(pod):
    arguments = " ".join(CONTAINER["args"]).replace("$(NODE)", pod.disk.name)
    pod.boot(
        "sh", "-ec", f"{FS_GROUP} exec {USER} primacy-node {arguments.replace(' /', ' /opt/')}"
    )


def stop(pod):
    os.kill(pod.pid, signal.SIGTERM)
    assert pod.process.wait(POD["terminationGracePeriodSeconds"]) == 0


def passes(admin, pod, probe):
    assert pod.process.poll() is None, (pod.disk / "console").read_text()
    url = "{scheme}://{0}:{port}{path}".format(pod.address, **CONTAINER[probe]["httpGet"])
    return admin.succeeds(f"curl --fail --insecure --max-time 5 {url}")


def wait_until_ready(admin, *pods):
    until(lambda: all(passes(admin, pod, "readinessProbe") for pod in pods), "ready pods")


def sql(admin, statement):
    return admin.sh(f'primacy sql --user app --password-file app.password -c "{statement}"')


def test_pods_of_a_plain_user_keep_their_data_when_restarted_with_fs_group(network):
    admin = network.host("admin", 100)
    admin.boot("sleep", "infinity")
    first, *_ = pods = list(create_pods(network, admin).values())
    for pod in pods:
        start(pod)
    wait_until_ready(admin, *pods)
    sql(admin, "CREATE TABLE t (a); INSERT INTO t VALUES ('first')")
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
