"""A cluster that runs release 0.1.0 is upgraded node by node while a client writes."""

from pathlib import Path

import pytest
from tests import releases
from tests.integration.manual import wheels
from tests.integration.membership.hosts import PRIMACY, ledger_of, wait_for

from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers]

REPOSITORY = Path(__file__).parents[3]


@pytest.fixture
def released(root, hosts):
    """The agents get the system's Python, because that release does not run on conda-forge's."""
    (root / "program").mkdir()
    venv = wheels.install(root / "program", *wheels.PINNED, python=wheels.SYSTEM_PYTHON)
    hosts.agent_program = (venv / "bin/python", *PRIMACY[1:])
    return releases.unpack("0.1.0", root) / "src"


def install(hosts, name, sources):
    link = hosts.root / name / "release"
    link.unlink(missing_ok=True)
    link.symlink_to(sources)


def levels(hosts):
    found = hosts.json("node", "list")
    return found["feature_level"], sorted(node["feature_level"] for node in found["nodes"])


def test_rolling_upgrade_loses_no_write(hosts, released):
    for name in "abc":
        install(hosts, name, released)
    hosts.start(*"abc")
    old_primary = hosts.wait_until_healthy()
    first = min(set("abc") - {old_primary})
    ledger = ledger_of(hosts)
    with ledger.writing():
        install(hosts, first, REPOSITORY / "src")
        hosts.run("restart", "--node", first, "--agents", "--databases")
        wait_for(lambda: levels(hosts) == (1, [1, 1, NEWEST_LEVEL]))
        assert "feature level" in hosts.run("node", "remove", first, status=2)

        hosts.run("switchover", "--to", first, "--timeout", 120)  # Old replicas of a new primary.
        hosts.wait_until_healthy()
        ledger.wait_for_writes()

        for name in set("abc") - {first}:
            install(hosts, name, REPOSITORY / "src")
        hosts.run("restart", "--rolling", "--agents", "--databases")
        wait_for(lambda: levels(hosts)[0] == NEWEST_LEVEL)
        hosts.change("remove", first)
