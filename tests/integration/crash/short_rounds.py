"""The work of the crash test's short rounds, and the lease of those that stall a node."""

from tests.integration.crash.schedule import Setup

SETUP = Setup(
    seed=1,
    work=("update", "delete", "large-value", "savepoints", "readers"),
    log_file_bytes=1 << 16,
    statement_bytes_max=1 << 20,
    commit_every_s=0.2,
    backup_every_s=86400.0,
)
LEASE_S = 3.0
