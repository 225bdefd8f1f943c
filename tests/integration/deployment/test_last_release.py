"""A cluster that the previous release has deployed is maintained during and after its upgrade."""

import json
import shutil

import pytest
from tests import servers
from tests.integration.deployment import pythons
from tests.integration.deployment.earlier import EARLIER, install_earlier_release
from tests.integration.deployment.interruptions import interrupt, press_ctrl_c
from tests.integration.deployment.machines import INIT
from tests.integration.manual import wheels
from tests.polling import until

from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

UPGRADE = "primacy deploy --install-packages --wheelhouse /opt/admin/wheelhouse"
SQL_OVER_HTTP = """
curl -fsS --cacert tls/ca.crt -u "app:$(cat app.password)" https://10.0.0.{}:7106/v3/pipeline \\
    -d '{{"requests": [{{"type": "execute", "stmt": {{"sql": "SELECT 4700 + 11"}}}}]}}'
"""


def deploy_earlier_release(site, engine, tmp_path, python=wheels.DEBIAN_PYTHON):
    install_earlier_release(site, tmp_path, "[postgresql,mariadb]", python)
    return site.url(site.admin.sh(f"export {EARLIER}; {INIT} --engine {engine}; primacy deploy"))


def upgraded_nodes(site):
    answer = json.loads(site.admin.sh("primacy node list --json 2>/dev/null || echo {}"))
    return [
        each["name"] for each in answer.get("nodes", ()) if each["feature_level"] == NEWEST_LEVEL
    ]


def maintain_mixed_cluster(site, upgraded):
    """The commands of each release work with the nodes of both, and with their files."""
    admin = site.admin
    (earlier,) = site.hosts.keys() - {upgraded, site.status()["primary"]}
    admin.sh(f"export {EARLIER}; primacy status; primacy certs show; primacy certs rotate")
    admin.sh("primacy certs rotate --ca; primacy certs retire")

    site.reboot(earlier)
    for primary in (upgraded, earlier):
        site.wait_until_healthy()
        if site.status()["primary"] != primary:
            admin.sh(f"primacy switchover --to {primary}")
        site.wait_for_writes()
    site.wait_until_healthy()
    assert "findings" in admin.sh(f"{EARLIER} primacy doctor --json || [ $? = 1 ]")
    site.hosts[earlier].sh("primacy status")


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb"])
def test_deployed_cluster_is_maintained_during_and_after_its_upgrade(
    site, engine, python_downloads, tmp_path
):
    admin = site.admin
    if engine != "sqlite":
        servers.directory(engine)
    site.add_hosts()
    pythons.leave_only_debians(site)
    pythons.add_to_wheelhouse(site, python_downloads)
    url = deploy_earlier_release(site, engine, tmp_path)
    admin.sh("mkdir second; cd second; primacy config fetch 10.0.0.2; cmp {.,..}/primacy.toml")
    with site.writing(url):
        interrupt(site, "restarting", press_ctrl_c, UPGRADE)
        (upgraded,) = until(lambda: upgraded_nodes(site), "an upgraded node")
        site.wait_until_healthy()
        maintain_mixed_cluster(site, upgraded)
        admin.sh(UPGRADE)
        assert upgraded_nodes(site) == ["a", "b", "c"]
    admin.sh("cd second; primacy config fetch; cmp {.,..}/app.password; cmp {.,..}/tls/ca.crt")
    for host in site.hosts.values():
        assert not host.succeeds("grep -rq --include='*.log' Traceback /var/lib/primacy")


