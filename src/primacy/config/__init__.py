"""Load and validate the cluster's TOML configuration file, which is the same on every host.

Loading returns an immutable `Config` or raises one `ConfigRejected` that lists every error with its
key, value and rule. Checks of the local host (ports, programs, directories) are in
`node.preflight`. Only this package reads environment variables.
"""

from primacy.config.base import Section
from primacy.config.durability import Durability
from primacy.config.engines import (
    DEFAULT_ENGINE,
    ENGINE_KEYS,
    ENGINES,
    ENGINES_PLANNED,
    ROUTER_PORTS,
    SERVER_PORTS,
    port_keys,
)
from primacy.config.loader import (
    CONFIG_BYTES_MAX,
    CONFIG_NAME,
    CONFIG_VARIABLE,
    load,
    parse,
    path_of,
)
from primacy.config.mariadb import OWNED_SETTINGS, MariaDb
from primacy.config.node import Node
from primacy.config.problems import ConfigRejected, Problem
from primacy.config.rules import (
    is_loopback,
    warnings,
)
from primacy.config.secret import SECRET_BYTES, token_in, token_problems
from primacy.config.sections import (
    LEASE_TTL_FLOOR_S,
    LEASE_TTL_MAX_S,
    NODES_MAX,
    PROFILES,
    Api,
    Cluster,
    Config,
    Router,
)
from primacy.config.sqlite import Sqlite

__all__ = [
    "CONFIG_BYTES_MAX",
    "CONFIG_NAME",
    "CONFIG_VARIABLE",
    "DEFAULT_ENGINE",
    "ENGINES",
    "ENGINES_PLANNED",
    "ENGINE_KEYS",
    "LEASE_TTL_FLOOR_S",
    "LEASE_TTL_MAX_S",
    "NODES_MAX",
    "OWNED_SETTINGS",
    "PROFILES",
    "ROUTER_PORTS",
    "SECRET_BYTES",
    "SERVER_PORTS",
    "Api",
    "Cluster",
    "Config",
    "ConfigRejected",
    "Durability",
    "MariaDb",
    "Node",
    "Problem",
    "Router",
    "Section",
    "Sqlite",
    "is_loopback",
    "load",
    "parse",
    "path_of",
    "port_keys",
    "token_in",
    "token_problems",
    "warnings",
]
