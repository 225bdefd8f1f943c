"""`primacy deploy` on hosts that are not empty: interruptions, upgrades and changes of nodes."""

import os
import shutil
import signal

import pytest
from tests import releases, servers
from tests.integration.deployment import pythons
from tests.integration.deployment.earlier import EARLIER, install_earlier_release
from tests.integration.deployment.interruptions import interrupt, press_ctrl_c
from tests.integration.deployment.machines import INIT
from tests.integration.manual import wheels
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

UPGRADE = "primacy deploy --install-packages"
BY_HAND = {"/opt/primacy"}
FREEZE_NEW_AGENT = """
mkdir /etc/systemd/system/primacy-shop-{0}.service.d
cat >/etc/systemd/system/primacy-shop-{0}.service.d/fault.conf <<'END'
[Service]
ExecStartPost=-sh -c 'grep -q releases /etc/systemd/system/%n && kill -STOP $MAINPID'
END
"""
HANG_UP = """
sshd=$(systemctl show --value -p MainPID sshd)
kill -KILL $(cat /proc/$sshd/task/$sshd/children) || true
"""
"""Ends the sessions of a test host's own sshd."""


def install_release_by_hand(site, engine, tmp_path):
    source = install_earlier_release(site, tmp_path, "[postgresql]")
    first = site.hosts["a"]
    wheel = wheels.build(first.home, source).name
    first.sh(f"python3 -m venv /opt/primacy; /opt/primacy/bin/pip install './{wheel}[postgresql]'")
    for host in (site.hosts["b"], site.hosts["c"]):
        shutil.copytree(first.path("/opt/primacy"), host.path("/opt/primacy"), symlinks=True)
    site.admin.sh(f"{EARLIER} {INIT} --engine {engine}")
    for name, host in site.hosts.items():
        site.admin.sh(f"scp -rp bundles/{name} root@{host.address}:/etc/primacy")
        host.sh(f"""
            useradd --system primacy
            ln -s /opt/primacy/bin/primacy /usr/local/bin/primacy
            primacy service install --config /etc/primacy/primacy.toml --node {name}
            systemctl start primacy-shop-{name}
        """)
    until(lambda: site.admin.succeeds("primacy status"))
    site.admin.sh("rm -r bundles tls/node-*.pem")
    password = site.admin.sh("cat app.password").strip()
    hosts = "10.0.0.1:3307,10.0.0.2:3307,10.0.0.3:3307"
    if engine == "sqlite":
        return f"primacy://app:{password}@{hosts}/db?tls_ca=tls/ca.crt"
    return f"postgresql://app:{password}@{hosts}/app?sslmode=verify-full&sslrootcert=tls/ca.crt"


@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
@pytest.mark.release_on("sqlite")
def test_cluster_on_debians_python_is_upgraded_under_writes(
    site, engine, python_downloads, tmp_path
):
    """It was installed by hand. The first attempt fails and is rolled back."""
    if engine != "sqlite":
        servers.directory(engine)
    site.add_hosts()
    pythons.leave_only_debians(site)
    pythons.serve_for_uv(site, python_downloads)
    url = install_release_by_hand(site, engine, tmp_path)
    files = "find /etc/primacy /opt/primacy/lib -type f ! -name '*.pyc' -printf '%p %T@\\n' | sort"
    before = [set(host.sh(files).splitlines()) for host in site.hosts.values()]
    primary = site.status()["primary"]
    first, second = sorted(site.hosts.keys() - {primary})
    with site.writing(url):
        site.hosts[second].sh(FREEZE_NEW_AGENT.format(second))
        assert f"stopped at {second}" in site.refusal(f"{UPGRADE} --timeout 50", code=1)
        assert site.programs()[primary] == BY_HAND
        assert site.programs()[first].isdisjoint(BY_HAND)
        site.admin.sh("primacy deploy --rollback")
        assert list(site.programs().values()) == [BY_HAND] * 3

        site.hosts[second].sh("rm -r /etc/systemd/system/*.service.d")
        site.admin.sh(UPGRADE)
        (program,) = set.union(*site.programs().values())
        assert program.startswith("/opt/primacy/releases/")
        status = site.status()
        assert (status["last_change"]["kind"], status["epoch"]) == ("switchover", 2)
        level = releases.LEVELS[releases.PREVIOUS]
        until(lambda: f"at feature level {level}" not in site.admin.sh("primacy node list"))
        assert f"supports only level {level}" in site.refusal("primacy deploy --rollback")
    for host, kept in zip(site.hosts.values(), before, strict=True):
        assert kept <= set(host.sh(files).splitlines())
        (interpreter,) = pythons.interpreters(host)
        assert interpreter.startswith("/opt/primacy/python/")