def test_processes_and_units_of_the_earlier_release_work_with_the_new_files(site, tmp_path):
    admin = site.admin
    site.add_hosts()
    for host in site.hosts.values():  # Only an environment of Python 3.15 can take the new files.
        host.sh("ln -s python3.15 /usr/local/bin/python3")
    url = deploy_earlier_release(site, "sqlite", tmp_path, wheels.SYSTEM_PYTHON)
    wheel = wheels.build(tmp_path / "new")
    with site.writing(url):
        for name, (program,) in site.programs().items():
            shutil.copy(wheel, site.hosts[name].home)
            site.hosts[name].sh(
                f"{program}/bin/python -m pip install --force-reinstall {wheel.name}"
            )

        first = site.status()["primary"]
        status = json.loads(site.hosts[first].sh("cat $(find /var/lib/primacy -name guard.json)"))
        site.hosts[first].sh(f"kill -KILL {status['guard'][0]}")
        site.wait_for_status(lambda now: now["last_change"]["kind"] != "bootstrap", "an election")
        site.wait_for_writes()

        admin.sh("(cat primacy.toml; printf '[router]\\nhold_s = 12\\n') >new.toml")
        admin.sh("primacy config apply new.toml")
        for number in (1, 2, 3):
            assert '"4711"' in admin.sh(SQL_OVER_HTTP.format(number))

        second = site.status()["primary"]
        site.hosts[second].sh(f"systemctl stop primacy-shop-{second}")
        after = site.status()
        assert after["primary"] != second
        assert after["last_change"]["kind"] == "switchover"
    for host in site.hosts.values():
        assert not host.succeeds("grep -rq --include='*.log' Traceback /var/lib/primacy")


@pytest.mark.release
def test_upgrade_stops_for_direct_clients_and_for_an_unconfirmed_acks_of_zero(site, tmp_path):
    servers.directory("postgresql")
    admin = site.admin
    site.add_hosts()
    url = deploy_earlier_release(site, "postgresql --acks 0", tmp_path)
    direct = url.replace("3307,3307,3307", "3306,3306,3306") + "&target_session_attrs=read-write"
    assert "port=3306" in direct
    before = site.programs()
    with site.writing(direct):
        assert "durability.acks is 0" in site.refusal("primacy deploy --check")
        admin.sh("sed 's/^acks = 0/acks = 1/' primacy.toml >new.toml")
        admin.sh("primacy config apply new.toml")

        assert "would cut off clients" in " ".join(admin.sh("primacy deploy --check").split())
        for command in ("primacy deploy", "primacy deploy --check"):
            refusal = " ".join(site.refusal(command).split())
            assert f"bypass the routers on port 3306: app at {admin.address}" in refusal
        assert site.programs() == before
        admin.sh("""sed -i 's/^.router.$/&\\ndirect_clients = ["10.0.0.100"]/' primacy.toml""")
        admin.sh("primacy deploy")
    assert all(programs.isdisjoint(before[name]) for name, programs in site.programs().items())
    assert admin.sh("primacy deploy --check").count(": nothing") == 3
    text = (admin.home / "primacy.toml").read_text()
    assert {host.sh("cat /etc/primacy/primacy.toml") for host in site.hosts.values()} == {text}
    other = site.hosts[min(site.hosts.keys() - {site.status()["primary"]})]
    login = direct.replace("verify-full", "require").replace("sslrootcert=tls/ca.crt&", "")
    assert "no pg_hba.conf entry" in other.sh(f"psql '{login}' -c 'SELECT 1' 2>&1 || true")


def test_cluster_of_an_older_release_is_stopped_upgraded_and_started(
    site, python_downloads, tmp_path
):
    site.add_hosts()
    pythons.leave_only_debians(site)
    pythons.add_to_wheelhouse(site, python_downloads)
    install_earlier_release(site, tmp_path, "[postgresql,mariadb]", release="0.7.0")
    url = site.url(site.admin.sh(f"export {EARLIER}; {INIT} --engine sqlite; primacy deploy"))
    site.admin.sh(f"{EARLIER} primacy sql '{url}' -c 'CREATE TABLE old AS SELECT 4711 AS n'")
    assert "stop a with all other nodes" in site.admin.sh(f"{UPGRADE} --check 2>&1")
    assert upgraded_nodes(site) == []
    site.admin.sh(UPGRADE)
    assert upgraded_nodes(site) == ["a", "b", "c"]
    assert "4711" in site.admin.sh(f"primacy sql '{url}' -c 'SELECT n FROM old'")
