"""The engine registry: one entry for each database engine.

Configuration checks, the agent, the router, the commands and the demo all look engines up here.
An entry names its classes as `module:Class`, so that a process imports only the engine it uses.
An engine with settings of its own also has a typed field in `Config`.
"""

import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass

from primacy.engines.api import Capabilities
from primacy.engines.capabilities import MARIADB, MYSQL, POSTGRESQL, SQLITE
from primacy.engines.postgresql.parameters import NEEDS_RESTART, RUNS_CODE
from primacy.errors import Rejected


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineKeys:
    """The registry entry of one engine."""

    capabilities: Capabilities
    section: str
    """The name of its section in the configuration file."""
    ports: tuple[str, ...] = ("clone_port", "database_port")
    """The port keys of a data node, in addition to those that every node has."""
    users_key: str = ""
    """The key that enables authentication. Empty if the database manages its own users."""
    adapter: str = ""
    """Its `EngineAdapter` class."""
    demo: str = ""
    """Its `DemoDatabase` class."""
    demo_client: str = ""
    """The client class of the demo's writers."""
    router_session: str = "primacy.routing.session:Session"
    """The class that routes one client connection."""
    driver: str = ""
    """A Python module that the engine needs."""
    requirement: str = ""
    """The argument of `pip install` that provides `driver`."""
    changeable_keys: str = ""
    """A pattern for the keys of its section that may change while the cluster runs."""
    reloads: bool = False
    """Whether a restarted agent makes the running server reload the other keys of its section."""
    restart_keys: str = ""
    """A pattern for the keys of its section that take effect only when the server starts."""


ENGINE_KEYS: Mapping[str, EngineKeys] = {
    "mariadb": EngineKeys(
        capabilities=MARIADB,
        section="mariadb",
        adapter="primacy.daemon.adapters.mariadb:MariaDbAdapter",
        demo="primacy.demo.mariadb:MariaDbDemo",
        demo_client="primacy.demo.mariadb_client:MariaDbClient",
        router_session="primacy.routing.mysql:MySqlSession",
        driver="pymysql",
        requirement="primacy[mariadb]",
        changeable_keys=r"(?!(server|install_db|backup|binlog|client|user)$)\w+|settings\.[\w-]+",
        restart_keys=r"innodb_buffer_pool_mb|binlog_format|settings\..*",
    ),
    "mysql": EngineKeys(
        capabilities=MYSQL,
        section="mysql",
        adapter="primacy.daemon.adapters.mysql:MySqlAdapter",
        demo="primacy.demo.mysql:MySqlDemo",
        demo_client="primacy.demo.mariadb_client:MariaDbClient",
        router_session="primacy.routing.mysql:MySqlSession",
        driver="pymysql",
        requirement="primacy[mysql]",
        changeable_keys=r"(?!(server|binlog|user)$)\w+|settings\.[\w-]+",
        restart_keys=r"innodb_buffer_pool_mb|binlog_format|settings\..*",
    ),
    "postgresql": EngineKeys(
        capabilities=POSTGRESQL,
        section="postgresql",
        ports=("database_port",),
        adapter="primacy.daemon.adapters.postgresql:PostgresAdapter",
        demo="primacy.demo.postgresql:PostgresDemo",
        demo_client="primacy.demo.postgresql_client:PostgresClient",
        router_session="primacy.routing.postgresql:PostgresSession",
        driver="psycopg",
        reloads=True,
        requirement="primacy[postgresql]",
        changeable_keys=rf"hba|clone_mb_s|settings\.(?!{RUNS_CODE}$).+",
        restart_keys=rf"settings\.({NEEDS_RESTART})",
    ),
    "sqlite": EngineKeys(
        capabilities=SQLITE,
        section="sqlite",
        ports=("clone_port", "pull_port", "database_port"),
        users_key="sqlite.users_file",
        adapter="primacy.daemon.adapters.sqlite:SqliteAdapter",
        router_session="primacy.routing.sqlprotocol:SqliteSession",
        demo="primacy.demo.sqlite:SqliteDemo",
        demo_client="primacy.demo.sqlite_client:SqliteClient",
        driver="apsw",
        requirement="apsw",
        changeable_keys=r"(?!(database|users_file|user)$)\w+",
        restart_keys=r"(?!clone_mb_s$)\w+",
    ),
}

ENGINES: Mapping[str, Capabilities] = {
    name: keys.capabilities for name, keys in ENGINE_KEYS.items()
}
"""The capabilities of each engine, by name."""

ENGINES_PLANNED: tuple[str, ...] = ()

MEMBER_PORTS = ("peer_port", "store_port", "api_port")
ROUTER_PORTS = ("rw_port", "ro_port", "peer_router_port")
SERVER_PORTS = ("pull_port", "database_port")
"""The ports of the database server, which outlives its agent."""

DEFAULT_ENGINE = "sqlite"
"""The engine that `primacy init` uses by default."""


def installed_engine(name: str) -> EngineKeys:
    """Return an engine's entry. Raises `Rejected` if it is unknown or its driver is missing."""
    entry = ENGINE_KEYS.get(name)
    if entry is None:
        raise Rejected(f"unknown engine {name!r}", hint=f"Choose one of: {', '.join(ENGINES)}.")
    if importlib.util.find_spec(entry.driver) is None:
        raise Rejected(
            f"engine {name!r} needs the package {entry.driver}, which is not installed",
            hint=f"pip install '{entry.requirement}'",
        )
    return entry


def port_keys(engine: str, *, has_database: bool) -> tuple[str, ...]:
    """Return the port keys that a node listens on, in file order. An unknown engine gets the usual
    ones.
    """
    keys = ENGINE_KEYS.get(engine)
    own = keys.ports if keys is not None else ("clone_port", "database_port")
    return (*MEMBER_PORTS, *(own if has_database else ()), *ROUTER_PORTS)


def other_engines_ports(engine: str) -> frozenset[str]:
    """The port keys that only other engines have."""
    own = ENGINE_KEYS[engine].ports if engine in ENGINE_KEYS else ()
    return frozenset(key for keys in ENGINE_KEYS.values() for key in keys.ports) - {*own}
