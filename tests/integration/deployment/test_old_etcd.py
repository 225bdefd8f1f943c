"""`deploy` neither creates nor upgrades a cluster on an etcd that can revoke leases in use."""

import pytest
from tests import servers
from tests.integration.deployment.earlier import EARLIER, install_earlier_release
from tests.integration.deployment.machines import build_program
from tests.integration.manual import sandbox

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ETCD = "http://10.0.0.100:2379"
INIT = "primacy init --name shop --node a=10.0.0.1 --profile wan --store etcd://10.0.0.100/own"


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    servers.directory("sshd")
    if not sandbox.is_available():
        pytest.skip("unavailable: creating namespaces needs root")
    return build_program(tmp_path_factory.mktemp("program"), "[etcd]")


@pytest.fixture
def admin(site):
    site.add_hosts("a")
    etcd = servers.program("etcd", "etcd")
    site.admin.sh(f"{etcd} --listen-client-urls={ETCD} --advertise-client-urls={ETCD} &>log &")
    return site.admin


def test_new_cluster_is_refused_before_a_host_gets_its_configuration(site, admin):
    admin.sh(INIT)
    assert "can revoke leases" in " ".join(site.refusal("primacy deploy").split())
    assert not site.hosts["a"].succeeds("test -e /etc/primacy/primacy.toml")


def test_upgrade_stops_until_the_url_accepts_the_version(site, admin, tmp_path):
    install_earlier_release(site, tmp_path, "[etcd]")
    admin.sh(f"export {EARLIER}; {INIT}; primacy deploy")
    before = site.programs()
    for command in ("primacy deploy", "primacy deploy --check"):
        assert "add accept_lost_leases=true" in " ".join(site.refusal(command).split())
    assert site.programs() == before
    admin.sh("sed -i 's|/own|&?accept_lost_leases=true|' primacy.toml; primacy deploy")
    assert site.programs() != before
    site.hosts["a"].sh("primacy lock job --ttl 60 -- true")
