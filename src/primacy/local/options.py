"""The options of a local cluster, and the configuration that follows from them."""

import secrets
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from primacy.backup.location import parse_location
from primacy.config import DEFAULT_ENGINE, NODES_MAX
from primacy.config.durability import WAIT_S
from primacy.errors import Rejected
from primacy.local.engines import local_engine
from primacy.node.seeding import Isolate
from primacy.operations.backup.restored import restored_settings, restored_tables

Settings = Mapping[str, Any]
"""Tables of `primacy.toml`, such as `{"durability": {"acks": 2}}`."""

NODE_NAMES = "abcdefghijklmnopqrstuvwxyz"
DEFAULT_NODES = 3
ROUTER_PROCESSES = 1
"""The nodes share one machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """What `primacy up` and `local_cluster()` accept. `None` keeps an existing cluster's value."""

    engine: str | None = None
    """The database engine. A new cluster defaults to SQLite."""
    nodes: int | None = None
    """The number of nodes, named a, b, c and so on. A new cluster defaults to three."""
    consensus: str | None = None
    """The embedded store's algorithm: "raft" (the default) or "paxos"."""
    tls: bool | None = None
    """Require TLS and credentials on every port."""
    etcd_api: bool | None = None
    """Serve the etcd v3 API on every node."""
    source: str | Path | None = None
    """A SQLite file or a server's data directory. A new cluster starts from a copy of it."""
    accept_differences: bool = False
    """Import a SQLite file even if some of its views or generated columns give other results."""
    isolate: Isolate = None
    """Whether to turn off the subscriptions, archive command and scheduled jobs of `source`.

    If it has any, this must be given.
    """
    backup: str | Path | None = None
    """A directory or storage URL for base backups and the archived log."""
    store: str | None = None
    """The URL of an external store to use instead of the embedded one."""
    store_only: bool | None = None
    """Run only the embedded store, without a database."""
    unique_name: str = field(default_factory=lambda: f"local-{secrets.token_hex(4)}", init=False)
    """The name of a new cluster on an external store, which other clusters may share."""
    settings: Settings = field(default_factory=dict)
    """Further configuration. Keys of a single node go under `{"nodes": {"c": {...}}}`."""

    def __post_init__(self) -> None:
        if self.nodes is not None and not 1 <= self.nodes <= NODES_MAX:
            raise Rejected(
                f"a cluster cannot have {self.nodes} nodes", hint=f"Choose 1 to {NODES_MAX}."
            )

    @property
    def names(self) -> list[str]:
        """The node names of a new cluster."""
        return list(NODE_NAMES[: self.nodes or DEFAULT_NODES])

    def requested(self) -> dict[str, Any]:
        """Return the settings that were asked for explicitly."""
        keys = {
            "cluster.engine": self.engine,
            "cluster.seed": None if self.source is None else True,
            "tls.mode": "require" if self.tls else None,
            "api.token_file": "primacy.token" if self.tls else None,
            "backup.url": None if self.backup is None else parse_location(str(self.backup)).url,
            "store.url": self.store,
            "store.only": self.store_only,
            "etcd.enabled": self.etcd_api,
            "cluster.consensus": self.consensus,
        }
        given = [nested(key, value) for key, value in keys.items() if value is not None]
        return merged(self.settings, *given)

    def initial(self) -> dict[str, Any]:
        """Return the settings of a new cluster: local defaults, then the requested ones."""
        # If `primacy restore` wrote the source, these give its engine and a new cluster identity.
        restored = restored_settings(self.source)
        engine = (restored | self.requested().get("cluster", {})).get("engine", DEFAULT_ENGINE)
        defaults = {
            "cluster": {
                **restored,
                "name": self.unique_name if self.store else "local",
                "engine": engine,
                "state_dir": ".",
                "failovers_before_back_off": 10_000,  # Failovers are caused on purpose here.
            },
            "router": {"processes": ROUTER_PROCESSES},
        }
        if self.settings.get("durability", {}).get("acks") == 0:
            defaults["durability"] = {"wait_s": WAIT_S}  # This confirms the choice.
        if self.store_only:
            defaults["nodes"] = {name: {"database": False} for name in self.names}
        # These are the server's settings on which restored data depends.
        tables = restored_tables(self.source)
        return merged(defaults, local_engine(engine).SETTINGS, tables, self.requested())


def parse_setting(text: str) -> dict[str, Any]:
    """Turn `SECTION.KEY=VALUE` into nested tables. A value that is not TOML is a string."""
    key, equals, value = text.partition("=")
    if not equals or not 1 <= key.count(".") <= 4:
        raise Rejected(
            f"--set {text!r} is not SECTION.KEY=VALUE", hint="For example: --set durability.acks=2."
        )
    try:
        return nested(key.strip(), tomllib.loads(f"value = {value}")["value"])
    except tomllib.TOMLDecodeError:
        return nested(key.strip(), value.strip())


def nested(key: str, value: object) -> dict[str, Any]:
    """Turn a dotted key and its value into nested tables."""
    first, dot, rest = key.partition(".")
    if first == "settings" and dot:  # The name of a server's setting may have a dot.
        return {first: {rest: value}}
    return {first: nested(rest, value) if dot else value}


def merged(*trees: Settings) -> dict[str, Any]:
    """Merge nested tables into a new one. Later values win."""
    result: dict[str, Any] = {}
    for tree in trees:
        for key, value in tree.items():
            if isinstance(value, Mapping):
                earlier = result.get(key)
                result[key] = merged(earlier if isinstance(earlier, dict) else {}, value)
            else:
                result[key] = value
    return result
