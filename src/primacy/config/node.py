"""The `[nodes.NAME]` sections: addresses, ports and the roles that a node may take."""

import ipaddress
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from primacy.config.base import Port, Section
from primacy.config.postgresql import Settings
from primacy.model import Address

SITE = r"^([a-z0-9][a-z0-9-]{0,31})?$"
"""Matches a location's name, or the empty string for no location."""

PORT_OFFSETS = (
    "rw_port",
    "ro_port",
    "api_port",
    "database_port",
    "peer_port",
    "store_port",
    "clone_port",
    "pull_port",
    "peer_router_port",
    "http_port",
    "etcd_port",
)
"""The ports that count up from `base_port`. Deployments depend on the order: only append."""
PORTS_PER_NODE = 16
DELAY_MAX_S = 3 * 86_400


def _lower_case(settings: Settings) -> Settings:
    return {name.lower(): value for name, value in settings.items()}


class Node(Section):
    """One node. Its name consists of lower-case letters, digits and hyphens."""

    host: Annotated[str, Field(min_length=1, max_length=253, pattern=r"^[^\s/]+$")]
    """Address or host name at which the other nodes reach this one."""
    listen: Annotated[str, Field(max_length=253, pattern=r"^[^\s/]*$")] = ""
    """The address to bind, such as 0.0.0.0 or ::, if it differs from the advertised `host`."""
    database: bool = True
    """Set to false for a witness, which votes but stores no data. With only two data nodes, writes
    wait while either is down, unless `durability.on_timeout` is "degrade"."""
    site: Annotated[str, Field(pattern=SITE)] = ""
    """The node's location, such as a zone or a region. Reads prefer the same location."""
    priority: Annotated[int, Field(ge=-1000, le=1000)] = 0
    """Among equally advanced replicas, the one with the highest priority is promoted."""
    never_promote: bool = False
    """Never make this node primary. It acknowledges writes only when too few others can."""
    voter: bool = True
    """Set to false for a read replica that never votes, acknowledges or becomes primary."""
    passive: bool = False
    """Set by `primacy node` while the node joins or leaves. It does not acknowledge writes."""
    purpose: Literal["", "backup", "analytics", "delayed"] = ""
    """Reserves the replica for one job. It is not promoted, does not acknowledge writes and gets no
    connections from the read-only ports. Clients find it by this tag."""
    delay_s: Annotated[int, Field(ge=0, le=DELAY_MAX_S)] = 0
    """Apply each transaction this long after its commit. Implies the purpose `delayed`."""
    upstream: Annotated[str, Field(max_length=32)] = ""
    """For a cascading replica, the node to replicate from instead of the primary."""
    base_port: Annotated[int, Field(ge=1, le=65536 - PORTS_PER_NODE)] | None = None
    """The first of 16 ports reserved for this node. Ports that are not set individually count up
    from it: rw, ro, api, database, peer, store, clone, pull, peer_router, http."""
    peer_port: Port = 7101
    """Port for consensus traffic between nodes."""
    store_port: Port = 7102
    """Port for clients of the embedded store."""
    clone_port: Port = 7103
    """Port from which new replicas copy the database."""
    api_port: Port = 7104
    """Port of the HTTP API."""
    pull_port: Port = 7105
    """Port from which replicas receive the log (SQLite only)."""
    http_port: Port = 7106
    """Port for SQL over HTTP (SQLite only). If it is taken, the node runs without it."""
    etcd_port: Port = 7107
    """Port of the etcd v3 API, if `etcd.enabled` is set."""
    database_port: Port = 3306
    """Port of the database server itself."""
    rw_port: Port = 3307
    """Read-write port: the router forwards its connections to the primary."""
    ro_port: Port = 3308
    """Read-only port: the router forwards its connections to a replica."""
    peer_router_port: Port = 3309
    """Port for connections forwarded by the routers of other nodes."""
    state_dir: str = ""
    """This node's data directory. The default is its name under `cluster.state_dir`."""
    settings: Annotated[Settings, Field(max_length=1000), AfterValidator(_lower_case)] = {}
    """Settings of PostgreSQL, MySQL or MariaDB that replace the shared ones on this node, such as
    those for memory. Settings on which the nodes must agree are refused."""

    @model_validator(mode="after")
    def _derive_defaults(self) -> Node:
        # The model is frozen, so the derived values are written to its `__dict__`.
        if self.delay_s and not self.purpose:
            self.__dict__["purpose"] = "delayed"
        if not self.voter or self.purpose:
            self.__dict__["never_promote"] = True
        if self.base_port is not None:
            for offset, key in enumerate(PORT_OFFSETS):
                if key not in self.model_fields_set:
                    self.__dict__[key] = self.base_port + offset
        return self

    @property
    def acknowledges(self) -> bool:
        """Whether the node's copy of a write can count towards `durability.acks`."""
        return self.database and self.voter and not self.passive and not self.purpose

    @property
    def peer(self) -> Address:
        return Address(self.host, self.peer_port)

    @property
    def store(self) -> Address:
        return Address(self.host, self.store_port)

    @property
    def clone(self) -> Address:
        return Address(self.host, self.clone_port)

    @property
    def database_address(self) -> Address:
        return Address(self.host, self.database_port)

    @property
    def rw(self) -> Address:
        return Address(self.host, self.rw_port)

    @property
    def ro(self) -> Address:
        return Address(self.host, self.ro_port)

    @property
    def peer_router(self) -> Address:
        return Address(self.host, self.peer_router_port)

    @property
    def http(self) -> Address:
        return Address(self.host, self.http_port)

    @property
    def etcd(self) -> Address:
        """A node that listens on loopback is reached there, even if its host is a relay's."""
        is_local = is_loopback(self.host) and is_loopback(self.listen)
        return Address(self.listen if is_local else self.host, self.etcd_port)

    @property
    def pull(self) -> Address:
        return Address(self.host, self.pull_port)


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
