"""Assign tests to `make test`, `make test-servers` or `make soak`.

A test chooses its tier with the markers `servers` and `soak`. The patterns below add these markers
to whole groups. Each is matched against the start of a test's id, relative to this directory.
"""

from fnmatch import fnmatchcase

import pytest

SERVERS = (
    "spec/",
    "conformance/engine/test_disks.py",
    "integration/*_disk.py",
    "integration/cli/test_demo_disks.py",
    "integration/cli/*_systemd.py",
)
"""Tests that need root or an outside program, in addition to those marked `mariadb`."""

SOAK = (
    "spec/",
    "integration/cluster/test_all_faults.py",
    "integration/cluster/test_load.py",
    "integration/cluster/test_units.py",
    "integration/cluster/test_operations.py",
)
"""Slow variations of what CI already covers."""

KEPT_IN_CI = (
    "spec/*failover: a hand-over",
    "spec/*failover: one replica",
    "spec/*lease: renewals",
    "spec/*lock: three clients",
    "spec/*one-seal-more",
    "spec/*counts-from-the-send",
    "spec/*oldest-holds",
)
"""Exceptions to `SOAK`. CI keeps at least one test for each entry of docs/guarantees.md."""


def matches(item, patterns):
    return any(fnmatchcase(item.nodeid, f"tests/{pattern}*") for pattern in patterns)


def pytest_collection_modifyitems(items):
    for item in items:
        if item.get_closest_marker("mariadb") or matches(item, SERVERS):
            item.add_marker(pytest.mark.servers)
        if matches(item, SOAK) and not matches(item, KEPT_IN_CI):
            item.add_marker(pytest.mark.soak)
