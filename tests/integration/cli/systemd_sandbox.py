"""A real systemd, running as process 1 in its own namespaces.

Its units, /run and control groups contain only what a test puts there. It shares the host's files,
network and programs. All its processes are stopped on exit.
"""

import contextlib
import shutil
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

SYSTEMD = Path("/usr/lib/systemd/systemd")
READY_WITHIN_S = 60.0
COMMAND_WITHIN_S = 120.0

TARGETS = """basic default emergency final local-fs multi-user network network-online rescue
shutdown sysinit umount"""
"""Targets that the units or systemd refer to. Here each is reached immediately."""

INSIDE = r"""
set -e
mount --make-rprivate /
mount -t proc proc /proc
mount -t tmpfs tmpfs /run
mkdir /run/lock
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir /run/etc /run/etc-work
cp /etc/hosts /run/etc
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work /etc
mount --bind "$1/lib" /usr/lib/systemd/system
mount --bind "$1/etc" /etc/systemd/system
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root container=test \
    /usr/lib/systemd/systemd --system --unit=default.target --log-target=console --show-status=no
"""
"""Runs in new namespaces and its own control group.

`container` keeps systemd from changing kernel settings. It gets only cgroup v2, because it would
otherwise mount the machine's v1 controllers and create groups in them.
"""

HIERARCHIES = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
"""Where cgroup v2 is mounted, without and with v1 beside it."""


@dataclass(frozen=True, slots=True)
class World:
    """The namespaces, entered through the process id of their systemd."""

    pid: int

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        entering = ["nsenter", "-t", str(self.pid), "-m", "-p", "-i", "-u", "-C"]
        return subprocess.run(
            [*entering, *command],
            capture_output=True,
            text=True,
            timeout=COMMAND_WITHIN_S,
            check=False,
        )

    def systemctl(self, *arguments: str) -> None:
        done = self.run("systemctl", *arguments)
        assert done.returncode == 0, f"systemctl {' '.join(arguments)}: {done.stderr}"


@contextlib.contextmanager
def systemd_world(folder: Path) -> Iterator[World]:
    """Start systemd, or skip the test if this machine does not allow it."""
    if not SYSTEMD.exists() or shutil.which("nsenter") is None:
        pytest.skip("unavailable: systemd or nsenter is not installed")
    for place in ("lib", "etc"):
        (folder / place).mkdir(parents=True)
    for name in TARGETS.split():
        unit = f"[Unit]\nDescription={name}\nDefaultDependencies=no\n"
        (folder / "lib" / f"{name}.target").write_text(unit)
    with own_group(folder.parent.name) as group, (folder / "log").open("wb") as log:
        joining = f'echo $$ > "{group}/cgroup.procs" &&'
        apart = "exec unshare --mount --pid --fork --ipc --uts --cgroup --kill-child"
        command = f'{joining} {apart} bash -c "$0" inside "$1"'
        with subprocess.Popen(
            ["bash", "-c", command, INSIDE, str(folder)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        ) as unshared:
            try:
                yield _ready(unshared, folder / "log")
            finally:
                unshared.kill()  # This kills process 1, and therefore all the others.


def _ready(unshared: subprocess.Popen[bytes], log: Path) -> World:
    deadline_s = time.monotonic() + READY_WITHIN_S
    children = Path(f"/proc/{unshared.pid}/task/{unshared.pid}/children")
    while time.monotonic() < deadline_s and unshared.poll() is None:
        found = children.read_text().split()
        if found:
            world = World(int(found[0]))
            if world.run("systemctl", "is-active", "default.target").returncode == 0:
                return world
        time.sleep(0.05)
    if unshared.poll() is not None:
        pytest.skip(f"unavailable: no systemd of its own here: {log.read_text()[-500:]}")
    pytest.fail(f"systemd is not ready: {log.read_text()[-2000:]}")


@contextlib.contextmanager
def own_group(name: str) -> Iterator[Path]:
    """Create an empty control group, to be the root of a cgroup namespace."""
    parents = [each for each in HIERARCHIES if (each / "cgroup.controllers").exists()]
    if not parents:
        pytest.skip("unavailable: cgroup v2 is not mounted")
    group = parents[0] / f"primacy-{name}"
    try:
        group.mkdir()
    except PermissionError as error:
        pytest.skip(f"unavailable: no control group can be made: {error}")
    try:
        yield group
    finally:
        _remove(group)


def _remove(group: Path) -> None:
    """Remove a control group bottom-up, retrying while it is still busy."""
    deadline_s = time.monotonic() + READY_WITHIN_S
    inner = sorted(group.rglob("*/"), key=lambda each: -len(each.parts))
    for each in (*inner, group):
        while each.exists():
            try:
                each.rmdir()
            except OSError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.05)
