"""An administrator's machine and empty hosts with systemd and sshd, for `primacy deploy`.

The hosts have the administrator's machine as their package index, which logs every request.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from tests import servers
from tests.integration.manual import wheels
from tests.integration.manual.blocks import ROOT
from tests.integration.manual.sandbox import with_own_addresses
from tests.polling import until

NODES = "--node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3"
INIT = f"primacy init --name shop --user app {NODES} --profile wan"
"""The profile's long lease avoids failovers while the hosts are busy installing."""
PYTHON = "/opt/admin/venv/bin/python"
STATUS_WITHIN_S = 600

PIP_CONFIG = """
[global]
index-url = http://10.0.0.100:8000/
trusted-host = 10.0.0.100
compile = no
"""
"""Compiling only the modules that are imported halves the time of a test."""
SSHD_UNIT = """
[Service]
ExecStart={program} -D -e -f /etc/ssh/test_config
RuntimeDirectory=sshd
KillMode=process
"""
SSHD_CONFIG = """
ListenAddress {address}
HostKey /etc/ssh/test_key
AuthorizedKeysFile /etc/ssh/test_authorized
PasswordAuthentication no
KbdInteractiveAuthentication no
StrictModes no
Subsystem sftp internal-sftp
"""
SET_UP = r"""
id sshd || useradd --system sshd
usermod --password '*' root
useradd --password '*' --home-dir / admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
echo "127.0.0.1 $(hostname)" >>/etc/hosts
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/test_key
rm -rf /etc/xdg/pip /etc/uv /usr/local/bin/python3
systemctl daemon-reload
systemctl start sshd
"""


def build_program(directory, extras, source=ROOT, python=wheels.SYSTEM_PYTHON):
    """Install the wheel of `source` into `directory/venv`, and download its dependencies."""
    venv = wheels.install(directory, *wheels.PINNED, python=python, extras=extras, source=source)
    (wheel,) = directory.glob("*.whl")
    wheel.unlink()
    uv = Path(sys.executable).with_name("uv")
    frozen = subprocess.check_output([uv, "-q", "pip", "freeze", "--python", venv], text=True)
    pins = re.findall(r"\S+==\S+", frozen)
    wheels.download(directory / "wheelhouse", "--no-deps", *pins, python=python)
    for each in (directory / "wheelhouse").iterdir():
        project = directory / "index" / re.sub("[_.]", "-", each.name.split("-")[0]).lower()
        project.mkdir(parents=True)
        (project / each.name).hardlink_to(each)
    return directory


