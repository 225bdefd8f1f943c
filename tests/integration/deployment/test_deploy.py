"""`primacy deploy` against empty hosts with real systemd and sshd."""

import json
import shlex
import sqlite3
import subprocess
from contextlib import closing

import pytest
from tests import servers
from tests.integration.deployment import pythons
from tests.integration.deployment.machines import INIT
from tests.integration.deployment.queries import query
from tests.integration.manual.blocks import ROOT, blocks_of

pytestmark = [pytest.mark.integration, pytest.mark.servers]

TWO_COMMANDS = blocks_of(ROOT / "docs/manual/deployment.md")[0].text
WRITE_AND_READ = (
    "CREATE TABLE t (n INTEGER PRIMARY KEY)",
    "INSERT INTO t VALUES (7)",
    "SELECT n FROM t",
)
ODD = 'it\'s $(touch hacked) `touch hacked`; %h "x"'


def test_readme_shows_the_commands_of_the_guide():
    assert blocks_of(ROOT / "README.md")[-1].text.endswith(TWO_COMMANDS)


def test_one_host_is_deployed_through_sudo(site):
    site.add_hosts("a")
    site.admin.sh("primacy init --name shop --user app --node a=10.0.0.1")
    site.admin.sh("sed -i 's/^profile = .*/lease_ttl_s = 20/' primacy.toml")
    output = site.admin.sh("primacy deploy --ssh-user admin")
    assert query(site, site.url(output), *WRITE_AND_READ) == "[(7,)]"
    assert ": nothing" in site.admin.sh("primacy deploy --check")
    assert "no superuser" in site.refusal("primacy sql --admin -c 'SELECT 1'")


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb"])
def test_two_commands_give_a_cluster_and_a_second_run_changes_nothing(site, engine):
    if engine != "sqlite":
        servers.directory(engine)
    site.add_hosts()
    output = site.admin.sh(TWO_COMMANDS.replace("init", f"init --engine {engine}"))
    assert site.status()["problems"] == []
    assert "https://" in output
    assert "tls/ca.crt" in site.url(output)
    assert query(site, site.url(output), *WRITE_AND_READ) == "[(7,)]"

    requests = site.admin.sh("cat /tmp/index.log")
    assert "/apsw/" in requests
    assert "primacy" not in requests
    installed = site.hosts["a"].sh("/opt/primacy/releases/*/bin/pip freeze | grep ==").split()
    wheels = site.admin.sh("ls /opt/admin/wheelhouse").lower().replace("_", "-")
    assert [
        e for e in installed if e.lower().replace("_", "-").replace("==", "-") not in wheels
    ] == []
    site.hosts["b"].sh("primacy status")

    before = site.snapshot()
    site.admin.sh("rm -r bundles tls/node-*.pem")
    again = json.loads(site.admin.sh("primacy deploy --json 2>log"))
    assert list(again["steps"].values()) == [[], [], []]
    assert "Created" not in site.admin.sh("cat log")
    assert site.snapshot() == before


@pytest.mark.soak
def test_problems_are_reported_together_and_nothing_is_changed(site):
    site.add_hosts("abcd")
    a, b, c, d = site.hosts.values()
    site.admin.sh(f"{INIT} --node d=10.0.0.4 --node e=10.0.0.5 --engine mariadb")
    site.admin.sh("ssh-keygen -R 10.0.0.4")
    a.sh("python3 -m http.server -b 10.0.0.1 7101 >/dev/null 2>&1 &")
    a.sh("mount -t tmpfs -o size=20m tmpfs /var/lib/primacy; rm -f /usr/bin/mariadb-backup")
    b.sh(
        """nft 'add table ip t; add chain ip t c { type filter hook input priority 0; };
                 add rule ip t c tcp dport 7103 drop'""".replace("\n", "")
    )
    b.sh("rm /usr/local/bin/python3.15")
    c.sh("""mkdir /etc/primacy; printf '[cluster]\\nname = "crm"' >/etc/primacy/primacy.toml""")
    before = site.snapshot()
    problems = json.loads(site.refusal("primacy deploy --json 2>/dev/null"))["problems"]
    for host, text in [
        (a.address, "7101: address already in use"),
        (a.address, "has 20 MiB free"),
        (a.address, "not installed: mariadb-backup"),
        (a.address, f"cannot reach {b.address}, port 7103"),
        (b.address, "not installed: Python 3.15"),
        (c.address, "belongs to cluster crm"),
        (d.address, "Host key verification failed"),
        (d.address[:-1] + "5", "port 22"),
    ]:
        assert [p for p in problems if p["host"] == host and text in p["problem"]], (text, problems)
    assert all(each["remedy"] for each in problems)
    assert site.snapshot() == before


