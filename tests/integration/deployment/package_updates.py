"""Updates Debian's real database packages inside the test hosts.

The packages are only downloaded on this machine. A host installs them on its own disk.
"""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from primacy.replication.upgrade import numbers_of

FORBID_SERVICES = r"printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d"
PACKAGES = {
    "postgresql": "postgresql-15 postgresql-client-15 libpq5",
    "mariadb": "mariadb-server mariadb-server-core mariadb-client mariadb-client-core"
    " mariadb-backup",
}


def _offered(engine):
    """Return the oldest and the newest version that the package mirror has."""
    name = PACKAGES[engine].split()[0]
    lines = subprocess.check_output(["apt-cache", "madison", name], text=True).splitlines()
    versions = sorted({line.split("|")[1].strip() for line in lines}, key=numbers_of)
    if len(versions) < 2:
        pytest.skip(f"unavailable: the package mirror has no two versions of {name}")
    return versions[0], versions[-1]


def _install(site, engine, version, names, *, before=""):
    packages = PACKAGES[engine].split()
    downloads = site.network.root / f"{engine}-{version}"
    query = f"dpkg-query -W -f '${{Version}}' {packages[0]}"
    hosts = [site.hosts[name] for name in names or site.hosts]
    outdated = [host for host in hosts if host.sh(query) != version]
    if outdated and not downloads.exists():
        downloads.mkdir()
        pinned = [f"{name}={version}" for name in packages]
        subprocess.run(["apt-get", "-qq", "download", *pinned], cwd=downloads, check=True)

    def install(host):
        shutil.copytree(downloads, host.home / "packages")
        host.sh(f"""
            {before}
            export DEBIAN_FRONTEND=noninteractive
            dpkg --force-unsafe-io --force-breaks --no-triggers --install packages/*.deb
            rm -r packages
        """)

    with ThreadPoolExecutor() as pool:
        list(pool.map(install, outdated))
    return version.rpartition(":")[2].partition("-")[0]


def install_older_packages(site, engine, names=()):
    """Call this before `primacy deploy`, because this machine may have the newest packages."""
    return _install(site, engine, _offered(engine)[0], names, before=FORBID_SERVICES)


def install_newest_packages(site, engine, names):
    """Prepare empty hosts, which lack the distribution's units, to join an updated cluster."""
    return _install(site, engine, _offered(engine)[1], names, before=FORBID_SERVICES)


def update_packages(site, engine, names=()):
    """Install the newest packages on some or all hosts, and return the server's new version.

    As on a real host, their scripts may stop and start the distribution's own service.
    """
    return _install(site, engine, _offered(engine)[1], names, before="rm -f /usr/sbin/policy-rc.d")


def wait_until_updated(site, version):
    def is_updated(status):
        return not status["problems"] and {each["version"] for each in status["nodes"]} == {version}

    site.wait_for_status(is_updated, f"version {version}")


def update_and_crash_primary(site):
    """Update PostgreSQL and cut the primary's power. Call this inside `site.writing`.

    The pause keeps the first hosts from being restarted while the last is still being updated.
    """
    primary = site.status()["primary"]
    site.admin.sh("primacy pause")
    version = update_packages(site, "postgresql")
    site.wait_for_problem(f"its programs have been replaced by version {version}")
    site.admin.sh("primacy resume")
    site.crash(primary)
    site.wait_for_writes()
    site.reboot(primary)
    wait_until_updated(site, version)
