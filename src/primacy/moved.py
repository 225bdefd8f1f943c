"""Keeps the import paths that modules had in earlier releases.

Python consults the finder only after it has found no file for a module. The guard imports this
module too, so it must stay small.

An alias cannot be run with `python -m`, so a module that a release starts in that way must remain
a real file. `tests/tidy/test_programs.py` lists those modules.
"""

from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_MODULES = {
    "cluster.plan": "cluster.planner.plan",
    "cluster.plan_giving_up": "cluster.planner.plan_step_down",
    "cluster.plan_opening": "cluster.planner.plan_opening",
    "cluster.plan_primary": "cluster.planner.plan_primary",
    "cluster.plan_rejoin": "cluster.planner.plan_rejoin",
    "cluster.plan_replica": "cluster.planner.plan_replica",
    "cluster.plan_sync_set": "cluster.planner.plan_sync_set",
    "cluster.plan_vacant": "cluster.planner.plan_vacant",
    "cluster.showing": "cluster.snapshot",
    "coordination.embedded.pieces": "coordination.embedded.snapshot_chunks",
    "daemon.allowed_clients": "daemon.agent_tasks.allowed_clients",
    "daemon.external_store": "daemon.store.external",
    "daemon.failed_start": "daemon.agent_tasks.failed_start",
    "daemon.feature_sync": "daemon.agent_tasks.feature_sync",
    "daemon.gateway": "daemon.libsql",
    "daemon.job_resumer": "daemon.agent_tasks.job_resumer",
    "daemon.logs": "daemon.diagnostics.logs",
    "daemon.programs": "daemon.diagnostics.programs",
    "daemon.registry_publisher": "daemon.agent_tasks.registry_publisher",
    "daemon.releases": "daemon.agent_tasks.releases",
    "daemon.report": "daemon.diagnostics.report",
    "daemon.router_supervisor": "daemon.agent_tasks.router_supervisor",
    "daemon.service_supervisor": "daemon.agent_tasks.service_supervisor",
    "daemon.store_access": "daemon.store.access",
    "daemon.store_member": "daemon.store.member",
    "daemon.systemd_install": "daemon.systemd.install",
    "daemon.systemd_units": "daemon.systemd.units",
    "daemon.twins": "daemon.agent_tasks.twins",
    "daemon.witness": "daemon.agent_tasks.witness",
    "engines.guard_supervisor": "engines.guard.supervisor",
    "engines.guardchild": "engines.guard.child",
    "engines.guardclient": "engines.guard.client",
    "engines.guardwitness": "engines.guard.witness",
    "engines.mariadb.backlog": "engines.mariadb.recovery.backlog",
    "engines.mariadb.catalog_watch": "engines.mariadb.recovery.catalog_watch",
    "engines.mariadb.ddl_log": "engines.mariadb.recovery.ddl_log",
    "engines.mariadb.definition_files": "engines.mariadb.recovery.definition_files",
    "engines.mariadb.log_correction": "engines.mariadb.recovery.log_correction",
    "engines.mariadb.orphaned_transactions": "engines.mariadb.recovery.orphaned_transactions",
    "engines.mariadb.position_table": "engines.mariadb.recovery.position_table",
    "engines.mariadb.salvage": "engines.mariadb.recovery.salvage",
    "engines.mariadb.unfinished_table": "engines.mariadb.recovery.unfinished_table",
    "engines.mariadb.unlogged_changes": "engines.mariadb.recovery.unlogged_changes",
    "engines.mariadb.xa_recovery": "engines.mariadb.recovery.xa_recovery",
    "engines.sqlite.protocol": "sqlwire.protocol",
    "engines.sqlite.server.leading": "engines.sqlite.server.log_sender",
    "engines.sqlite.storage.sums": "engines.sqlite.storage.checksums",
    "gateway.alter_column": "gateway.libsql.alter_column",
    "gateway.app": "gateway.libsql.app",
    "gateway.idempotency": "gateway.libsql.idempotency",
    "gateway.messages": "gateway.libsql.messages",
    "gateway.pool": "gateway.libsql.pool",
    "gateway.relay": "gateway.libsql.relay",
    "gateway.stream": "gateway.libsql.stream",
    "replication.pull.comparing": "replication.pull.divergence",
    "replication.pull.door": "replication.pull.server",
    "replication.pull.kept": "replication.pull.retention",
    "replication.pull.pulling": "replication.pull.upstream",
    "replication.pull.receiving": "replication.pull.follower",
    "runtime.tcp": "net.tcp",
    "web.dashboard.action_titles": "cluster.action_titles",
}
MOVED = {f"primacy.{old}": f"primacy.{new}" for old, new in _MODULES.items()}

RENAMED = {
    "Leading": "LogSender",
    "Pull": "UpstreamConnection",
    "PullDoor": "PullServer",
    "Shown": "AgentSnapshot",
    "Window": "SnapshotSlot",
}


class MovedModules:
    """An import finder and loader that fills an old module with the contents of its successor."""

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # Importing `Loader` is slow.

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        current = vars(import_module(MOVED[module.__name__]))
        vars(module).update({name: current[name] for name in current if not name.startswith("__")})
        vars(module).update({old: current[new] for old, new in RENAMED.items() if new in current})
