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
    "integration/cluster/test_haproxy.py",
    "integration/cluster/test_units.py",
    "integration/cluster/test_operations.py",
    "integration/cluster/test_degraded_mode.py",
    "integration/cluster/test_losses.py",
    "integration/cluster/test_replicas.py",
    "integration/cluster/test_restarts.py",
    "integration/mariadb/test_acknowledgements.py",
    "integration/mariadb/test_stalled_receiver.py",
    "integration/mariadb/test_dropped_tables.py",
    "integration/mariadb/test_primary_role.py",
    "integration/mariadb/test_dump_loading.py",
    "integration/mariadb/test_replica_role.py",
    "integration/mariadb/test_rewind.py",
    "integration/mariadb/test_event_scheduler.py",
    "integration/mariadb/test_lifecycle.py",
    "integration/mariadb/test_silent_primary.py",
    "conformance/engine/test_random_faults.py",
    "conformance/engine/test_cloning.py*mariadb",
    "conformance/engine/test_disks.py*mariadb",
    "conformance/engine/test_replica_role.py*mariadb",
    "conformance/engine/test_lifecycle.py*mariadb",
    "conformance/engine/test_rejoining.py*mariadb",
    "conformance/engine/*postgresql",
    "conformance/store/*one-member",
    "integration/cli/test_sqlite_cluster.py*hangs_at_startup",
    "integration/replication/test_log_killed.py",
    "integration/replication/test_pull_killed.py",
    "integration/routing/test_r?_port.py*[[]asyncio",
    "integration/sqlite/test_cascading.py*upstream_dies",
    "integration/sqlite/test_cloning.py*100_mb",
    "integration/sqlite/test_crashes.py*STATEMENT",
    "integration/sqlite/test_crashes.py*MIXED",
    "integration/sqlite/test_rejoining.py",
    "integration/sqlite/test_roles.py*emptied_while_open",
    "integration/sqlite/test_shell.py*dump_larger_than",
    "integration/web/test_schemathesis.py",
    "sim/test_choices_of_runs.py",
)
"""Slow tests and further variations of what CI covers."""

KEPT_IN_CI = (
    "spec/*failover: a hand-over",
    "spec/*failover: one replica",
    "spec/*lease: renewals",
    "spec/*lock: three clients",
    "spec/*one-seal-more",
    "spec/*counts-from-the-send",
    "spec/*oldest-holds",
    "integration/cluster/test_degraded_mode.py*recorded_first",
    "integration/cluster/test_losses.py*both_replicas_are_frozen",
    "integration/cluster/test_losses.py*without_store_majority",
    "integration/cluster/test_losses.py*counted_saved_and_shown",
    "integration/cluster/test_replicas.py*broken_and_wiped",
    "integration/cluster/test_replicas.py*a_switchover_costs",
    "integration/mariadb/test_acknowledgements.py*locked_out_unknown_client",
    "integration/mariadb/test_replica_role.py*salvages_its_relay_log",
    "conformance/engine/*sealed_replicas_neither_receive*postgresql",
    "conformance/engine/*commit_is_counted_saved_and_truncated*postgresql",
    "integration/mariadb/test_rewind.py*few_row_changes",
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
