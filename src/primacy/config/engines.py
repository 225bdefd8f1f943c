"""The engine registry: one entry for each database engine.

This is the only place above `primacy.sharding` that maps an engine to its code. An entry names
classes and functions as `module:name`, so that a process imports only the engine it uses. An engine
with settings of its own also has a typed field in `Config`.
"""

import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass

from primacy.engines.api import Capabilities
from primacy.engines.capabilities import MARIADB, MYSQL, POSTGRESQL, SQLITE
from primacy.engines.postgresql.parameters import NEEDS_RESTART, RUNS_CODE
from primacy.errors import Rejected
from primacy.runtime.extras import install_hint


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineKeys:
    """The registry entry of one engine."""

    capabilities: Capabilities
    is_builtin: bool = False
    """Whether primacy itself is the server, so that clients use `primacy.driver`."""
    driver: str = ""
    """A Python module that the engine needs."""
    requirement: str = ""
    """The package that provides `driver`."""
    newest_tested: str = ""
    """The newest major version of its server on which the tests have passed."""

    # Configuration.
    section: str
    """The name of its section in the configuration file."""
    ports: tuple[str, ...] = ("clone_port", "database_port")
    """The port keys of a data node, in addition to those that every node has."""
    users_key: str = ""
    """The key that enables authentication. Empty if the database manages its own users."""
    changeable_keys: str = ""
    """A pattern for the keys of its section that may change while the cluster runs."""
    reloads: bool = False
    """Whether a restarted agent makes the running server reload the other keys of its section."""
    restart_keys: str = ""
    """A pattern for the keys of its section that take effect only when the server starts."""

    # Clients.
    url_schemes: tuple[str, ...] = ()
    """The URL schemes that name this engine."""
    default_port: int = 0
    """The port on which a server outside a cluster usually listens."""
    admin_command: str = ""
    """The command that logs in as administrator on a node's host, given `{socket}` and `{port}`."""
    admin_socket: str = ""
    """The value of `{socket}`, relative to the node's `run` directory."""
    sql_client: str = ""
    """The function that builds the command line of its own client, for `primacy sql`."""
    password_verifier: str = ""
    """The function that returns the form in which the server stores a password."""
    reserved_users: str = ""
    """A pattern for the names of the users and databases of the server and of primacy."""

    # Code that every engine has.
    adapter: str = ""
    """Its `EngineAdapter` class, which also provides backup and restore."""
    reader: str = ""
    """The function that returns a node's `Reader`, for `primacy verify`."""
    router_session: str = "primacy.routing.session:Session"
    """The class that routes one client connection."""
    local: str = ""
    """Its `LocalEngine` module, for `primacy up`."""
    deployed: str = ""
    """Its `Server` class, for `primacy deploy`."""
    drill_connect: str = ""
    """The function that opens a URL for the test writes of `primacy drill`."""
    demo: str = ""
    """Its `DemoDatabase` class."""
    demo_client: str = ""
    """The client class of the demo's writers."""

    # Code of optional features. Empty if the engine lacks the feature.
    session_mode: str = ""
    """Its `SessionMode` class, for `router.mode = "session"`."""
    adoption_source: str = ""
    """Its `Source` class, for `primacy adopt`."""
    adoption_replica: str = ""
    """Its `Replica` class, for `primacy adopt`."""
    site: str = ""
    """Its `SiteEngine` class, for links between clusters."""
    links_use_binlog: bool = False
    """Whether links replicate the binary log. Such a linked cluster has only one data node."""

    @property
    def has_users_file(self) -> bool:
        """Whether primacy manages the SQL users. Otherwise they are data in the database."""
        return bool(self.users_key)


_MYSQL_RESERVED = (
    r"(?i:public|(information|performance)_schema)|mysql|sys|primacy(_admin|_maintenance|_repl_.*)?"
)

