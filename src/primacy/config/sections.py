"""The sections of the configuration file, as immutable values with their defaults.

The docstrings of the fields become the configuration reference.
"""

import hmac
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator
from pydantic_core import PydanticCustomError

from primacy.cluster.policy import acks_of
from primacy.config.backup import Backup
from primacy.config.base import Seconds, Section
from primacy.config.conflicts import Conflicts
from primacy.config.durability import Durability
from primacy.config.engines import ENGINE_KEYS, EngineKeys, engine_named, port_keys
from primacy.config.etcd import Etcd
from primacy.config.mariadb import MariaDb
from primacy.config.mysql import MySql
from primacy.config.node import PORT_OFFSETS as PORT_OFFSETS
from primacy.config.node import PORTS_PER_NODE as PORTS_PER_NODE
from primacy.config.node import SITE, Node, is_loopback
from primacy.config.notify import Notify
from primacy.config.postgresql import Postgresql
from primacy.config.problems import ConfigRejected, Problem
from primacy.config.secret import secret_problems, token_in, token_problems
from primacy.config.sqlite import Sqlite
from primacy.config.store import StoreSection
from primacy.config.verify import Verify
from primacy.engines.first_user import FIRST_USER_FILE
from primacy.model import Address, NodeId
from primacy.net.allowed import parse_network
from primacy.net.network import Mode, Network
from primacy.net.tls import Tls
from primacy.net.unix_users import ANYONE, EVERYONE, UNIX_USERS_FILE, UnixUsers, owners_of

LEASE_TTL_FLOOR_S = 1.0
"""A shorter lease would not outlast an election in the store (heartbeats every ttl/20)."""
LEASE_TTL_MAX_S = 60.0
NODES_MAX = 9
"""Voters. Non-voting replicas count only towards `MEMBERS_MAX`."""
MEMBERS_MAX = 32

PROFILES: Mapping[str, float] = {"default": 3.0, "fast": 1.0, "wan": 9.0}
"""The lease duration of each profile, in seconds."""


def _check_network(text: str) -> str:
    try:
        parse_network(text)
    except ValueError as error:
        raise PydanticCustomError("rule", "{rule}", {"rule": str(error)}) from None
    return text


ClientNetwork = Annotated[str, Field(max_length=100), AfterValidator(_check_network)]
UnixUser = Annotated[str, Field(max_length=256, pattern=r"^[^\s:,]+$")]
SettingName = Annotated[
    str, Field(max_length=200, pattern=r"(?i)^[a-z_][a-z0-9_$]*(\.[a-z_][a-z0-9_$]*)+$")
]


