"""Hosts made of namespaces, on a network that has no way out.

A host sees this machine's programs. What it writes goes to its own disk, which outlasts a reboot.
"""

import shutil
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path

from tests.integration.cli.systemd_sandbox import SYSTEMD, TARGETS, own_group
from tests.integration.manual.sandbox import SYSTEM_PATH, with_own_addresses
from tests.polling import until

COMMAND_WITHIN_S = 400
ENVIRONMENT = {"PATH": SYSTEM_PATH, "HOME": "/root", "LANG": "C.UTF-8"}
NAMESPACES = ["--mount", "--pid", "--ipc", "--uts", "--cgroup"]
INIT = ["env", "container=test", SYSTEMD, "--unit=multi-user.target", "--log-target=console"]

NETWORK_UNIT = """
[Unit]
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
"""
"""As on a server, a unit that is not ordered after the network may lose it during a reboot."""


class Network:
    def __init__(self, root, image=None):
        self.root, self.image = root, image or root / "empty"
        self.stack = ExitStack()
        self._switch = self._namespace()
        _ip(self._switch, "link add switch up type bridge")

    def close(self):
        self.stack.close()

    def host(self, name, number):
        """Add a host that is switched off, and whose address stands for 10.0.0.`number`."""
        pid, address = self._namespace(), with_own_addresses(f"10.0.0.{number}")
        _ip(self._switch, f"link add v{number} up master switch type veth peer eth0 netns {pid}")
        _ip(pid, f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up")
        host = Host(self.root / name, self.image, pid, address)
        self.stack.callback(host.switch_off)
        return host

    def _namespace(self):
        line = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.stack.enter_context(holder).stdout.readline()
        return holder.pid


def _ip(pid, *commands):
    for command in commands:
        subprocess.run(["nsenter", "-t", str(pid), "--net", "ip", *command.split()], check=True)


class Host:
    def __init__(self, disk, image, network_pid, address):
        self.disk, self.home, self.address = disk, disk / "root", address
        self._image, self._network_pid = image, network_pid
        self._running = ExitStack()
        for name in ("data", "root", "enabled", "units/service.d", "units/multi-user.target.wants"):
            (disk / name).mkdir(parents=True)
        _write_units(disk / "units")

    def boot(self, *command):
        """Start the host with `command` as its first process."""
        self.switch_off()
        group = self._running.enter_context(own_group(uuid.uuid4().hex))
        line = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', group / "cgroup.procs"]
        line += ["nsenter", "-t", str(self._network_pid), "--net"]
        line += ["unshare", *NAMESPACES, "--kill-child"]
        line += ["bash", Path(__file__).with_name("boot.sh"), self.disk, self._image, *command]
        with (self.disk / "console").open("ab") as console:
            self.process = subprocess.Popen(
                line,
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        self._running.enter_context(self.process)
        self._running.callback(self.process.kill)
        self.pid = until(self._first_process)

    def boot_systemd(self):
        self.boot(*INIT)
        until(lambda: self.succeeds("systemctl is-active multi-user.target"))

    def switch_off(self):
        self._running.close()

    def _first_process(self):
        pid = self.process.pid
        assert self.process.poll() is None, (self.disk / "console").read_text()
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            if Path(f"/proc/{child}/root", "run/booted").exists():
                return int(child)
        return None

    def start(self, script):
        """Start a shell script as root in /root, with the example addresses replaced."""
        entering = ["nsenter", "-t", str(self.pid), "--net", *NAMESPACES]
        return subprocess.Popen(
            [*entering, "bash", "-euo", "pipefail", "-c", f"cd\n{with_own_addresses(script)}"],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def sh(self, script):
        code, output = self._run(script)
        assert code == 0, f"{script}\nexited with {code} on {self.disk.name}:\n{output}"
        return output

    def succeeds(self, script):
        return self._run(script)[0] == 0

    def _run(self, script):
        with self.start(script) as process:
            try:
                output, _ = process.communicate(timeout=COMMAND_WITHIN_S)
            finally:
                process.kill()
        return process.returncode, output

    def path(self, path):
        """Return where this process finds a file of the running host."""
        return Path(f"/proc/{self.pid}/root{path}")


def _write_units(directory):
    """Leave out the distribution's boot units, which would set up this machine's kernel."""
    for name in TARGETS.split():
        (directory / f"{name}.target").write_text("[Unit]\nDefaultDependencies=no\n")
    for name in (
        "reboot.target",
        "systemd-reboot.service",
        "network.target",
        "network-online.target",
    ):
        shutil.copy(SYSTEMD.with_name("system") / name, directory)
    (directory / "network.service").write_text(NETWORK_UNIT)
    for name in ("network.service", "network.target"):
        (directory / "multi-user.target.wants" / name).symlink_to(f"../{name}")
    (directory / "service.d/log.conf").write_text("[Service]\nStandardOutput=append:/var/log/units")