ENGINE_KEYS: Mapping[str, EngineKeys] = {
    "mariadb": EngineKeys(
        capabilities=MARIADB,
        driver="pymysql",
        requirement="PyMySQL",
        newest_tested="11.8",
        section="mariadb",
        changeable_keys=r"(?!(server|install_db|backup|binlog|client|user)$)\w+|settings\.[\w-]+",
        restart_keys=r"innodb_buffer_pool_mb|binlog_format|settings\..*",
        url_schemes=("mariadb",),
        default_port=3306,
        admin_command="mariadb --socket={socket}",
        admin_socket="db.sock",
        sql_client="primacy.cli.native_clients:mysql",
        password_verifier="primacy.engines.mariadb.password_hashes:native_hash",
        reserved_users=_MYSQL_RESERVED,
        adapter="primacy.node.adapters.mariadb:MariaDbAdapter",
        reader="primacy.operations.verify.mysql:reader_for",
        router_session="primacy.routing.mysql:MySqlSession",
        session_mode="primacy.routing.moving.mysql.session:MySqlMode",
        local="primacy.local.engines.mariadb",
        deployed="primacy.deploy.servers:MariaDb",
        drill_connect="primacy.health.drill.connections:connect_mysql",
        demo="primacy.demo.mariadb:MariaDbDemo",
        demo_client="primacy.demo.mariadb_client:MariaDbClient",
        adoption_source="primacy.operations.adoption.mariadb:MariaDbSource",
        adoption_replica="primacy.operations.adoption.mariadb:MariaDbReplica",
        site="primacy.operations.links.mariadb:MariaDbSite",
        links_use_binlog=True,
    ),
    "mysql": EngineKeys(
        capabilities=MYSQL,
        driver="pymysql",
        requirement="PyMySQL",
        newest_tested="9.7",
        section="mysql",
        changeable_keys=r"(?!(server|binlog|user)$)\w+|settings\.[\w-]+",
        restart_keys=r"innodb_buffer_pool_mb|binlog_format|settings\..*",
        url_schemes=("mysql",),
        default_port=3306,
        admin_command="mysql --socket={socket}",
        admin_socket="db.sock",
        sql_client="primacy.cli.native_clients:mysql",
        password_verifier="primacy.engines.mariadb.password_hashes:caching_sha2_hash",
        reserved_users=_MYSQL_RESERVED,
        adapter="primacy.node.adapters.mysql:MySqlAdapter",
        reader="primacy.operations.verify.mysql:reader_for",
        router_session="primacy.routing.mysql:MySqlSession",
        session_mode="primacy.routing.moving.mysql.session:MySqlMode",
        local="primacy.local.engines.mysql",
        deployed="primacy.deploy.servers:MySql",
        drill_connect="primacy.health.drill.connections:connect_mysql",
        demo="primacy.demo.mysql:MySqlDemo",
        demo_client="primacy.demo.mariadb_client:MariaDbClient",
        adoption_source="primacy.operations.adoption.mysql:MySqlSource",
        adoption_replica="primacy.operations.adoption.mysql:MySqlReplica",
    ),
    "postgresql": EngineKeys(
        capabilities=POSTGRESQL,
        driver="psycopg",
        requirement="psycopg[binary]",
        newest_tested="18",
        section="postgresql",
        ports=("database_port",),
        changeable_keys=rf"hba|clone_mb_s|failover_slots|settings\.(?!{RUNS_CODE}$).+",
        reloads=True,
        restart_keys=rf"settings\.({NEEDS_RESTART})",
        url_schemes=("postgresql", "postgres"),
        default_port=5432,
        admin_command="psql -h {socket} -p {port} -U postgres",
        admin_socket="postgresql",
        sql_client="primacy.cli.native_clients:psql",
        password_verifier="primacy.engines.postgresql.first_user:verifier",
        reserved_users=r"postgres|template[01]|public|none|pg_.*|primacy_(agent|node_.*)",
        adapter="primacy.node.adapters.postgresql:PostgresAdapter",
        reader="primacy.operations.verify.postgresql:reader_for",
        router_session="primacy.routing.postgresql:PostgresSession",
        session_mode="primacy.routing.moving.postgresql.session:PostgresMode",
        local="primacy.local.engines.postgresql",
        deployed="primacy.deploy.servers:Postgresql",
        drill_connect="primacy.health.drill.connections:connect_postgresql",
        demo="primacy.demo.postgresql:PostgresDemo",
        demo_client="primacy.demo.postgresql_client:PostgresClient",
        adoption_source="primacy.operations.adoption.postgresql:PostgresSource",
        adoption_replica="primacy.operations.adoption.postgresql:PostgresReplica",
    ),
    "sqlite": EngineKeys(
        capabilities=SQLITE,
        is_builtin=True,
        driver="apsw",
        requirement="apsw",
        section="sqlite",
        ports=("clone_port", "pull_port", "database_port"),
        users_key="sqlite.users_file",
        changeable_keys=r"(?!(database|users_file|user)$)\w+",
        restart_keys=r"(?!clone_mb_s$)\w+",
        url_schemes=("primacy",),
        adapter="primacy.node.adapters.sqlite:SqliteAdapter",
        reader="primacy.operations.verify.sqlite:reader_for",
        router_session="primacy.routing.sqlprotocol:SqliteSession",
        local="primacy.local.engines.sqlite",
        deployed="primacy.deploy.servers:Server",
        drill_connect="primacy.health.drill.connections:connect_sqlite",
        demo="primacy.demo.sqlite:SqliteDemo",
        demo_client="primacy.demo.sqlite_client:SqliteClient",
        site="primacy.operations.links.sqlite:SqliteSite",
    ),
}