class Cluster(Section):
    """Settings of the cluster as a whole."""

    name: Annotated[str, Field(pattern=r"^[a-z][a-z0-9-]{0,30}$")]
    """The cluster's name: up to 31 lower-case letters, digits and hyphens, starting with a
    letter."""
    engine: str
    """The database engine. `primacy init` writes `sqlite` by default."""
    server_version: Annotated[str, Field(pattern=r"^([1-9]\d{0,2}(\.\d{1,2})?)?$")] = ""
    """The database server's major version, such as "18" or "11.8". `primacy deploy` installs or
    demands it. Without it, a new cluster takes the version that its hosts have."""
    consensus: Literal["raft", "paxos"] = "raft"
    """The algorithm of the embedded store, which cannot be changed later. With "paxos", nodes
    cannot be added, removed or replaced."""
    profile: Literal["default", "fast", "wan"] = "default"
    """Timing profile. It sets the primary's lease: 3 s for `default`, 1 s for `fast` and 9 s for
    `wan`, which also gives distant replicas more time and keeps reads within a location."""
    lease_ttl_s: Annotated[float, Field(ge=LEASE_TTL_FLOOR_S, le=LEASE_TTL_MAX_S)] | None = None
    """Lease duration, overriding the profile. A dead host is replaced after about this long."""
    state_dir: str = ""
    """Parent of the nodes' data directories. The default is `/var/lib/primacy/NAME`."""
    failovers_before_back_off: Annotated[int, Field(ge=1, le=10_000)] = 3
    """Automatic failovers allowed within five minutes before further ones are delayed. The delay
    starts at 5 s and doubles up to 60 s."""
    preferred_site: Annotated[str, Field(pattern=SITE)] = ""
    """Among equally advanced replicas, promote one in this location, regardless of priority."""
    return_to_preferred: bool = False
    """Switch over to the preferred location once the cluster has been stable for a minute."""
    on_left_behind: Literal["warn", "refuse"] = "refuse"
    """What a switchover without `--force` does if a logical slot or unreplicated data would stay on
    the former primary.
    PostgreSQL's unlogged tables are emptied in either case."""
    minor_updates: Literal["manual", "automatic"] = "automatic"
    """Whether the servers of PostgreSQL, MySQL or MariaDB are restarted in turn when a package
    update has replaced their programs within a major version."""
    cache_size: Literal["default", "automatic"] = "default"
    """With `automatic`, each node sizes the caches of PostgreSQL, MySQL or MariaDB from the memory
    of its host or container, unless you set them. That assumes a host of the node's own, so
    `primacy init` writes it unless the nodes are on loopback."""
    dr_site: Annotated[str, Field(pattern=SITE)] = ""
    """The disaster-recovery site. Its nodes follow asynchronously and become primary only through
    `primacy promote`."""
    insecure: bool = False
    """Allow listening on non-loopback addresses without TLS and without authentication. Anyone who
    reaches the ports, including every Unix user of the hosts, can then control the cluster."""
    unix_users: Annotated[list[UnixUser], Field(max_length=1000)] = []
    """Further Unix users, such as `["www-data", "1001"]`, who may use the ports that demand no
    credential, and so control the cluster. `"*"` admits all. Root, the agent's user and the owner
    of this file's directory always may. A change needs no restart."""
    id: Annotated[str, Field(pattern=r"^[0-9a-f]{0,32}$")] = ""
    """Set by `primacy recover` and for a restored cluster. Nodes with another id are kept out."""
    epoch_floor: Annotated[int, Field(ge=0, lt=1 << 62)] = 0
    """Set for a restored cluster, whose epochs start above this number."""
    revision_floor: Annotated[int, Field(ge=0, lt=1 << 62)] = 0
    """Set for a restored cluster, whose embedded store issues tokens above this number."""
    nodes_version: Annotated[int, Field(ge=0)] = 0
    """Raised by `primacy node`, so that a node that was down can tell that its file is outdated."""
    seed: bool = False
    """Set by `--from`. The first primary starts from the data in `primacy.seed`, next to this
    file, and then deletes that copy."""
    secret_file: str = "primacy.secret"
    """File with the secret that the nodes share: 32 bytes in hex, readable only by its owner."""


ROUTER_PROCESSES_MAX = 32


