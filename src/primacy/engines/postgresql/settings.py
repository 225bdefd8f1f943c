"""The settings, file locations and account names of one PostgreSQL node."""

import hashlib
import hmac
import os
import pwd
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from primacy.engines.directory import DataDirectory, Mark
from primacy.engines.layout import Layout
from primacy.engines.tls_files import ServerTlsFiles
from primacy.errors import Rejected
from primacy.model import Address, NodeId
from primacy.net.names import libpq_addresses
from primacy.net.network import Network

AGENT_ROLE = "primacy_agent"
"""The superuser with which agents copy, rewind and inspect each other's servers."""
NODE_PREFIX = "primacy_node_"
READER_PREFIX = f"{NODE_PREFIX}reader-"
"""Begins the names of the roles with which comparisons read tables (`readers.py`).

Every release leaves roles of this form out of a shard's catalog, and none takes them for the role
of a node, which has no hyphen.
"""
READERS = f"{READER_PREFIX}group"
"""A role without rights, by which `pg_hba.conf` knows the roles of `readers.py`."""
APPLICATION = "primacy-agent"
DATABASES = ("postgres", "template1")
"""Agents connect to the first of these that accepts them."""
MARKER = "SELECT pg_logical_emit_message(true, 'primacy', '') - '0/0'"
"""Makes the transaction flush the WAL, and labels it as primacy's own in a WAL dump.

Subtracting '0/0' turns the resulting LSN into a number.
"""
ARCHIVE_RECORD = "primacy_archive_command.json"
"""Records how far `archive_command` has come (`archive_queue.py`).

It is in the data directory, so that copies and rewinds bring it along.
"""
FIRST_TIMELINE = "first-timeline"
"""A file beside restored data, with the lowest timeline ID that its cluster has not used."""
DEFAULT_HBA = ("host all all all scram-sha-256",)
PASSWORD_VERSIONS = (2, 1)
"""The ways of deriving the roles' passwords from the secret, newest first.

Old data has version 1, which was exposed in settings and logs.
"""


def node_role(node: str) -> str:
    """Return the name of a node's replication role, which is also the name of its slot."""
    return NODE_PREFIX + node.replace("-", "_")


def role_password(secret: bytes, role: str, version: int = 1) -> str:
    """Derive the password of one of primacy's roles from the cluster secret."""
    purpose = "postgresql" if version == 1 else f"postgresql-{version}"
    return hmac.new(secret, f"{purpose} {role}".encode(), "sha256").hexdigest()


def data_version(pgdata: Path) -> int:
    """Return the major version of a data directory, or 0 if there is none."""
    try:
        return int((pgdata / "PG_VERSION").read_text())
    except OSError, ValueError:
        return 0


