"""Deployed clusters meet updates of their hosts' real packages, during writes."""

import subprocess

import pytest
from tests import servers
from tests.integration.deployment.machines import INIT
from tests.integration.deployment.package_updates import (
    install_older_packages,
    update_and_crash_primary,
    update_packages,
    wait_until_updated,
)
from tests.integration.deployment.queries import query
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def deployed(site, engine):
    servers.directory(engine)
    site.add_hosts()
    install_older_packages(site, engine)
    return site.url(site.admin.sh(f"{INIT} --engine {engine} && primacy deploy"))


def test_postgresql_is_updated_and_its_primary_crashes(site):
    url = deployed(site, "postgresql")
    with site.writing(url):
        update_and_crash_primary(site)
    is_sized = "SELECT pg_size_bytes(current_setting('shared_buffers')) > 128 << 20"
    assert query(site, url, "DO 'BEGIN END'", is_sized) == "[(True,)]"


def test_mariadb_is_updated_beginning_with_the_primarys_host(site):
    url = deployed(site, "mariadb")
    with site.writing(url):
        primary = site.status()["primary"]
        version = update_packages(site, "mariadb", [primary])
        site.wait_for_problem(f"no replica that could take over runs version {version} yet")
        assert site.status()["primary"] == primary
        update_packages(site, "mariadb")
        wait_until_updated(site, version)
    assert site.admin.sh("cat writer.log") == ""
    assert query(site, url, "SELECT @@innodb_buffer_pool_size > 128 << 20") == "[(1,)]"
    for host in site.hosts.values():
        assert version in host.sh("cat /var/lib/primacy/shop/*/data/*_upgrade_info")


def test_broken_node_is_reported_and_its_units_back_off(site):
    site.add_hosts("a")
    host, unit = site.hosts["a"], "primacy-shop-a"
    site.admin.sh("primacy init --name shop --node a=10.0.0.1 --profile wan && primacy deploy")
    subprocess.run(["apt-get", "-qq", "download", "needrestart"], cwd=host.home, check=True)
    verdict = host.sh(f"""
        dpkg-deb -x needrestart*.deb .
        perl -e 'do "./etc/needrestart/needrestart.conf"; die $@ if $@; $o = $nrconf{{override_rc}};
                 print map $o->{{$_}}, grep "{unit}.service" =~ $_, keys %$o'
    """)
    assert verdict == "0"

    host.sh("chmod 644 /etc/primacy/primacy.secret")
    site.wait_for_problem("others may read it")
    host.sh("chmod 600 /etc/primacy/primacy.secret")
    library = host.sh("ls /opt/primacy/releases/*/lib/*/site-packages/pydantic_core/*.so").strip()
    host.sh(f"mv {library} library")
    site.wait_for_problem("a would not start again: its Python environment")

    host.sh(f"systemctl kill --kill-whom=main --signal=KILL {unit}")
    until(lambda: host.succeeds("pgrep -fx 'sleep 16'"), "a long delay", within_s=200)
    assert int(host.sh(f"systemctl show --value -p NRestarts {unit}")) <= 8
    assert not host.succeeds("ls /tmp/primacy-bug-*")
    host.sh(f"mv library {library}; systemctl restart {unit}")
    assert host.sh(f"cat /run/{unit}.service.starts").split()[0] == "1"
    site.wait_until_healthy()
