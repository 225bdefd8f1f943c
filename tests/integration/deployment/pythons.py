"""Hosts that have only Debian's Python, and a stand-in for the builds that uv downloads.

The stand-in is conda-forge's Python, in an archive with the name and the layout of such a build.
"""

import hashlib
import json
import os
import shutil
import subprocess

from tests import servers
from tests.integration.manual import wheels
from tests.integration.manual.sandbox import with_own_addresses

from primacy.deploy.remote import UV

PROCESSOR = os.uname().machine
ARCHIVE = f"cpython-3.15.0+20261001-{PROCESSOR}-unknown-linux-gnu-install_only_stripped.tar.gz"
INDEX = with_own_addresses("http://10.0.0.100:8000")


def build_downloads(directory):
    """Fill a directory with uv, the archive and uv's list of builds, for the hosts' index."""
    wheels.download(directory / "uv", "--no-deps", UV)
    tar = ["tar", "--use-compress-program=gzip -1", r"--transform=s,^\.,python,S"]
    python = servers.directory("conda-python")
    subprocess.run([*tar, "-cf", directory / ARCHIVE, "-C", python, "./bin", "./lib"], check=True)
    build = {
        "name": "cpython",
        "arch": {"family": PROCESSOR, "variant": None},
        "os": "linux",
        "libc": "gnu",
        "major": 3,
        "minor": 15,
        "patch": 0,
        "url": f"{INDEX}/{ARCHIVE}",
        "sha256": hashlib.sha256((directory / ARCHIVE).read_bytes()).hexdigest(),
    }
    (directory / "builds.json").write_text(json.dumps({ARCHIVE: build}))
    return directory


def leave_only_debians(site):
    for host in site.hosts.values():
        host.sh("rm -f /usr/local/bin/python3*")
        assert not host.succeeds("command -v python3.15")


def serve_for_uv(site, downloads):
    shutil.copytree(downloads, site.admin.path("/opt/admin/index"), dirs_exist_ok=True)
    for host in site.hosts.values():
        host.path("/etc/uv").mkdir()
        setting = f'python-downloads-json-url = "{INDEX}/builds.json"\n'
        host.path("/etc/uv/uv.toml").write_text(setting)


def add_to_wheelhouse(site, downloads):
    shutil.copy(downloads / ARCHIVE, site.admin.path("/opt/admin/wheelhouse"))


def interpreters(host):
    """Return the Pythons that the processes of a host's node run."""
    script = "for pid in $(pgrep -f '^/opt/primacy'); do readlink /proc/$pid/exe || true; done"
    return set(host.sh(script).split())
