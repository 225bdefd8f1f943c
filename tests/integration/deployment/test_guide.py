"""The deployment guide, followed on three hosts with systemd, which then reboot under a writer."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from tests import servers
from tests.integration.manual.blocks import ROOT, blocks_of
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

BLOCKS = [block.text for block in blocks_of(ROOT / "docs/manual/deployment.md")]
PYTHON = "/opt/primacy/bin/python"


def wait_until_healthy(admin):
    """Return the last change of primary."""
    admin.sh(
        "for _ in {1..90}; do primacy status >/dev/null && exit; sleep 1; done; primacy status"
    )
    return max(json.loads(admin.sh("primacy history --json")), key=lambda each: each["epoch"])


def deploy(admin, hosts, engine):
    """Follow the guide's steps by hand, and return the URL that it gives to applications."""
    two_commands, check, connect, psql, add_user, copy, start = BLOCKS
    init = two_commands.splitlines()[0]
    for host in hosts.values():
        host.sh(add_user)
    steps = admin.sh(init + ("" if engine == "sqlite" else f" --engine {engine} --json"))
    for name, host in hosts.items():
        # The hosts have no SSH server.
        source, target = re.fullmatch(r"scp -rp (\S+)/a root@10.0.0.1:(\S+)\n", copy).groups()
        shutil.copytree(admin.home / f"{source}/{name}", host.path(target))
        host.sh(re.sub(r"\ba$", name, start, flags=re.MULTILINE))
    primary = wait_until_healthy(admin)["node"]
    admin.sh("rm -r bundles tls/node-*.pem")
    password = admin.sh("cat app.password").strip()
    if engine == "sqlite":
        admin.sh(check)
        connect = connect.replace("PASSWORD", password)
        admin.sh(f"{PYTHON} <<'END'\n{connect}db.execute('SELECT 1')\nEND")
        return re.search('"(.*)"', connect)[1]
    log_in = re.search(r"`(psql [^`]*)`", steps)[1]
    hosts[primary].sh(" ".join(log_in.split()).replace("PRIMARY", primary))
    assert "app" in admin.sh(f"echo 'SELECT user' | PGPASSWORD={password} {psql}")
    return re.search('"(.*)"', psql)[1].replace("app@", f"app:{password}@")


def wait_for_writes(admin):
    ledger = admin.home / "ledger"
    ledger.touch()
    count = len(ledger.read_text().split())
    until(lambda: len(ledger.read_text().split()) > count + 20, "acknowledged writes")


def assert_clean_shutdown(host):
    """A PostgreSQL server in any other state would begin with crash recovery."""
    for data in host.disk.glob("data/shop/*/data/pgdata"):
        (program, *_) = Path("/usr/lib/postgresql").glob("*/bin/pg_controldata")
        output = subprocess.check_output([program, data], text=True)
        assert re.search("cluster state: +shut down", output), output


def reboot(host):
    host.succeeds("systemctl reboot")  # The reboot may end the command.
    host.process.wait(120)
    assert_clean_shutdown(host)
    host.boot_systemd()


def stop_and_start_guard_unit(host):
    host.sh(f"systemctl stop primacy-shop-{host.disk.name}-guard")
    assert_clean_shutdown(host)
    host.sh(f"systemctl start primacy-shop-{host.disk.name}-guard")


@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
@pytest.mark.release_on("postgresql")
def test_reboots_stops_and_a_crash_lose_nothing(network, engine):
    if engine != "sqlite":
        servers.directory(engine)
    admin = network.host("admin", 100)
    admin.boot("sleep", "infinity")
    hosts = {name: network.host(name, number) for number, name in enumerate("abc", 1)}
    for host in hosts.values():
        host.boot_systemd()
    url = deploy(admin, hosts, engine)

    shutil.copy(Path(__file__).with_name("writer.py"), admin.home)
    with admin.start(f"{PYTHON} writer.py '{url}' >writer.log 2>&1") as writer:
        try:
            wait_for_writes(admin)
            for interrupt in (reboot, stop_and_start_guard_unit):
                before = wait_until_healthy(admin)
                interrupt(hosts[before["node"]])
                wait_for_writes(admin)
                after = wait_until_healthy(admin)
                assert (after["kind"], after["epoch"]) == ("switchover", before["epoch"] + 1)
            reboot(hosts[before["node"]])
            assert wait_until_healthy(admin)["epoch"] == after["epoch"]
            hosts[after["node"]].switch_off()
            wait_for_writes(admin)
            hosts[after["node"]].boot_systemd()
            assert wait_until_healthy(admin)["kind"] == "failover"
        finally:
            admin.sh("touch stop")
    assert writer.returncode == 0, admin.sh("cat writer.log")
    assert set(admin.sh("cat ledger").split()) <= set(admin.sh("cat stored").split())