class Router(Section):
    """The router that serves each node's read-write and read-only ports."""

    mode: Literal["tcp", "session"] = "session"
    """`session` keeps clients connected and moves their sessions to the new primary or another
    replica. `tcp` passes bytes through, and ends connections when their server changes.
    The router can refuse statements only in session mode. The default is `tcp` for SQLite, and if
    `postgresql.hba` asks for a certificate or Kerberos, or a MySQL or MariaDB server has a
    certificate of its own."""
    drain_s: Annotated[float, Field(ge=0.1, le=20)] = 5.0
    """In session mode, the seconds that open transactions get to finish before a switchover or a
    replica's restart. New ones wait meanwhile."""
    custom_settings: Annotated[list[SettingName], Field(max_length=1000)] | None = None
    """In session mode on PostgreSQL, all custom settings that applications set under a computed
    name, such as `app.tenant`. Without this list, a session that may have set one cannot move."""
    unreplicated_writes: Literal["allow", "refuse", "strict"] = "strict"
    """In session mode on MariaDB and MySQL, what to do with writes under `sql_log_bin = 0`, and
    with the few statements that would stop the replicas or make them differ in a way that cannot
    be repaired in place. `strict` and `refuse` both refuse them."""
    replace_table_select: Literal["allow", "refuse"] = "refuse"
    """In session mode on MariaDB, what to do with `CREATE OR REPLACE TABLE ... SELECT`, which can
    destroy the old table if the primary fails meanwhile."""
    interrupted_commits: Literal["allow", "wait"] = "wait"
    """On PostgreSQL and MariaDB, what to do after a commit was cancelled or terminated while it
    waited for replicas. `wait` holds all replies on the read-write port until the replicas have it.
    With `allow`, a write can be confirmed and then lost in a failover."""
    allow: Annotated[list[ClientNetwork], Field(max_length=1000)] | None = None
    """The addresses and networks, such as `10.0.1.0/24`, from which clients may connect. The
    cluster's own hosts always may. Unless it is set, every address may. A change needs no
    restart."""
    direct_clients: Annotated[list[ClientNetwork], Field(max_length=100)] = []
    """On PostgreSQL, MariaDB and MySQL, the addresses and networks from which clients may bypass
    the routers, and connect to the primary's `database_port`. The reply gate does not protect them,
    so a failover can lose a write that was confirmed to them."""
    hold_s: Annotated[float, Field(ge=0, le=3600)] = 10.0
    """Seconds that a new connection waits while there is no primary; 0 refuses it at once."""
    max_connections: Annotated[int, Field(ge=1, le=100_000)] | None = None
    """Connections per router. Unless it is set, the router passes on as many as the databases
    accept. Each uses two file descriptors (see `ulimit -Hn`)."""
    processes: Annotated[int, Field(ge=1, le=ROUTER_PROCESSES_MAX)] | None = None
    """The processes of each router, each of which can use one core. Unless it is set, a router
    has one for every two usable cores, and at most 8. `primacy up` writes 1."""
    lag_max_transactions: Annotated[int, Field(ge=0)] = 1000
    """A replica further behind gets no new read-only connections. Open ones continue until it has
    not replicated for a minute."""
    lag_max_s: Seconds = 5.0
    """The same limit in seconds, measured by the primary's heartbeat."""
    ro_to_primary: bool = True
    """Send read-only connections to the primary when no replica is within the lag limits."""

    @property
    def effective_drain_s(self) -> float:
        return self.drain_s if self.mode == "session" else 0.0


class Api(Section):
    """The HTTP API of each agent."""

    enabled: bool = True
    """Whether the agent serves HTTP."""
    listen: Annotated[str, Field(max_length=253, pattern=r"^[^\s/]*$")] = ""
    """Address to listen on, such as `127.0.0.1` or `0.0.0.0`. The default is the node's host."""
    token_file: str = ""
    """File containing the bearer token (16 to 512 characters, mode 0600) required for requests that
    modify the cluster. Without it, they are accepted only on a loopback address."""


class TlsSection(Section):
    """Encryption and certificates. Paths are relative to the configuration file."""

    mode: Mode = "off"
    """`require` encrypts and authenticates every connection. `allow` and `prefer` also accept
    plain connections; a running cluster passes through them on its way from `off`."""
    ca_file: Annotated[str, Field(min_length=1)] = "tls/ca.crt"
    """The certificates of the trusted certificate authorities."""
    cert_file: Annotated[str, Field(min_length=1)] = "tls/node-{node}.pem"
    """A node's certificate chain. `{node}` is replaced by the node's name."""
    key_file: str = ""
    """A node's private key, if it is not in `cert_file`. `{node}` is replaced here too."""
    admin_file: Annotated[str, Field(min_length=1)] = "tls/admin.pem"
    """The certificate and key that commands use. Without it they use the local node's."""
    extra_hosts: Annotated[list[Annotated[str, Field(min_length=1)]], Field(max_length=64)] = []
    """Further names for the nodes' certificates, such as that of a load balancer."""


