"""Writes rows and whole WAL segments to a cluster."""

from tests.integration.postgresql.conftest import (
    admin,
    eventually,
    query,
)

LEDGER = "SELECT array_agg(id ORDER BY id) FROM ledger"


def add_row(cluster, ledger):
    statement = f"INSERT INTO ledger VALUES ({len(ledger)}) ON CONFLICT (id) DO UPDATE SET id ="
    eventually(lambda: query(cluster.url, f"{statement} excluded.id RETURNING true"))
    ledger.append(len(ledger))


def write_segments(cluster, count):
    """Return the name of the last one."""
    for _ in range(count):
        query(cluster.url, "SELECT pg_logical_emit_message(true, 'test', '')")
        name = admin(cluster, cluster.primary, "SELECT pg_walfile_name(pg_switch_wal())")
    return name
