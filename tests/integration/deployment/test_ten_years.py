"""One cluster meets the events of ten years, under writes, with only SSH for its administrator.

EVENTS="certificates rebuild" selects some of them, and ENGINES="mariadb" other engines.
"""

import json
import os
import re
import shlex
import time
from datetime import datetime

import pytest
from tests import servers
from tests.integration.deployment import package_updates
from tests.integration.deployment.machines import INIT, PYTHON
from tests.integration.deployment.queries import QUERY
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

WITHIN_S = 300
ARCHIVE = "/mnt/backups/shop"
CREDENTIALS = "AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=only-for-tests\n"
"""The nodes must be able to read the file, although a directory needs no credentials."""
BACKUP_SECTION = f"""
[backup]
url = "{ARCHIVE}"
credentials_file = "s3.env"
key_file = "backup.key"
"""
ROTATE = """
from datetime import UTC, datetime, timedelta
from primacy.cli.main import main
from primacy.security import authority
now = datetime.now(UTC)
authority._period = lambda days: (now - timedelta(days={age_days}), now + timedelta(seconds=days))
main()
"""
"""Issues backdated certificates, and takes `--days` for seconds."""
LOSE_DIRECTORY = "rm -rf ./*"


class Years:
    def __init__(self, site, engine):
        self.site, self.engine, self.admin = site, engine, site.admin
        site.separate_client()
        site.add_hosts()
        if engine == "postgresql":
            package_updates.install_older_packages(site, engine)
        self.is_updated = False
        self.admin.path("/tmp/s3.env").write_text(CREDENTIALS)
        self.admin.path("/tmp/backup.key").write_text("k" * 32)
        self.run("printf 'Host second\\n HostName 10.0.0.2' >.ssh/config")
        self.run(f"mkdir /mnt/backups; {INIT} --engine {engine}")
        output = self.run("primacy deploy --ssh-user admin --ssh b=second")
        assert "Backups:    off" in output
        assert "Password:   in" in output
        self.url = site.url(output)
        self.run("rm -r bundles tls/node-*.pem")
        self.give_ca_to_client()
        for host in site.hosts.values():
            host.sh("usermod --lock root")  # Later commands must remember the user.

    def run(self, script):
        output = self.admin.sh(script)
        print(f"{time.strftime('%T')} $ {script}\n{output}", flush=True)  # noqa: T201 - the timeline.
        return output

    def give_ca_to_client(self):
        (self.site.client.home / "tls").mkdir(exist_ok=True)
        (self.site.client.home / "tls/ca.crt").write_text(self.admin.sh("cat tls/ca.crt"))

    def query(self, statement):
        return self.site.client.sh(shlex.join([PYTHON, "-c", QUERY, self.url, statement]))

    def settle(self):
        """Wait until `status` has no problem, and old and new connections work."""
        self.site.wait_until_healthy()
        self.site.wait_for_writes()
        assert "(1,)" in self.query("SELECT 1")

    def remedy(self, message):
        """Wait for a problem, and return the first command of its remedy."""
        return re.search("`(primacy [^`]+)`", self.site.wait_for_problem(message))[1]

    def replica(self):
        return max({"a", "b", "c"} - {self.site.status()["primary"]})

    def rotate(self, options="", age_days=1):
        program = shlex.quote(ROTATE.format(age_days=age_days))
        self.run(f"{PYTHON} -c {program} certs rotate {options}")

    def days_left(self):
        rows = json.loads(self.admin.sh("primacy certs show --json 2>/dev/null"))["certificates"]
        return min(each["days_left"] for each in rows)


def backups(years):
    """They are turned on later, at first with an invalid file."""
    epoch = years.site.status()["epoch"]
    years.run(f"echo '{BACKUP_SECTION}' >>primacy.toml; cp /tmp/backup.key .")
    assert "lacks s3.env" in years.site.refusal("primacy deploy")
    years.run("sed s/=/:/ /tmp/s3.env >s3.env")
    assert "cannot make backups" in years.site.refusal("primacy deploy")
    assert f"Backups:    {ARCHIVE}" in years.run("cp /tmp/s3.env .; primacy deploy")
    assert years.site.status()["epoch"] == epoch


def daily_commands(years):
    assert not years.admin.succeeds("timeout 2 bash -c 'echo >/dev/tcp/10.0.0.1/7102'")
    assert "42" in years.run(
        "primacy sql --user app --password-file app.password -c 'SELECT 6 * 7'"
    )
    years.run("primacy logs a --lines 2; primacy kv put k v; primacy switchover")
    if years.engine == "sqlite":
        years.run("primacy export /tmp/copy.db")
    years.run("ip route add prohibit 10.0.0.0/26")
    for command in ("status", "node remove c"):
        output = years.site.refusal(f"primacy {command}", code=1)
        assert "may be cut off" in " ".join(output.split())
        assert "recover" not in output
    years.run("ip route del prohibit 10.0.0.0/26")
    until(lambda: not years.admin.succeeds("pgrep --runstates R,S -x ssh"), "the tunnels to end")


def update_and_crash(years):
    if years.engine == "postgresql":
        package_updates.update_and_crash_primary(years.site)
        years.is_updated = True
        return
    primary = years.site.status()["primary"]  # SQLite comes with primacy, not with the host.
    years.site.crash(primary)
    years.site.wait_for_writes()
    years.site.reboot(primary)