class Hooks(Section):
    """Commands that the agent runs when something changes."""

    role_changed: Annotated[list[Annotated[str, Field(min_length=1)]], Field(max_length=32)] = []
    """Program and arguments to run, without a shell, when this node's role changes."""
    timeout_s: Annotated[float, Field(ge=0.1, le=600)] = 10.0
    """Seconds after which the command and its process group are killed."""


class Config(Section):
    """The validated configuration of a cluster."""

    cluster: Cluster
    # Calling a section would build its validator a second time, at the start of every command.
    durability: Durability = Durability.model_construct()
    router: Router = Router.model_construct()
    backup: Backup = Backup.model_construct()
    verify: Verify = Verify.model_construct()
    mariadb: MariaDb = MariaDb.model_construct()
    mysql: MySql = MySql.model_construct()
    postgresql: Postgresql = Postgresql.model_construct()
    sqlite: Sqlite = Sqlite.model_construct()
    api: Api = Api.model_construct()
    conflicts: Conflicts = Conflicts.model_construct()
    etcd: Etcd = Etcd.model_construct()
    tls: TlsSection = TlsSection.model_construct()
    notify: Notify = Notify.model_construct()
    hooks: Hooks = Hooks.model_construct()
    store: StoreSection = StoreSection.model_construct()
    nodes: Annotated[dict[str, Node], Field(min_length=1, max_length=MEMBERS_MAX)]
    directory: Path = Field(default=Path(), exclude=True)
    """The directory of the configuration file, for relative paths. It is not a key."""

    @model_validator(mode="after")
    def _derive_defaults(self) -> Config:
        # Only `primacy promote` may make a node of the disaster-recovery site primary.
        for name in self.dr_nodes:
            self.nodes[name] = self.nodes[name].model_copy(update={"never_promote": True})
        # The model is frozen, so the derived values are written to its `__dict__`.
        if len(self.active_nodes) < 2:
            vars(self)["durability"] = self.durability.with_default("acks", 0)
        if not self._allows_session_mode():
            vars(self)["router"] = self.router.with_default("mode", "tcp")
        return self

    def _allows_session_mode(self) -> bool:
        """Whether a router can take over the clients' logins and their encryption."""
        engine = ENGINE_KEYS.get(self.cluster.engine)
        # A router has no certificate without `[tls]`, so clients would fall back to plain text.
        has_own_certificate = self.mariadb.has_certificate or self.mysql.has_certificate
        needs_tcp = has_own_certificate or any(self.postgresql.session_mode_problems())
        return engine is not None and bool(engine.session_mode) and not needs_tcp

    @property
    def is_asynchronous_unasked(self) -> bool:
        """Whether `acks = 0` may be left from the time when the cluster had a single node.

        `wait_s` has a meaning only for asynchronous replicas, so it shows that they are intended.
        """
        durability = self.durability
        is_confirmed = "wait_s" in durability.model_fields_set
        return durability.acks == 0 and len(self.active_nodes) > 1 and not is_confirmed

    @property
    def has_reply_gate(self) -> bool:
        can_interrupt = self.cluster.engine in ("postgresql", "mariadb")
        return can_interrupt and self.router.interrupted_commits == "wait"

    @property
    def updates_servers(self) -> bool:
        """Whether the cluster restarts its servers by itself after a minor update."""
        return self.cluster.minor_updates == "automatic" and not self.engine.is_builtin

    @property
    def lease_ttl_s(self) -> float:
        if self.cluster.profile == "wan" and self.cluster.lease_ttl_s is None:
            return max(PROFILES["wan"], self.store.default_lease_s or 0.0)
        given = self.cluster.lease_ttl_s or self.store.default_lease_s
        return PROFILES[self.cluster.profile] if given is None else given

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All nodes, sorted by name."""
        return tuple(NodeId(name) for name in sorted(self.nodes))

    @property
    def data_nodes(self) -> tuple[NodeId, ...]:
        return tuple(name for name in self.members if self.nodes[name].database)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        return tuple(name for name in self.members if self.nodes[name].voter)

    @property
    def active_nodes(self) -> tuple[NodeId, ...]:
        """The data nodes that count for durability."""
        standby = self.dr_nodes
        return tuple(n for n in self.voters if self.nodes[n].acknowledges and n not in standby)

    @property
    def candidates(self) -> tuple[NodeId, ...]:
        """The nodes that a failover may promote."""
        return tuple(name for name in self.active_nodes if not self.nodes[name].never_promote)

    @property
    def dr_nodes(self) -> tuple[NodeId, ...]:
        """The nodes that `primacy promote` may promote."""
        nodes = self.nodes
        site = self.cluster.dr_site
        return tuple(
            n for n in self.data_nodes if site and nodes[n].site == site and not nodes[n].purpose
        )

    @property
    def ack_sites(self) -> Mapping[NodeId, str]:
        """Each data node's location if acknowledgements must come from another, else empty."""
        is_required = self.durability.ack_from == "other-site"
        return {name: self.nodes[name].site for name in self.data_nodes if is_required}

    @property
    def delays_s(self) -> Mapping[NodeId, int]:
        """The delay of each delayed replica."""
        return {n: self.nodes[n].delay_s for n in self.data_nodes if self.nodes[n].delay_s}

    @property
    def acks(self) -> int:
        """`durability.acks` resolved to a number for the active nodes."""
        return acks_of(self.durability.acks, data_node_count=len(self.active_nodes))

    @property
    def upstreams(self) -> Mapping[NodeId, NodeId]:
        """The upstream of each cascading replica."""
        configured = {name: self.nodes[name].upstream for name in self.data_nodes}
        return {name: NodeId(upstream) for name, upstream in configured.items() if upstream}

    @property
    def preferred_nodes(self) -> tuple[NodeId, ...]:
        """The nodes in the preferred location that may become primary."""
        nodes = self.nodes
        site = self.cluster.preferred_site
        return tuple(
            name
            for name in self.data_nodes
            if site and nodes[name].site == site and not nodes[name].never_promote
        )

    @property
    def seed_path(self) -> Path | None:
        return self.directory / "primacy.seed" if self.cluster.seed else None

    @property
    def first_user_path(self) -> Path:
        return self.directory / FIRST_USER_FILE

    @property
    def secret_path(self) -> Path:
        return self.directory / self.cluster.secret_file

    def node(self, name: str) -> Node:
        """Return a node's section. Raises `ConfigRejected` for an unknown name."""
        node = self.nodes.get(name)
        if node is None:
            rule = f"the file's nodes are {', '.join(self.members)}"
            raise ConfigRejected("the command line", (Problem("--node", repr(name), rule),))
        return node

    def ports(self, name: str) -> dict[str, int]:
        """Return the ports on which this node listens, by configuration key."""
        node = self.node(name)
        keys = port_keys(self.cluster.engine, has_database=node.database)
        return {key: getattr(node, key) for key in keys}

    def state_dir(self, name: str) -> Path:
        """Where this node keeps its data, store and accounts."""
        node_dir = self.node(name).state_dir
        if node_dir:
            return self.directory / node_dir
        shared = self.cluster.state_dir or f"/var/lib/primacy/{self.cluster.name}"
        return self.directory / shared / name

    @property
    def serves_http(self) -> bool:
        """Whether nodes serve SQL over HTTP. An upgrade must not open a port without a login."""
        is_exposed = self.cluster.insecure and self.tls.mode != "require" and not self.users_path
        # Without TLS or passwords, HTTP is served only if the file asks for it explicitly.
        if is_exposed and "http" not in self.sqlite.model_fields_set:
            return False
        return self.engine.is_builtin and self.sqlite.http

    @property
    def engine(self) -> EngineKeys:
        """The registry entry of the cluster's engine."""
        return engine_named(self.cluster.engine)

    @property
    def sql_functions(self) -> tuple[str, ...]:
        names = self.sqlite.functions
        return tuple(str(self.directory / n) if n.endswith(".py") else n for n in names)

    @property
    def sql_extensions(self) -> tuple[str, ...]:
        return tuple(str(self.directory / each) for each in self.sqlite.extensions)

    @property
    def users_path(self) -> Path | None:
        """The file of SQL users, or None if clients need no password."""
        return self.directory / self.sqlite.users_file if self.sqlite.users_file else None

    def node_tls(self, name: str) -> Tls:
        """The paths of a node's TLS files, whether or not TLS is enabled."""
        ca, cert, key = (
            str(self.directory / each.replace("{node}", name)) if each else ""
            for each in (self.tls.ca_file, self.tls.cert_file, self.tls.key_file)
        )
        return Tls(ca, cert, key, self.cluster.name)

    def network(self, name: str) -> Network:
        """How the processes of a node listen and connect."""
        tls = None if self.tls.mode == "off" else self.node_tls(name)
        users = self.unix_users(self.state_dir(name) / UNIX_USERS_FILE)
        listen = self.node(name).listen
        return Network(mode=self.tls.mode, tls=tls, listen_host=listen, unix_users=users)

    @property
    def listed_unix_users(self) -> tuple[str, ...]:
        return (EVERYONE,) if self.cluster.insecure else (*self.cluster.unix_users,)

    def unix_users(self, path: Path | None = None) -> UnixUsers:
        """Whom the ports admit without a credential. The file `path` has later changes."""
        # Beyond loopback, a cluster either demands credentials everywhere or is `insecure`.
        is_local = all(is_loopback(each.host) for each in self.nodes.values())
        if self.tls.mode == "require" or (self.cluster.insecure and not is_local):
            return ANYONE
        return UnixUsers(self.listed_unix_users, owners_of(self.directory), str(path or ""))

    @property
    def has_anonymous_sql(self) -> bool:
        """Whether the SQL ports admit clients that have no password."""
        return self.engine.has_users_file and not self.users_path and self.tls.mode != "require"

    def admin_tls(self) -> Tls | None:
        """The credentials of a command on this host, or None if it connects without TLS."""
        if self.tls.mode in ("off", "allow"):
            return None
        ca = self.directory / self.tls.ca_file
        cert = self.directory / self.tls.admin_file
        admin = Tls(str(ca), str(cert), cluster=self.cluster.name)
        # Use the first credentials whose key this user can read.
        choices = (admin, *map(self.node_tls, self.members))
        return next((c for c in choices if os.access(c.key_file or c.cert_file, os.R_OK)), admin)

    def api_address(self, name: str) -> Address:
        """Where this node's HTTP API listens."""
        node = self.node(name)
        return Address(self.api.listen or node.listen or node.host, node.api_port)

    def etcd_url(self, name: str) -> str:
        node = self.node(name)
        scheme = "https" if self.tls.mode == "require" else "http"
        return f"{scheme}://{node.etcd}"

    def api_token(self) -> str | None:
        """Return the HTTP API's token, or None if none is configured.

        Raises `ConfigRejected` if its file is invalid.
        """
        if not self.api.token_file:
            return None
        path = self.directory / self.api.token_file
        problems = list(token_problems(path, "api.token_file"))
        if problems:
            raise ConfigRejected(str(path), tuple(problems))
        return token_in(path)

    def secret(self) -> bytes:
        """The secret bound to the cluster id, which keeps out nodes from before a recovery."""
        secret = self.base_secret()
        return (
            hmac.digest(secret, self.cluster.id.encode(), "sha256") if self.cluster.id else secret
        )

    def base_secret(self) -> bytes:
        """Return the secret that the nodes share. Raises `ConfigRejected` if it is invalid."""
        problems = list(secret_problems(self.secret_path))
        if problems:
            raise ConfigRejected(str(self.secret_path), tuple(problems))
        return bytes.fromhex(token_in(self.secret_path))
