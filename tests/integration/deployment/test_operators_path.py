"""The commands of the operator's pages take a PostgreSQL cluster from installation to a restore."""

import pytest
from tests import servers
from tests.integration.deployment.queries import query
from tests.integration.manual.blocks import ROOT, blocks_of

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

MANUAL = ROOT / "docs/manual"
OPTIONS = "--engine postgresql --backup /mnt/backups/shop --profile wan"
ORDERS = "SELECT id FROM orders ORDER BY id"


def block(page, fragment):
    return next(each.text for each in blocks_of(MANUAL / page) if fragment in each.text)


def quoted(page, command):
    assert f"`{command}`" in (MANUAL / page).read_text()
    return command


def stop_and_start_cluster(site):
    page = "maintaining-hosts.md"
    primary = site.status()["primary"]
    replicas = sorted(site.hosts.keys() - {primary})
    for name in replicas:
        site.hosts[name].sh(quoted(page, "primacy stop"))
    site.hosts[primary].sh(quoted(page, "primacy stop --force"))
    start = quoted(page, "systemctl start primacy-shop-a")
    for name in (*replicas, primary):
        site.hosts[name].sh(start.replace("shop-a", f"shop-{name}"))
    site.wait_until_healthy()


def test_deployment_backup_failover_replacement_and_restore(site):
    servers.directory("postgresql")
    site.add_hosts()
    site.admin.sh("mkdir /mnt/backups")
    deploy = block("deployment.md", "primacy init").replace("init", f"init {OPTIONS}")
    url = site.url(site.admin.sh(deploy))
    query(site, url, "CREATE TABLE orders (id int)", "INSERT INTO orders VALUES (1)", ORDERS)
    site.admin.sh(block("backups.md", "backup create"))

    assert site.status()["primary"] == "c"
    site.crash("c")
    site.wait_for_status(lambda status: status["primary"] in ("a", "b"), "a failover")
    assert query(site, url, "INSERT INTO orders VALUES (2)", ORDERS) == "[(1,), (2,)]"

    site.add_hosts("d", first=9)
    site.hosts["c"] = site.hosts.pop("d")
    site.admin.sh(block("membership.md", "node replace"))
    site.wait_until_healthy()

    before_mistake = site.admin.sh("date +@%s").strip()
    assert query(site, url, "DELETE FROM orders", ORDERS) == "[]"
    restore = quoted("backups.md", 'primacy restore --in-place --to-time "10 minutes ago"')
    site.admin.sh(restore.replace("10 minutes ago", before_mistake) + " --yes")
    site.wait_until_healthy()
    assert query(site, url, ORDERS) == "[(1,), (2,)]"

    stop_and_start_cluster(site)
    assert query(site, url, ORDERS) == "[(1,), (2,)]"