ENGINES: Mapping[str, Capabilities] = {
    name: keys.capabilities for name, keys in ENGINE_KEYS.items()
}
"""The capabilities of each engine, by name."""

ENGINES_PLANNED: tuple[str, ...] = ()
"""The engines that are announced but not implemented. At present there are none."""

MEMBER_PORTS = ("peer_port", "store_port", "api_port")
ROUTER_PORTS = ("rw_port", "ro_port", "peer_router_port")
SERVER_PORTS = ("pull_port", "database_port")
"""The ports of the database server, which outlives its agent."""

DEFAULT_ENGINE = "sqlite"
"""The engine that `primacy init` uses by default."""


def engine_named(name: object) -> EngineKeys:
    """Return an engine's entry, or raise `Rejected`. `name` may come from unchecked settings."""
    if not isinstance(name, str) or name not in ENGINE_KEYS:
        raise Rejected(f"unknown engine {name!r}", hint=f"Choose one of: {', '.join(ENGINES)}.")
    return ENGINE_KEYS[name]


def installed_engine(name: str) -> EngineKeys:
    """Return an engine's entry. Raises `Rejected` if it is unknown or its driver is missing."""
    entry = engine_named(name)
    if importlib.util.find_spec(entry.driver) is None:
        raise Rejected(
            f"engine {name!r} needs the package {entry.driver}, which is not installed",
            hint=install_hint(name),
        )
    return entry


def engine_of_scheme(scheme: str) -> str | None:
    """Return the name of the engine that a URL scheme stands for."""
    return next((name for name, entry in ENGINE_KEYS.items() if scheme in entry.url_schemes), None)


def port_keys(engine: str, *, has_database: bool) -> tuple[str, ...]:
    """Return the port keys that a node listens on, in file order. An unknown engine gets the usual
    ones.
    """
    keys = ENGINE_KEYS.get(engine)
    engine_ports = keys.ports if keys is not None else ("clone_port", "database_port")
    return (*MEMBER_PORTS, *(engine_ports if has_database else ()), *ROUTER_PORTS)


def other_engines_ports(engine: str) -> frozenset[str]:
    """The port keys that only other engines have."""
    engine_ports = ENGINE_KEYS[engine].ports if engine in ENGINE_KEYS else ()
    return frozenset(key for keys in ENGINE_KEYS.values() for key in keys.ports) - {*engine_ports}
