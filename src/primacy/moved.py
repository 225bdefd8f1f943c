"""Keeps the import paths that modules had in earlier releases.

An old path can also be run with `python -m`. Processes start each other under the released paths,
since the installed files may belong to a later or an earlier release than the running process.
`tests/tidy/test_programs.py` lists those paths.

The guard imports this module too, so it must stay small.
"""

from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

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
    "daemon.adapter": "node.adapter",
    "daemon.adapters": "node.adapters",
    "daemon.adoption": "operations.adoption",
    "daemon.agent_tasks.releases": "health.doctor.releases",
    "daemon.allowed_clients": "daemon.agent_tasks.allowed_clients",
    "daemon.apparmor_rules": "node.apparmor_rules",
    "daemon.backup": "operations.backup",
    "daemon.backup.service": "daemon.backup_service",
    "daemon.components": "node.components",
    "daemon.config_apply": "operations.config_apply",
    "daemon.config_check": "operations.config_check",
    "daemon.config_check.host": "daemon.config_checker",
    "daemon.config_sync": "operations.config_sync",
    "daemon.diagnostics": "health.diagnostics",
    "daemon.diagnostics.programs": "node.programs",
    "daemon.doctor": "health.doctor",
    "daemon.doctor.evidence": "operations.evidence",
    "daemon.doctor.start_check": "daemon.start_check",
    "daemon.doctor.start_watch": "node.start_watch",
    "daemon.drill": "health.drill",
    "daemon.event_log": "node.event_log",
    "daemon.external_store": "node.store.external",
    "daemon.failed_start": "daemon.agent_tasks.failed_start",
    "daemon.feature_sync": "daemon.agent_tasks.feature_sync",
    "daemon.gateway": "daemon.libsql",
    "daemon.importing": "operations.importing",
    "daemon.job_resumer": "daemon.agent_tasks.job_resumer",
    "daemon.jobs": "operations.jobs",
    "daemon.lifecycle": "node.lifecycle",
    "daemon.links": "operations.links",
    "daemon.logs": "health.diagnostics.logs",
    "daemon.membership": "operations.membership",
    "daemon.notify": "health.notify",
    "daemon.notify.records": "operations.notify_records",
    "daemon.orders": "node.orders",
    "daemon.policy": "node.policy",
    "daemon.preflight": "node.preflight",
    "daemon.programs": "node.programs",
    "daemon.registry_publisher": "daemon.agent_tasks.registry_publisher",
    "daemon.releases": "health.doctor.releases",
    "daemon.report": "health.diagnostics.report",
    "daemon.restore": "operations.restore",
    "daemon.restore_points": "operations.restore_points",
    "daemon.router_supervisor": "daemon.agent_tasks.router_supervisor",
    "daemon.seeding": "node.seeding",
    "daemon.service_port": "node.service_port",
    "daemon.service_supervisor": "daemon.agent_tasks.service_supervisor",
    "daemon.sharding": "operations.sharding",
    "daemon.store": "node.store",
    "daemon.store.member": "daemon.store_member",
    "daemon.store_access": "node.store.access",
    "daemon.systemd_install": "daemon.systemd.install",
    "daemon.systemd_units": "daemon.systemd.units",
    "daemon.tags": "node.tags",
    "daemon.task_failures": "node.task_failures",
    "daemon.twins": "daemon.agent_tasks.twins",
    "daemon.upgrade": "operations.upgrade",
    "daemon.verify": "operations.verify",
    "daemon.witness": "daemon.agent_tasks.witness",
    "engines.guard_supervisor": "engines.guard.supervisor",
    "engines.guardchild": "engines.guard.child",
    "engines.guardclient": "engines.guard.client",
    "engines.guardwitness": "engines.guard.witness",
    "engines.mariadb.backlog": "engines.mariadb.recovery.backlog",
    "engines.mariadb.backup.frames": "engines.mariadb.binlog.frames",
    "engines.mariadb.catalog_watch": "engines.mariadb.recovery.catalog_watch",
    "engines.mariadb.ddl_log": "engines.mariadb.recovery.ddl_log",
    "engines.mariadb.definition_files": "engines.mariadb.recovery.definition_files",
    "engines.mariadb.log_correction": "engines.mariadb.recovery.log_correction",
    "engines.mariadb.orphaned_transactions": "engines.mariadb.recovery.orphaned_transactions",
    "engines.mariadb.position_table": "engines.mariadb.recovery.position_table",
    "engines.mariadb.salvage": "engines.mariadb.recovery.salvage",
    "engines.mariadb.sites.row_events": "engines.mariadb.binlog.row_events",
    "engines.mariadb.unfinished_table": "engines.mariadb.recovery.unfinished_table",
    "engines.mariadb.unlogged_changes": "engines.mariadb.recovery.unlogged_changes",
    "engines.mariadb.xa_recovery": "engines.mariadb.recovery.xa_recovery",
    "engines.mysql.shutdown": "engines.mariadb.shutdown",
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
    "sharding.bulk.load": "sharding.client.bulk_load",
    "sharding.query.writes.copies": "sharding.query.copies",
    "sharding.query.writes.key_locks": "sharding.query.key_locks",
    "web.dashboard.action_titles": "cluster.action_titles",
}
"""Old and current paths. A package's modules move with it, unless they have their own entry."""
MOVED = {f"primacy.{old}": f"primacy.{new}" for old, new in _MODULES.items()}

RENAMED = {
    "Leading": "LogSender",
    "Pull": "UpstreamConnection",
    "PullDoor": "PullServer",
    "Shown": "AgentSnapshot",
    "Window": "SnapshotSlot",
}
"""The former names of classes, which a module under its old path still offers."""


def current_name(name: str) -> str | None:
    """Return the path to which a module has moved, or None if it has not moved."""
    package, _, module = name.rpartition(".")
    if name not in MOVED and package in MOVED:
        return f"{MOVED[package]}.{module}"
    return MOVED.get(name)


class MovedModules:
    """An import finder and loader that fills an old module with the contents of its successor."""

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if (successor := current_name(name)) is None:
            return None
        from importlib.util import find_spec

        if (spec := find_spec(successor)) is None:
            return None
        return ModuleSpec(
            name,
            self,  # type: ignore[arg-type]  # Importing `Loader` is slow.
            origin=spec.origin,
            is_package=spec.submodule_search_locations is not None,
        )

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        successor = current_name(module.__name__)
        assert successor is not None
        current = vars(import_module(successor))
        vars(module).update({name: current[name] for name in current if not name.startswith("__")})
        vars(module).update({old: current[new] for old, new in RENAMED.items() if new in current})

    def get_code(self, name: str) -> CodeType:
        """Return the program that `python -m` runs for an old path."""
        call = f"run_module({current_name(name)!r}, run_name='__main__', alter_sys=True)"
        return compile(f"import runpy; runpy.{call}", __file__, "exec")
