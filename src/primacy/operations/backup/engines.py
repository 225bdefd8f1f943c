"""Finds the backup support of an engine."""

from typing import Protocol, runtime_checkable

from primacy.config import Config
from primacy.engines.archiving import BackupSource, Restorer
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.node.adapter import adapter_named


@runtime_checkable
class SupportsBackup(Protocol):
    """An adapter whose engine can be backed up and restored."""

    def backup_source(self, config: Config, node: NodeId) -> BackupSource:
        """Return the source for this host's server, which need not be running yet."""
        ...

    def restorer(self, config: Config | None) -> Restorer:
        """Without a configuration, the engine's programs are looked up in their usual places."""
        ...


def backup_adapter(engine: str) -> SupportsBackup:
    adapter = adapter_named(engine)
    if not isinstance(adapter, SupportsBackup):
        raise Rejected(f"the {engine} engine has no backups", hint="Remove the [backup] section.")
    return adapter
