"""The interface through which the daemons and commands use a database engine.

Adapters are loaded on demand from the registry in `primacy.config.engines`, so a cluster needs only
its own engine's driver. An adapter imports its engine only inside `engine()`, which keeps routers
and commands quick to start.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol, runtime_checkable

from primacy.clock import Clock
from primacy.config import Config, Problem
from primacy.config.engines import installed_engine
from primacy.config.node_settings import own_problems
from primacy.coordination.api import Store
from primacy.engines.api import Engine
from primacy.engines.installations import read_installations
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.routing.refusals import Refusal
from primacy.telemetry import Sink

HEALTH_SHARE = 0.6
"""The fraction of the lease for which a server may be unresponsive before it counts as hung."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineContext:
    """The dependencies that an agent passes to its engine."""

    launcher: Path | None
    """The socket of the host's launcher, or None if the agent starts the guard itself."""
    clock: Clock
    events: Sink
    store: Store | None = None


class EngineAdapter(Protocol):
    """Connects one engine to the configuration, the router and the host checks."""

    @property
    def server_units(self) -> tuple[str, ...]:
        """The systemd units of packages that would start a second server, with Debian's first."""
        ...

    @property
    def log_files(self) -> Sequence[str]:
        """Engine-specific files for `primacy report`, relative to the node's directory."""
        ...

    def encode_refusal(self, refusal: Refusal, message: str) -> bytes:
        """Encode the error with which a router refuses a client (`routing/refusals.py`)."""
        ...

    def page(self, config: Config, node: NodeId) -> Path:
        """The deadline page of a node with a database."""
        ...

    def engine(
        self, config: Config, node: NodeId, context: EngineContext
    ) -> AbstractAsyncContextManager[Engine]:
        """Create the node's engine, and serve clone requests until the context exits."""
        ...

    def url(self, config: Config, *, user: str, is_read: bool) -> str:
        """Return a URL for `primacy sql` that lists all routers.

        Raises `Rejected` if the engine uses another protocol.
        """
        ...

    def program_problems(self, config: Config) -> Iterator[Problem]:
        """Report programs and other prerequisites that this host lacks."""
        ...

    def version_problems(self, config: Config) -> Iterator[Problem]:
        """Report an installed server that does not run, or is too old for a new node."""
        ...

    def confined_program(self, config: Config) -> str:
        """The path of the server, if packages of this engine have an AppArmor profile."""
        ...

    def data_problems(self, config: Config, node: NodeId) -> Iterator[Problem]:
        """Report problems with the node's data directory and the engine's own files."""
        ...

    def unix_user(self, config: Config) -> str:
        """The server's user when primacy runs as root, or empty to skip the access check."""
        ...

    def versions(self, config: Config) -> list[str]:
        """Return one line with the version of each of the engine's programs and libraries."""
        ...

    def secrets(self, config: Config) -> set[str]:
        """Return the engine's secrets, which `primacy report` must remove."""
        ...


@runtime_checkable
class ChecksSettings(Protocol):
    """An adapter that can ask the installed server whether it accepts the configured settings."""

    def setting_problems(self, config: Config) -> Iterator[Problem]: ...


def server_setting_problems(config: Config) -> list[Problem]:
    """Return the settings that the server refuses. Empty on a host that cannot run the engine."""
    try:
        adapter = adapter_for(config)
    except Rejected:
        return []
    if not isinstance(adapter, ChecksSettings):
        return []
    return [*adapter.setting_problems(config), *own_problems(config, adapter.setting_problems)]


def upgraded_node(config: Config) -> NodeId:
    """Return a data node, preferably one of this host whose programs an upgrade has chosen."""
    here = [node for node in config.data_nodes if os.access(config.state_dir(node), os.F_OK)]
    upgraded = (node for node in here if read_installations(config.state_dir(node)).directories)
    return next(upgraded, (here or config.data_nodes)[0])


def adapter_for(config: Config) -> EngineAdapter:
    """Load the adapter of the cluster's engine. Raises `Rejected` if its driver is missing."""
    return adapter_named(config.cluster.engine)


def adapter_named(engine: str) -> EngineAdapter:
    adapter: EngineAdapter = resolve_name(installed_engine(engine).adapter)()
    return adapter


def new_host_problems(config: Config) -> list[Problem]:
    """Return why the programs of this host cannot run a new node."""
    adapter = adapter_for(config)
    return [*adapter.program_problems(config)] or [*adapter.version_problems(config)]
