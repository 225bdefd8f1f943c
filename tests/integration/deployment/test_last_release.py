"""A cluster that an earlier release has deployed is maintained during and after its upgrade."""

import json
import shutil

import pytest
from tests import servers
from tests.integration.deployment import package_updates
from tests.integration.deployment.earlier import BUILD, EARLIER, unpack_earlier_release
from tests.integration.deployment.interruptions import interrupt, press_ctrl_c
from tests.integration.deployment.machines import INIT
from tests.integration.manual import wheels
from tests.polling import until

from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

REPLACED = "its programs have been replaced"
OPT_IN = """
sed 's/^.cluster.$/&\\nminor_updates = "automatic"/' primacy.toml >new.toml
primacy config apply new.toml
"""
SQL_OVER_HTTP = """
curl -fsS --cacert tls/ca.crt -u "app:$(cat app.password)" https://10.0.0.{}:7106/v3/pipeline \\
    -d '{{"requests": [{{"type": "execute", "stmt": {{"sql": "SELECT 4700 + 11"}}}}]}}'
"""


def deploy_earlier_release(site, engine, tmp_path, release="0.4.0"):
    unpack_earlier_release(site, tmp_path, release)
    return site.url(site.admin.sh(f"export {EARLIER}; {INIT} --engine {engine}; primacy deploy"))


def successors(site):
    script = "grep -c 'BEGIN PRIMACY SUCCESSOR' /etc/primacy/tls/node-?.pem || true"
    return {int(host.sh(script)) for host in site.hosts.values()}


def upgraded_nodes(site):
    answer = json.loads(site.admin.sh("primacy node list --json 2>/dev/null || echo {}"))
    return [
        each["name"] for each in answer.get("nodes", ()) if each["feature_level"] == NEWEST_LEVEL
    ]


def maintain_mixed_cluster(site, upgraded):
    """The commands of each release work with the nodes of both, and with their files."""
    admin = site.admin
    (earlier,) = site.hosts.keys() - {upgraded, site.status()["primary"]}
    assert successors(site) == {6}
    admin.sh(f"export {EARLIER}; primacy status; primacy certs show; primacy certs rotate")
    assert successors(site) == {0}
    admin.sh("primacy certs rotate --ca; primacy certs retire")
    assert successors(site) == {6}

    site.reboot(earlier)
    for primary in (upgraded, earlier):
        site.wait_until_healthy()
        if site.status()["primary"] != primary:
            admin.sh(f"primacy switchover --to {primary}")
        site.wait_for_writes()
    site.wait_until_healthy()
    assert "findings" in admin.sh(f"{EARLIER} primacy doctor --json || [ $? = 1 ]")
    site.hosts[earlier].sh("primacy status")
    assert "feature level 6" in site.refusal(f"({OPT_IN})")


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb"])
def test_deployed_cluster_is_maintained_during_and_after_its_upgrade(site, engine, tmp_path):
    admin, has_server = site.admin, engine != "sqlite"
    site.add_hosts()
    if has_server:
        servers.directory(engine)
        package_updates.install_older_packages(site, engine)
    url = deploy_earlier_release(site, engine, tmp_path)
    admin.sh("mkdir second; cd second; primacy config fetch 10.0.0.2; cmp {.,..}/primacy.toml")
    with site.writing(url):
        interrupt(site, "restarting", press_ctrl_c)
        (upgraded,) = until(lambda: upgraded_nodes(site), "an upgraded node")
        site.wait_until_healthy()
        maintain_mixed_cluster(site, upgraded)
        if has_server:
            package_updates.update_packages(site, engine, [upgraded])
            site.wait_for_problem(REPLACED)
            assert "findings" in admin.sh(f"{EARLIER} primacy doctor --json || [ $? = 1 ]")
        admin.sh("primacy deploy")
        assert upgraded_nodes(site) == ["a", "b", "c"]
        if has_server:
            version = package_updates.update_packages(site, engine)
            assert "primacy upgrade" in site.wait_for_problem(REPLACED)
            assert REPLACED in admin.sh("primacy deploy").partition("Warning:")[2]
            admin.sh(OPT_IN)
            package_updates.wait_until_updated(site, version)
    admin.sh("cd second; primacy config fetch; cmp {.,..}/app.password; cmp {.,..}/tls/ca.crt")
    for host in site.hosts.values():
        assert not host.succeeds("grep -rq --include='*.log' Traceback /var/lib/primacy")


def test_processes_and_units_of_the_earlier_release_work_with_the_new_files(site, tmp_path):
    admin = site.admin
    site.add_hosts()
    url = deploy_earlier_release(site, "sqlite", tmp_path)
    wheels.uv(*BUILD, "-o", tmp_path / "new")
    (wheel,) = (tmp_path / "new").glob("*.whl")
    with site.writing(url):
        for name, (program,) in site.programs().items():
            shutil.copy(wheel, site.hosts[name].home)
            site.hosts[name].sh(f"{program}/bin/python -m pip install --no-deps {wheel.name}")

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
    url = deploy_earlier_release(site, "postgresql --acks 0", tmp_path, "0.8.0")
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


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0"])
def test_upgrade_of_mariadb_never_promotes_a_replica_that_lacks_rows(site, release, tmp_path):
    def sql(node, statements):
        socket = "$(find /var/lib/primacy -name db.sock)"
        return site.hosts[node].sh(f"mariadb --socket {socket} -N app -e '{statements}'")

    servers.directory("mariadb")
    site.add_hosts()
    deploy_earlier_release(site, "mariadb", tmp_path, release)
    site.admin.sh(f"{EARLIER} primacy verify")  # The next one is then due in a day.
    primary = site.status()["primary"]
    sql(primary, "CREATE TABLE t (id INT KEY); SET sql_log_bin = 0; INSERT INTO t VALUES (7)")

    assert "did not compare equal" in site.refusal("primacy deploy", code=1)
    assert site.status()["primary"] == primary
    for node in sorted(site.hosts.keys() - {primary}):
        site.admin.sh(f"primacy reinit {node} --yes")
    assert site.admin.sh("primacy deploy").count("the old files are in") == 2
    assert site.status()["primary"] != primary
    assert [sql(node, "SELECT id FROM t") for node in site.hosts] == ["7\n"] * 3
