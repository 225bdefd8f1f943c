"""The interface through which the daemons and commands use a database engine.

Adapters are loaded on demand from the registry in `primacy.config.engines`, so a cluster needs only
its own engine's driver. An adapter imports its engine only inside `engine()`, which keeps routers
and commands quick to start.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol, runtime_checkable

from primacy.clock import Clock
from primacy.config import Config, Problem
from primacy.config.engines import installed_engine
from primacy.coordination.api import Store
from primacy.engines.api import Engine
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.routing.refusals import Refusal
from primacy.telemetry import Sink

HEALTH_SHARE = 0.6
"""Of the lease: how long a server may be silent before it counts as hung."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineContext:
    """Of an engine that an agent runs."""

    launcher: Path | None
    """The socket of the host's launcher; None: there is none, the agent starts the guard."""
    clock: Clock
    events: Sink
    store: Store | None = None


class EngineAdapter(Protocol):
    """Connects one engine to the configuration, the router and the host checks."""

    @property
    def server_unit(self) -> str:
        """A distribution's service that would start a second server; empty: there is none."""
        ...

    @property
    def log_files(self) -> Sequence[str]:
        """Of a node, below its directory: what a report takes, beside what all nodes have."""
        ...

    def words(self, refusal: Refusal, message: str) -> bytes:
        """How a router sends a client away (`routing/refusals.py`)."""
        ...

    def page(self, config: Config, node: NodeId) -> Path:
        """The deadline page of a node with a database."""
        ...

    def engine(
        self, config: Config, node: NodeId, around: EngineContext
    ) -> AbstractAsyncContextManager[Engine]:
        """Of this host, with its clone door open until the context ends."""
        ...

    def url(self, config: Config, *, user: str, is_read: bool) -> str:
        """Of the cluster, through all its routers, for `primacy sql`. `Rejected` where that speaks
        another protocol."""
        ...

    def program_problems(self, config: Config) -> Iterator[Problem]:
        """What is missing on this host."""
        ...

    def data_problems(self, config: Config, node: NodeId) -> Iterator[Problem]:
        """What is wrong with what stands in the node's directory, and with files of its own."""
        ...

    def unix_user(self, config: Config) -> str:
        """Whom the server runs as where primacy is root; empty: as primacy does."""
        ...

    def versions(self, config: Config) -> list[str]:
        """Of its programs and libraries, a line for each."""
        ...

    def secrets(self, config: Config) -> set[str]:
        """What a report must not show, beside the cluster's own secret."""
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
    return list(adapter.setting_problems(config)) if isinstance(adapter, ChecksSettings) else []


def adapter_for(config: Config) -> EngineAdapter:
    """Load the adapter of the cluster's engine. Raises `Rejected` if its driver is missing."""
    return adapter_named(config.cluster.engine)


def adapter_named(engine: str) -> EngineAdapter:
    adapter: EngineAdapter = resolve_name(installed_engine(engine).adapter)()
    return adapter
