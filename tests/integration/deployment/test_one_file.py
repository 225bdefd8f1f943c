"""A file in Git goes through its commits, and each takes one `primacy deploy` under writes."""

import json

import pytest
import tomlkit
from tests import servers
from tests.integration.deployment.machines import INIT
from tests.integration.deployment.queries import query

from primacy.local.options import merged, parse_setting

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

GIT = "git -c user.name=operator -c user.email=operator@example.com"
PLANNED = "primacy deploy --check --exit-code"


def commit(site, setting):
    path = site.admin.home / "primacy.toml"
    document = merged(tomlkit.parse(path.read_text()).unwrap(), parse_setting(setting))
    path.write_text(tomlkit.dumps(document))
    site.admin.sh(f"{GIT} commit -qm change primacy.toml")


def deploy(site, change, options=""):
    """Deploy the file, which must make this change and leave nothing for a second run."""
    first = json.loads(
        site.admin.sh(f"primacy deploy --json {options} 2>deploy.log || cat deploy.log")
    )
    assert first["changes"] == [change]
    before = site.snapshot(), site.status()["epoch"]
    second = json.loads(site.admin.sh("primacy deploy --json 2>/dev/null"))
    assert (second["changes"], any(second["steps"].values())) == ([], False)
    assert (site.snapshot(), site.status()["epoch"]) == before
    site.admin.sh("git diff --exit-code")
    site.wait_for_writes()


def shown(site, setting):
    """Return each server's value, in the order of the nodes."""
    psql = "psql -h /var/lib/primacy/shop/{}/run/postgresql -p 3306 -U postgres -Atc 'SHOW {}'"
    return [host.sh(psql.format(node, setting)).strip() for node, host in site.hosts.items()]


def test_each_commit_takes_one_deployment_under_writes(site):
    servers.directory("postgresql")
    site.add_hosts()
    site.admin.sh(f"{INIT} --engine postgresql --set postgresql.settings.max_connections=120")
    site.admin.sh(f"git init -q; git add primacy.toml; {GIT} commit -qm init")
    output = site.admin.sh("primacy deploy")
    assert f"Server:     postgresql {shown(site, 'server_version')[0].split()[0]}" in output
    everything = "(restarts the agents and every server, with one switchover)"
    with site.writing(site.url(output)):
        commit(site, "postgresql.settings.max_connections=300")
        change = f"postgresql.settings.max_connections: 120 -> 300 {everything}"
        assert change in site.refusal(PLANNED, code=3)
        deploy(site, change)
        assert shown(site, "max_connections") == ["300"] * 3

        commit(site, "postgresql.settings.max_connections=80")
        deploy(site, f"postgresql.settings.max_connections: 300 -> 80 {everything}")
        assert shown(site, "max_connections") == ["80"] * 3

        key = "postgresql.settings.shared_preload_libraries"
        commit(site, f"{key}=absent")
        assert 'could not access file "absent"' in site.refusal("primacy deploy")
        commit(site, f"{key}=passwordcheck")
        deploy(site, f"{key}: (absent) -> 'passwordcheck' {everything}")
        assert shown(site, "shared_preload_libraries") == ["passwordcheck"] * 3

        commit(site, "nodes.b.settings.work_mem=64MB")
        effect = "(restarts the agents, with no switchover)"
        deploy(site, f"nodes.b.settings.work_mem: (absent) -> '64MB' {effect}")
        assert shown(site, "work_mem") == ["4MB", "64MB", "4MB"]

        site.add_hosts("d", first=4)
        commit(site, f'nodes.d.host="{site.hosts["d"].address}"')
        deploy(site, "add the node d (no restart)")
        assert shown(site, "max_connections") == ["80"] * 4

        site.admin.sh(f"{GIT} revert --no-edit HEAD")
        assert "--yes" in site.refusal("primacy deploy")
        del site.hosts["d"]
        deploy(site, "remove the node d (a switchover if it is the primary)", "--yes")
        site.admin.sh(PLANNED)
    assert site.status()["last_change"]["kind"] == "switchover"


def test_single_node_is_restarted_for_a_lower_limit_and_an_outdated_file_is_refused(site):
    servers.directory("postgresql")
    site.add_hosts("a")
    init = "primacy init --name shop --user app --node a=10.0.0.1 --engine postgresql --profile wan"
    site.admin.sh(f"{init} --set postgresql.settings.max_connections=300; cp -p primacy.toml old")
    url = site.url(site.admin.sh("primacy deploy"))
    output = site.admin.sh("sed -i /max_connections/d primacy.toml; primacy deploy")
    assert "stops the database briefly" in output
    assert query(site, url, "SHOW max_connections") == "[('100',)]"
    assert "was changed later" in site.refusal("cp -p old primacy.toml; primacy deploy")