def test_hosts_are_replaced_and_added_and_uninstalled(site):
    site.add_hosts("abcde")
    url = site.url(site.admin.sh(f"{INIT}; primacy deploy"))
    with site.writing(url):
        (lost := site.hosts.pop("c")).switch_off()
        site.wait_for_writes()
        assert "node replace c=NEW_HOST --deploy" in site.refusal("primacy deploy")
        site.admin.sh("primacy node replace c=10.0.0.4 --deploy")
        site.admin.sh("primacy node add e=10.0.0.5 --non-voter --deploy --ssh-user admin")
        assert site.admin.sh("primacy deploy").count(": nothing") == 4
        lost.boot_systemd()
        lost.sh("systemctl stop primacy-shop-c{,-guard}; primacy service uninstall --node c")
    assert "--yes" in site.refusal("primacy deploy --uninstall")
    assert all(site.programs().values())
    site.admin.sh("primacy deploy --uninstall --yes")
    assert not any(site.programs().values())
    assert "nothing to remove" in site.admin.sh("primacy deploy --uninstall")
    for host in site.hosts.values():
        assert (
            host.sh("find /opt /usr/local/bin /etc/systemd/system -maxdepth 2 -name 'primacy*'")
            == ""
        )
    site.admin.sh("rm -r bundles ca; primacy deploy")
    count = "primacy sql --config primacy.toml --user app --password-file app.password"
    stored = site.admin.sh("cat stored").split()
    assert str(len(stored)) in site.admin.sh(f"{count} -c 'SELECT count(*) FROM ledger'").split()


def hang_up(site, pid):
    for host in site.hosts.values():
        host.sh(HANG_UP)


def lose_power_during_pip(site, pid):
    """One host is left with half an installation, and the others lose their connections."""
    os.kill(pid, signal.SIGCONT)
    host = site.hosts["a"]
    until(lambda: list(host.disk.glob("opt/primacy/releases/*/bin/pip")))
    host.boot_systemd()
    hang_up(site, pid)
    site.wait_for_sshd(host)


def test_first_run_that_is_interrupted_at_each_step_is_finished_by_the_next(site):
    servers.directory("postgresql")
    site.add_hosts()
    site.admin.sh(f"{INIT} --engine postgresql")
    interrupt(site, "Checking", press_ctrl_c)
    interrupt(site, "installing primacy", press_ctrl_c)
    interrupt(site, "installing primacy", lose_power_during_pip)
    interrupt(site, "copying its keys", hang_up)
    interrupt(site, "copying its configuration", press_ctrl_c)
    interrupt(site, "starting", press_ctrl_c)
    interrupt(site, "Waiting for the cluster", hang_up)
    with site.writing(site.url(site.admin.sh("primacy deploy"))):
        assert site.status()["problems"] == []


def test_upgrade_that_is_interrupted_at_each_step_is_finished_by_the_next(site):
    site.add_hosts()
    url = site.url(site.admin.sh(f"{INIT}; primacy deploy"))
    before = site.programs()
    site.admin.sh("echo >>$(echo /opt/admin/venv/lib/*/site-packages/primacy/model.py)")
    with site.writing(url):
        interrupt(site, "changing", press_ctrl_c)
        interrupt(site, "restarting", hang_up)
        interrupt(site, "restarting", press_ctrl_c)
        interrupt(site, "switching over", press_ctrl_c)
        site.admin.sh("primacy deploy")
    (program,) = set.union(*site.programs().values())
    assert program not in before["a"]
    assert site.status()["problems"] == []