@dataclass(frozen=True, slots=True)
class PostgresLayout(Layout):
    """The paths of a PostgreSQL node.

    PGDATA is a subdirectory of `data`, so that pg_rewind cannot overwrite `primacy.json`.
    """

    @property
    def pgdata(self) -> Path:
        return self.data / "pgdata"

    @property
    def sockets(self) -> Path:
        return self.run / "postgresql"

    @property
    def config_file(self) -> Path:
        return self.root / "postgresql.conf"

    @property
    def hba_file(self) -> Path:
        return self.root / "pg_hba.conf"

    @property
    def passfile(self) -> Path:
        """The password for the upstream. In `primary_conninfo`, users could read it."""
        return self.root / "pgpass"

    @property
    def log(self) -> Path:
        return self.guard / "server.out"

    @property
    def collected_logs(self) -> Path:
        return self.root / "log"

    @property
    def login_file(self) -> Path:
        """A file that names the agent's role and database while they are not the usual ones."""
        return self.run / "postgresql-login"

    @property
    def unlogged(self) -> Path:
        """Where the files of unlogged tables are kept while a stopped primary starts again."""
        return self.data / "unlogged"

    @property
    def version(self) -> int:
        return data_version(self.pgdata)

    @property
    def status(self) -> str:
        """The postmaster's state: starting, ready, stopping, or empty if it has written none."""
        try:
            # The postmaster writes its state as the last line of this file.
            return (self.pgdata / "postmaster.pid").read_text(errors="replace").split()[-1]
        except OSError, IndexError:
            return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PostgresSettings:
    """Everything that the engine needs from the configuration."""

    cluster: str
    node: NodeId
    peers: Mapping[NodeId, Address]
    """The database address of every data node, including this one. It may change at run time."""
    state_dir: Path
    secret: bytes = field(repr=False)
    upstreams: Mapping[NodeId, str] = field(default_factory=dict)
    """The replica from which each node normally streams. Empty or absent means the primary."""
    bin_dir: str = ""
    version: int = 0
    """The major version of a new cluster, or 0 for that of the installed programs."""
    unix_user: str = "postgres"
    superuser: str = "postgres"
    initdb_options: Sequence[str] = ()
    parameters: Mapping[str, str | int | float | bool] = field(default_factory=dict)
    cache_sizes: Mapping[str, str] = field(default_factory=dict)
    """Defaults that suit this host's memory."""
    hba: Sequence[str] = DEFAULT_HBA
    direct_clients: Sequence[str] = ()
    """The networks from which clients may reach the primary without a router."""
    clone_mb_s: int = 0
    """The limit on the rate of a clone, or 0 for none."""
    network: Network = field(default_factory=Network)
    seed: Path | None = None
    """The data from which the first primary starts; None for an empty database."""
    first_user: Path | None = None
    """The file that may name a user to be created with that data."""
    delays_s: Mapping[NodeId, int] = field(default_factory=dict)
    """The apply delay of each node."""
    keeps_readers: bool = False
    """Whether the node is reserved for a purpose, so that no failover waits for it."""
    marks_all_slots: bool = False
    """Whether the primary turns on the failover option of every logical slot."""
    has_reply_gate: bool = False
    """Whether the router relies on the server's log to learn of interrupted commits."""
    launcher: Path | None = None
    """The socket of the host's launcher of guards, or None if the agent starts the guard itself."""
    health_s: float = 2.0
    """How long the server may take to answer before it counts as hung."""
    accepted_versions: dict[NodeId, int] = field(default_factory=dict, compare=False)
    """The version of the passwords with which this process last logged in to each node. A new
    version reaches a standby as WAL, so a delayed one keeps the old version for a while."""

    @property
    def layout(self) -> PostgresLayout:
        return PostgresLayout(self.state_dir.absolute())

    @property
    def tag(self) -> str:
        """A name that is unique on this host. It is in the title of every server process."""
        return f"{self.node}-{hashlib.sha256(bytes(self.layout.root)).hexdigest()[:12]}"

    @property
    def page(self) -> Path:
        """The guard's deadline page."""
        digest = hashlib.sha256(bytes(self.layout.root)).hexdigest()[:8]
        return Path("/dev/shm") / f"primacy-{self.cluster}-{self.node}-{digest}.page"

    @property
    def others(self) -> list[NodeId]:
        return [node for node in self.peers if node != self.node]

    @property
    def direct_standbys(self) -> list[NodeId]:
        """The other nodes that normally stream from the primary, without a delay."""
        return [
            node
            for node in self.others
            if not (self.upstreams.get(node) or self.delays_s.get(node))
        ]

    def slots_for(self, upstream: str) -> frozenset[str]:
        """Return the slots of the other nodes that stream from `upstream`. "" is the primary."""
        return frozenset(
            node_role(node) for node in self.others if self.upstreams.get(node, "") == upstream
        )

    @property
    def has_logical_wal(self) -> bool:
        return self.parameters.get("wal_level", "logical") == "logical"

    @property
    def delay_s(self) -> int:
        return self.delays_s.get(self.node, 0)

    @property
    def owner(self) -> tuple[int, int] | None:
        """The server's user and group IDs, or None if it runs as the same user as primacy."""
        if os.geteuid() != 0:
            return None
        try:
            account = pwd.getpwnam(self.unix_user)
        except KeyError:
            raise Rejected(
                f"the user {self.unix_user!r} does not exist on this host",
                hint="Create it, or set postgresql.user.",
            ) from None
        return account.pw_uid, account.pw_gid

    @property
    def tls_files(self) -> ServerTlsFiles | None:
        tls = self.network.tls
        return None if tls is None else ServerTlsFiles(tls, self.layout.root, self.owner)

    @property
    def listen_host(self) -> str:
        return self.network.listen_host or self.peer(self.node).host

    def data_directory(self) -> DataDirectory[Mark]:
        return DataDirectory(
            self.layout, cluster=self.cluster, node=self.node, engine="postgresql", marks=Mark
        )

    def peer(self, node: NodeId) -> Address:
        if node not in self.peers:
            raise Rejected(
                f"{node} is not a data node", hint=f"The data nodes are {', '.join(self.peers)}."
            )
        return self.peers[node]

    def password(self, role: str, version: int) -> str:
        return role_password(self.secret, role, version)

    def password_version(self, node: NodeId) -> int:
        """Return the version of the passwords that a node's server is expected to have."""
        return self.accepted_versions.get(node) or PASSWORD_VERSIONS[0]

    def login(self, node: NodeId, role: str = AGENT_ROLE) -> dict[str, str]:
        """Return the libpq parameters for another node's server."""
        address = self.peer(node)
        files = self.tls_files
        parameters = {
            "host": address.host,
            "port": str(address.port),
            **libpq_addresses(address.host, str(address.port)),
            "user": role,
            "password": self.password(role, self.password_version(node)),
            "dbname": "postgres",
            "sslmode": "disable",
            "gssencmode": "disable",
            "connect_timeout": "10",
            "keepalives_idle": "5",
            "keepalives_interval": "2",
            "tcp_user_timeout": "15000",
        }
        if files is not None and self.network.client_tls is not None:
            parameters |= {"sslmode": "verify-full", "sslrootcert": str(files.ca)}
            parameters |= {"sslcert": str(files.pem), "sslkey": str(files.pem)}
        return parameters
