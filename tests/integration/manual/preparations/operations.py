"""Preparations for the pages about running a cluster."""

import json

from tests.integration.manual.blocks import ROOT, blocks_of
from tests.integration.manual.preparations.steps import (
    deploy,
    prepares,
    printed,
    query,
    rows,
    status,
)

ORDERS = "CREATE TABLE orders (item); INSERT INTO orders VALUES ('tea')"


def has_order(reader, options=""):
    return rows(reader, "SELECT item FROM orders", options) == [("tea",)]


def deploy_for_switchover_to_b(reader):
    deploy(reader)
    if status(reader)["primary"] == "b":
        reader.sh("primacy switchover; eventually primacy status")


@prepares("topics/testing.md#faults-and-the-demo")
def faults(reader):
    output = reader.run_through("primacy demo")
    assert all(fault in output for fault in ("crash", "host", "partition", "switchover"))


@prepares("reference/api.md")
def api(reader):
    deploy_for_switchover_to_b(reader)
    # Just after a switchover, a replica may be reconnecting, and `status` then exits with 1.
    reader.replace("primacy status", "eventually primacy status")
    reader.run_through("/switchover")
    assert status(reader)["primary"] == "b"
    assert "prometheus" in reader.run_through("token list")
    assert "prometheus" not in reader.sh("primacy token list")


@prepares("manual/durability.md")
def durability(reader):
    reader.sh("primacy up")
    assert "degrade" in reader.run_through("durability show")
    assert "degrade" not in reader.sh("primacy durability show")


@prepares("manual/durability.md#presets")
def presets(reader):
    reader.finish()
    reader.sh("primacy config check primacy.toml")
    reader.sh("grep '^rpo_s = 5' primacy.toml; grep '^on_timeout = .degrade' primacy.toml")


@prepares("manual/operations.md")
def operations(reader):
    deploy_for_switchover_to_b(reader)
    query(reader, ORDERS)
    reader.run_through("switchover")
    assert status(reader)["primary"] == "b"
    output = reader.run_through("restart")
    assert status(reader)["primary"] != "b", output
    reader.sh("""printf '[backup]\\nurl = "/tmp/archive"\\n' | cat primacy.toml - >new.toml""")
    reader.run_through("config apply")
    reader.sh("for file in primacy.toml hosts/*/primacy.toml; do grep /tmp/archive $file; done")
    assert has_order(reader)


@prepares("manual/upgrading.md")
def upgrading(reader):
    deploy(reader)
    query(reader, ORDERS)
    before = status(reader)
    reader.finish()
    assert status(reader)["epoch"] == before["epoch"] + 1
    assert has_order(reader)


@prepares("manual/membership.md")
def membership(reader):
    deploy(reader)
    query(reader, ORDERS)
    reader.replace(
        "e=10.0.0.5",
        """e=10.0.0.5 >add.log 2>&1 & adding=$!
        eventually grep bundles/e add.log
        start_nodes d e
        wait $adding
        primacy node list | grep 10.0.0.5""",
    )
    reader.run_through("node remove")
    assert len(status(reader)["nodes"]) == 3
    reader.sh("""
        primacy pause
        for node in c b a; do primacy stop -c hosts/$node/primacy.toml --node $node --force; done
        cd hosts/a
    """)
    reader.replace("recover --node a\n", "recover --node a --yes\n")
    reader.finish()
    reader.sh("primacy run --node a >../recovered.log 2>&1 &")
    assert len(status(reader)["nodes"]) == 1
    assert has_order(reader)


@prepares("manual/security.md")
def security(reader):
    deploy(reader)
    query(reader, ORDERS)
    assert '"primary"' in reader.run_through("curl")
    reader.sh("(umask 077; openssl rand -hex 16 >new.password); cp -p tls/admin.pem old.pem")
    reader.run_through("user set")
    assert has_order(reader, "--user app --password-file new.password")
    assert "reports" not in reader.sh("primacy user list")
    store = "primacy-store://a=10.0.0.1:7102,b=10.0.0.2:7102,c=10.0.0.3:7102?tls_ca=tls/ca.crt"
    lock_as = f"primacy lock --store '{store}&tls_cert={{}}' nightly -- echo locked".format
    reader.replace("primacy user revoke", f"{lock_as('tls/user-jobs.pem')}; primacy user revoke")
    assert "locked" in reader.run_through("user grant")
    reader.sh(f"{lock_as('old.pem')}; if {lock_as('tls/user-jobs.pem')}; then false; fi")
    reader.finish()
    reader.sh(f"{lock_as('tls/admin.pem')}; if {lock_as('old.pem')}; then false; fi")
    assert has_order(reader)


@prepares("manual/troubleshooting.md")
def troubleshooting(reader):
    reader.sh("primacy up")
    before = status(reader)
    reader.finish()
    assert status(reader)["epoch"] == before["epoch"]


@prepares("manual/monitoring.md#the-doctor-and-drills")
def doctor(reader):
    reader.sh("primacy up")
    before = status(reader)
    reader.replace("primacy drill\n", "primacy drill --yes\n")
    reader.finish()
    assert status(reader)["primary"] != before["primary"]
    (drill,) = json.loads(printed(reader, "primacy drill --list --json"))["drills"]
    assert drill["acknowledged"] > drill["lost"] == 0


@prepares("topics/replicas.md#cascading-analytics-and-delayed-replicas")
def purpose_replicas(reader):
    reader.finish()
    query(reader, ORDERS)
    reader.sh("eventually primacy sql --tag analytics -c 'SELECT * FROM orders'")
    assert rows(reader, "SELECT 1 FROM sqlite_schema WHERE name = 'orders'", "--tag delayed") == []


@prepares("topics/disaster-recovery.md")
def regions(reader):
    reader.run_through("primacy init")
    reader.sh("grep '^ack_from = .other-site' primacy.toml; mkdir local; cd local")
    reader.finish()
    assert status(reader)["primary"] == "d"
    query(reader, ORDERS)
    assert has_order(reader)


@prepares("topics/containers.md")
def containers(reader):
    """Every example needs Docker or Kubernetes, so they are only counted."""
    assert reader.not_run


@prepares("manual/damage.md")
def verify(reader):
    reader.sh("primacy up")
    assert "All copies are equal." in reader.run_through("primacy verify")
    reader.finish()
    assert "last compared: a, b, c at" in reader.sh("primacy status")


@prepares("manual/automation.md")
def automation(reader):
    reader.sh("primacy up --engine postgresql")
    reader.replace(
        "primacy sql -d billing --user analyst", "eventually primacy sql -d billing --user analyst"
    )
    reader.finish()
    for block in blocks_of(ROOT / "docs/manual/automation.md")[:2]:
        reader.sh(block.text)
    analyst = "primacy sql -d billing --user analyst --password-file analyst.password"
    assert "permission denied" in reader.sh(f"! {analyst} -c 'DELETE FROM invoices' 2>&1")
    assert "permission denied" in reader.sh("! primacy sql -d billing -c 'SELECT 1' 2>&1")