class Site:
    def __init__(self, network, program):
        self.network, self.hosts, self._crashed = network, {}, set()
        self.admin = self.client = admin = network.host("admin", 100)
        shutil.copytree(program, admin.disk / "opt/admin", symlinks=True)
        admin.boot("sleep", "infinity")
        admin.sh(f"""
            printf '#!/bin/sh\\nexec {PYTHON} -m primacy "$@"\\n' >/usr/local/bin/primacy
            chmod +x /usr/local/bin/primacy
            mkdir .ssh
            ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
            {PYTHON} -m http.server -b 10.0.0.100 -d /opt/admin/index >/tmp/index.log 2>&1 &
        """)

    def separate_client(self):
        """Move the application to a machine of its own, and leave the administrator only SSH."""
        self.client = self.network.host("client", 101)
        shutil.copytree(
            self.admin.disk / "opt/admin", self.client.disk / "opt/admin", symlinks=True
        )
        self.client.boot("sleep", "infinity")
        self.admin.sh("""
            nft 'add table ip t; add chain ip t c { type filter hook output priority 0; }'
            nft add rule ip t c ip daddr 10.0.0.0/26 tcp flags == syn tcp dport != 22 drop
        """)

    def add_hosts(self, names="abc", first=1):
        for number, name in enumerate(names, first):
            host = self.hosts[name] = self.network.host(name, number)
            host.boot_systemd()
            self._set_up(host)
        for name in names:
            self.wait_for_sshd(self.hosts[name])

    def wait_for_sshd(self, host):
        until(lambda: self.admin.succeeds(f"echo >/dev/tcp/{host.address}/22"), "sshd")

    def _set_up(self, host):
        program = servers.directory("sshd") / "usr/sbin/sshd"
        (host.disk / "units/sshd.service").write_text(SSHD_UNIT.format(program=program))
        (host.disk / "units/multi-user.target.wants/sshd.service").symlink_to("../sshd.service")
        host.path("/etc/ssh/test_config").write_text(SSHD_CONFIG.format(address=host.address))
        ssh = self.admin.home / ".ssh"
        shutil.copy(ssh / "id_ed25519.pub", host.path("/etc/ssh/test_authorized"))
        host.path("/etc/pip.conf").write_text(with_own_addresses(PIP_CONFIG))
        host.sh(SET_UP)
        with (ssh / "known_hosts").open("a") as known:
            known.write(f"{host.address} {host.path('/etc/ssh/test_key.pub').read_text()}")

    def refusal(self, command, code=2):
        """Return the output of a command that must fail with this exit code."""
        return self.admin.sh(f"{command} && exit 1 || [ $? = {code} ]")

    def status(self):
        return json.loads(self.admin.sh("primacy status --json 2>/dev/null || true"))

    def wait_for_status(self, condition, what):
        """Return the first true value of `condition(status)`."""

        def look():
            status = self.status()
            self._dismiss_unacknowledged(status)
            if not (value := condition(status)):
                time.sleep(2)  # Each call is a process, which would otherwise occupy a processor.
            return value

        try:
            return until(look, what, within_s=STATUS_WITHIN_S)
        except BaseException as error:
            error.add_note(self.admin.sh("primacy status || primacy jobs || true"))
            raise

    def crash(self, name):
        self._crashed.add(name)
        self.hosts[name].switch_off()

    def reboot(self, name):
        self.hosts[name].boot_systemd()
        self.wait_for_sshd(self.hosts[name])

    def _dismiss_unacknowledged(self, status):
        """A primary that crashes during a commit saves it, which `status` reports as a problem."""
        remedy = r"Reapply what you need, then run `(primacy diverged dismiss (\w)-\S+)`"
        for command, node in re.findall(remedy, str(status["findings"])):
            assert node in self._crashed
            self.admin.sh(command)

    def wait_until_healthy(self):
        self.wait_for_status(lambda status: not status["problems"], "a healthy cluster")

    def wait_for_problem(self, text):
        """Return the remedy for the problem whose message contains `text`."""

        def remedies(status):
            problems = (each for each in status["findings"] if each["is_problem"])
            return [each["remedy"] for each in problems if text in each["message"]]

        return self.wait_for_status(remedies, text)[0]

    def programs(self):
        """Return the installations from which each host's processes run."""
        script = "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' '\\n' || true"
        return {
            name: set(re.findall(r"^(/opt/primacy.*)/bin/python3?$", host.sh(script), re.MULTILINE))
            for name, host in self.hosts.items()
        }

    def snapshot(self):
        """Describe all that a deployment could change."""
        script = """
            find /opt/primacy /etc/primacy /etc/systemd/system /etc/passwd \\
                /usr/local/bin/primacy \\
                -name __pycache__ -prune -o ! -type d -printf '%p %i %C@\\n' \\
                2>/dev/null | sort || true
            systemctl show --property MainPID 'primacy-*' | sort
        """
        return {name: host.sh(script) for name, host in self.hosts.items()}

    def url(self, output):
        """Return the URL that `primacy deploy` printed, with the password."""
        password = (self.admin.home / "app.password").read_text().strip()
        assert password not in output
        return re.search(r"URL: +(\S+)", output)[1].replace("PASSWORD", password)

    def wait_for_writes(self):
        ledger = self.client.home / "ledger"
        ledger.touch()
        count = len(ledger.read_text().split())
        until(lambda: len(ledger.read_text().split()) > count + 20, "acknowledged writes")

    @contextmanager
    def writing(self, url):
        """Write during the block, and then check that every acknowledged row is there."""
        client = self.client
        shutil.copy(Path(__file__).with_name("writer.py"), client.home)
        with client.start(f"{PYTHON} writer.py '{url}' >writer.log 2>&1") as writer:
            try:
                self.wait_for_writes()
                yield
                self.wait_for_writes()
            finally:
                client.sh("touch stop")
        assert writer.returncode == 0, client.sh("cat writer.log")
        assert set(client.sh("cat ledger").split()) <= set(client.sh("cat stored").split())