def spoiled_files(years):
    host, path = years.site.hosts[years.replica()], "/etc/primacy/primacy.toml"
    host.sh(f"echo '[oops' >>{path}")
    years.run(years.remedy("would not start again"))
    assert host.sh(f"cat {path}") == years.admin.sh("cat primacy.toml")
    assert "[oops" in host.sh(f"cat {path}.invalid")
    if years.engine == "postgresql":
        host.sh("mv /usr/lib/postgresql/15/bin/postgres{,.gone}")
        years.site.wait_for_problem("--no-install-recommends postgresql-15")
        assert "postgresql-15" in years.site.refusal("primacy deploy --check")
        host.sh("mv /usr/lib/postgresql/15/bin/postgres{.gone,}")


def certificates(years):
    years.rotate(age_days=823)
    until(lambda: years.days_left() > 500, "the successors", within_s=WITHIN_S)
    years.run("primacy certs rotate --days 13")
    years.run(years.remedy("expires at"))
    years.settle()
    rebooted = years.replica()
    years.rotate("--days 60")
    remedy = years.remedy("the state of the cluster is unknown")
    years.site.reboot(rebooted)
    years.run(remedy)
    until(lambda: years.days_left() > 800, "the nodes to report", within_s=WITHIN_S)


def lost_directory(years):
    files = "cat primacy.{toml,secret,token} app.password tls/ca.crt"
    before = years.admin.sh(files)
    years.run("echo outdated >app.password; touch -d yesterday app.password; primacy config fetch")
    assert years.admin.sh(files) == before
    years.run(f"{LOSE_DIRECTORY}; primacy config fetch admin@10.0.0.1")
    assert years.admin.sh(files) == before
    assert not years.admin.succeeds("grep -r 'PRIVATE KEY' ./*")
    years.run(re.search("`(primacy [^`]+)`", years.site.refusal("primacy status"))[1])
    years.settle()  # The client still has only the lost CA.
    years.give_ca_to_client()
    years.run("rm tls/admin.pem; primacy certs rotate; primacy certs retire")
    for host in years.site.hosts.values():
        assert host.sh("grep -rl 'PRIVATE KEY' /etc/primacy").count("\n") == 1


def replaced_host(years):
    site = years.site
    site.hosts.pop("c").switch_off()
    site.add_hosts("d", first=4)
    if years.is_updated:
        package_updates.install_newest_packages(site, years.engine, "d")
    new = site.hosts["c"] = site.hosts.pop("d")
    command = f"{years.remedy('c: its agent does not answer')} c=10.0.0.4 --deploy"
    if years.engine == "postgresql":
        newer = os.path.dirname(servers.program("postgresql-18", "postgres"))  # noqa: PTH120 - a string.
        new.sh(f"cd /usr/lib/postgresql; mv 15 /opt; mkdir 18; ln -s {newer} 18/bin")
        assert "postgresql-15" in site.refusal(command)
        as_if_reinstalled = "primacy deploy --ssh c=10.0.0.4"
        assert "postgresql-15" in site.refusal(as_if_reinstalled)
        new.sh("mv /opt/15 /usr/lib/postgresql")
    assert "certs retire" in years.run(command)
    years.run("primacy certs rotate")


def rebuild(years):
    """Everything is lost but the archive and its two secrets."""
    site = years.site
    secrets = "--key-file /tmp/backup.key --credentials-file /tmp/s3.env"
    years.run("chmod 600 /tmp/backup.key")
    stopped_s = time.time()
    listing = f"primacy backup list '{ARCHIVE}' {secrets} --json 2>/dev/null"

    def archived_s():
        newest = json.loads(years.admin.sh(listing))["ranges"][-1]
        return datetime.fromisoformat(newest["to"]).timestamp()

    until(lambda: archived_s() >= stopped_s, "the last second of the log")
    for host in site.hosts.values():
        host.switch_off()
    site.hosts.clear()
    site.add_hosts("xyz", first=11)
    years.run(f"{LOSE_DIRECTORY}; primacy restore '{ARCHIVE}' {secrets} --output /tmp/restored")
    init = INIT.replace("10.0.0.", "10.0.0.1") + " --no-isolate"
    years.run(
        f"{init} --from /tmp/restored --backup '{ARCHIVE}' {secrets.replace('--', '--backup-')}"
    )
    assert "belongs to another cluster" in site.refusal("primacy deploy")
    output = years.run("sed -i s,backups/shop,backups/rebuilt, primacy.toml; primacy deploy")
    if years.engine != "sqlite":
        assert "already had in the database applies" in output
        output = years.run("primacy deploy --reset-password")
    assert "Password:   in" in output
    years.url = site.url(output)
    years.give_ca_to_client()
    stored = re.findall(r"\d+", years.query("SELECT n FROM ledger"))
    assert set(site.client.sh("cat ledger").split()) <= set(stored)
    years.run("primacy status")


EVENTS = (
    backups,
    daily_commands,
    update_and_crash,
    spoiled_files,
    certificates,
    lost_directory,
    replaced_host,
)


@pytest.mark.parametrize("engine", os.environ.get("ENGINES", "sqlite postgresql").split())
def test_cluster_survives_ten_years(site, engine):
    if engine != "sqlite":
        servers.directory(engine)
    known = {each.__name__ for each in (*EVENTS, rebuild)}
    wanted = set(os.environ.get("EVENTS", "").split()) or known
    assert wanted <= known
    if "rebuild" in wanted:
        wanted.add("backups")
    years = Years(site, engine)
    with site.writing(years.url):
        for event in EVENTS:
            if event.__name__ in wanted:
                event(years)
                years.settle()
        if "rebuild" in wanted:
            years.run("primacy backup create")
    if "rebuild" in wanted:
        rebuild(years)
