"""Every task has an owner: a `TaskGroup`, `runtime/tasks.py`, or code that reads its result."""

import re
from pathlib import Path

SOURCES = Path(__file__).parents[2] / "src/primacy"
BARE_TASK = re.compile(r"(?:loop|loop\(\)|asyncio)\.(?:create_task|ensure_future)\(")

AWAITED = {
    "cli/child.py",
    "cli/signals.py",
    "cluster/agent.py",
    "coordination/acquisition.py",
    "coordination/cleanup.py",
    "coordination/loop_thread.py",
    "coordination/recipes/group.py",
    "operations/backup/proof.py",
    "daemon/backup_service.py",
    "net/threads.py",
    "node/orders.py",
    "engines/mysql/clone.py",
    "engines/postgresql/connection.py",
    "engines/postgresql/handover.py",
    "engines/sqlite/clone.py",
    "engines/sqlite/copies.py",
    "routing/moving/mysql/shard_names.py",
    "runtime/threads.py",
}
"""These modules await the task or read its result, so its error reaches a caller."""

REPORTED = {
    "engines/sqlite/server/control_listener.py",
    "engines/sqlite/server/pipeline.py",
    "engines/sqlite/server/roles.py",
    "local/relay.py",
    "runtime/tasks.py",
    "sharding/client/maps.py",
    "sharding/query/ddl/journal.py",
}
"""In these, a failure reaches a callback, or makes the next use of the owning object fail."""


def test_only_listed_modules_start_a_task_outside_a_group() -> None:
    starting = {
        str(path.relative_to(SOURCES))
        for path in SOURCES.rglob("*.py")
        if path.relative_to(SOURCES).parts[0] != "sim" and BARE_TASK.search(path.read_text())
    }
    assert "runtime/tasks.py" in starting
    unlisted = sorted(starting - AWAITED - REPORTED)
    assert not unlisted, f"Use a TaskGroup or primacy.runtime.tasks in {unlisted}"