@pytest.mark.soak
def test_odd_names_sudo_a_jump_host_a_wheelhouse_and_initial_data(site):
    """Two nodes share a host, and the administrator's machine reaches only the jump host."""
    site.add_hosts("abj")
    admin, odd = site.admin, shlex.quote(ODD)
    (admin.home / ODD).mkdir()
    with closing(sqlite3.connect(admin.home / ODD / "old.db")) as old:
        old.executescript("CREATE TABLE old (n INTEGER PRIMARY KEY); INSERT INTO old VALUES (5)")
    site.hosts["b"].sh("""
        echo 'db admin:*:4242:4242::/:/bin/sh' >>/etc/passwd
        echo '#4242 ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/odd
    """)
    state_dir = shlex.quote("/var/lib/primacy/my $(touch hacked); %h")
    nodes = "--node a=10.0.0.1 --node b=10.0.0.2 --witness w=10.0.0.2"
    options = f"--ssh-user admin --ssh 'b=db admin@second' --wheelhouse ../wheels-{odd}"
    output = admin.sh(f"""
        printf 'Host second\\n HostName 10.0.0.2\\nHost * !10.0.0.3\\n ProxyJump 10.0.0.3' \\
            >.ssh/config
        ip route add prohibit 10.0.0.1; ip route add prohibit 10.0.0.2
        cp -r /opt/admin/wheelhouse wheels-{odd}
        cd {odd}
        umask 077
        primacy init --name shop --user app {nodes} --state-dir {state_dir} --from old.db
        primacy deploy {options}
        primacy deploy {options} --check
        ip route del prohibit 10.0.0.1; ip route del prohibit 10.0.0.2
    """)
    assert output.count(": nothing") == 2
    password = (admin.home / ODD / "app.password").read_text().strip()
    url = f"primacy://app:{password}@10.0.0.1/db?tls_ca=tls/ca.crt"
    assert query(site, url, "SELECT n FROM old", directory=ODD) == "[(5,)]"
    assert "GET" not in admin.sh("cat /tmp/index.log")
    site.hosts["a"].sh(f"test -d {state_dir}/a/data")
    for host in (admin, *site.hosts.values()):
        assert list(host.disk.rglob("hacked")) == []


@pytest.mark.soak
def test_own_python_outlives_the_distributions_and_is_repaired(site, python_downloads):
    site.add_hosts("a")
    admin, host = site.admin, site.hosts["a"]
    pythons.leave_only_debians(site)
    admin.sh("primacy init --name shop --user app --node a=10.0.0.1 --profile wan")
    deploy = "primacy deploy --install-packages --wheelhouse /opt/admin/wheelhouse"
    assert "wheelhouse has no cpython-3.15" in " ".join(site.refusal(deploy).split())
    pythons.add_to_wheelhouse(site, python_downloads)
    url = site.url(admin.sh(deploy))
    assert query(site, url, *WRITE_AND_READ) == "[(7,)]"
    assert "GET" not in admin.sh("cat /tmp/index.log")

    host.sh("rm /opt/primacy/python/*/lib/python3.15/ssl.py")
    assert "install Python 3.15" in admin.sh(deploy)

    host.sh("rm -r /usr/bin/python3* /usr/lib/python3*")
    site.reboot("a")
    site.wait_until_healthy()
    assert query(site, url, WRITE_AND_READ[-1]) == "[(7,)]"
    assert ": nothing" in admin.sh("primacy deploy --check")
    admin.sh("primacy deploy --uninstall --yes")
    assert not host.succeeds("ls /opt/primacy")


@pytest.mark.soak
def test_command_that_the_check_prints_installs_python(site, python_downloads):
    site.add_hosts("a")
    pythons.leave_only_debians(site)
    pythons.serve_for_uv(site, python_downloads)
    site.admin.sh("primacy init --name shop --user app --node a=10.0.0.1")
    (problem,) = json.loads(site.refusal("primacy deploy --check --json 2>/dev/null"))["problems"]
    command = problem["remedy"].partition("run as root: ")[2]
    site.hosts["a"].sh(f"python3 -m venv uv; uv/bin/pip install uv; uv/bin/{command}")
    assert "Python" not in site.admin.sh("primacy deploy --check")


@pytest.mark.soak
def test_missing_packages_are_installed(site):
    """The hosts' package mirror is a directory with the packages that the test removes."""
    servers.directory("mariadb")
    site.add_hosts("a")
    host = site.hosts["a"]
    packages = ["mariadb-server", "mariadb-backup"]
    pinned = host.sh(f"dpkg-query -W -f '${{Package}}=${{Version}} ' {' '.join(packages)}").split()
    mirror = host.home / "mirror"
    mirror.mkdir()
    subprocess.run(["apt-get", "-qq", "download", *pinned], cwd=mirror, check=True)
    host.sh(f"""
        cd mirror
        for each in *.deb; do
            dpkg-deb -f $each; echo "Filename: ./$each"; echo "Size: $(stat -c %s $each)"
            echo "SHA256: $(sha256sum <$each | cut -d' ' -f1)"; echo
        done >Packages
        rm -rf /etc/apt/sources.list.d/* /etc/apt/apt.conf.d/* /usr/sbin/policy-rc.d
        echo "deb [trusted=yes] file:$PWD ./" >/etc/apt/sources.list
        dpkg --remove --force-depends {" ".join(packages)}
    """)
    site.admin.sh("primacy init --name shop --user app --node a=10.0.0.1 --engine mariadb")
    assert "--install-packages" in site.refusal("primacy deploy")
    output = site.admin.sh("primacy deploy --install-packages")
    assert query(site, site.url(output), *WRITE_AND_READ) == "[(7,)]"
    assert host.sh("pgrep -c -x mariadbd") == "1\n"
