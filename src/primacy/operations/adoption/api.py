"""What an engine implements to support adoption, and the address of a source.

Adoption moves a running server, the `Source`, into a new cluster. Each node runs a `Replica` of it.
At the *cutover*, the source is fenced against writes, the replicas catch up, and their data becomes
the cluster's.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Self
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.config.engines import ENGINE_KEYS, engine_of_scheme
from primacy.engines.seed import Report
from primacy.errors import Rejected
from primacy.model import Address, Incarnation, NodeId
from primacy.runtime.extras import install_hint

URL_CHARS_MAX = 4096
NAMES_SHOWN = 10
_EXAMPLE = (
    "Write it as mariadb://USER@HOST:PORT, mysql://... or postgresql://..., and percent-encode"
    " special characters in a password."
)


class SourceUrl(msgspec.Struct, frozen=True, kw_only=True):
    """The address of a source and an administrator's login. It prints without the password."""

    engine: str
    host: str
    port: int
    user: str
    password: str
    ca_file: str = ""
    """If set, connections use TLS and verify the source's certificate against this file."""

    def __repr__(self) -> str:
        return f"{self.engine}://{self.user}@{Address(self.host, self.port)}"

    @classmethod
    def parse(cls, text: str, password: str | None = None) -> Self:
        if text.startswith(("sqlite:", "file:")) or not {":", "@"} & set(text):
            raise Rejected(
                "only a running MariaDB, MySQL or PostgreSQL server can be adopted",
                hint="For a SQLite file, use `primacy up --from FILE` or `primacy init --from"
                " FILE`. For a server, give a URL such as mariadb://USER@HOST:PORT.",
            )
        if len(text) > URL_CHARS_MAX:
            raise Rejected(f"the URL has more than {URL_CHARS_MAX} characters", hint=_EXAMPLE)
        try:
            url = urlsplit(text)
            port = url.port
            host = (url.hostname or "").encode("idna").decode()
        except ValueError:
            raise Rejected("the URL has an invalid host or port", hint=_EXAMPLE) from None
        engine = engine_of_scheme(url.scheme) or ""
        is_adoptable = engine and ENGINE_KEYS[engine].adoption_source
        user = unquote(url.username or "")
        password = password or unquote(url.password or "")
        if not (is_adoptable and host and user and (host + user + password).isprintable()):
            raise Rejected("the URL does not name an engine, a user and a host", hint=_EXAMPLE)
        options = dict(parse_qsl(url.query))
        ca_file = options.pop("ssl_ca", "")
        if options:
            raise Rejected("the URL has an unknown option", hint="The only one is ssl_ca=FILE.")
        return cls(
            engine=engine,
            host=host,
            port=port or ENGINE_KEYS[engine].default_port,
            user=user,
            password=password,
            ca_file=ca_file and str(Path(ca_file).resolve(strict=True)),
        )


class Finding(msgspec.Struct, frozen=True):
    """One result of checking a source."""

    problem: str
    remedy: str
    is_blocking: bool = True


def about(
    names: list[str], problem: str, remedy: str, *, is_blocking: bool = True
) -> list[Finding]:
    """Return one finding that lists `names`, or none if there are no names."""
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    text = f"{problem}: {', '.join(names[:NAMES_SHOWN])}{more}"
    return [Finding(text, remedy, is_blocking)] if names else []


def about_replicas(replicas: list[str], *, is_cutover: bool) -> list[Finding]:
    """Return a finding about the source's own replicas, which blocks only the cutover.

    The cutover looks like a failure of the source, so a failover manager would promote one of them.
    """
    when = "Pause" if is_cutover else "Before the copy, pause"
    return about(
        replicas,
        "the source has replicas, and one that is promoted would be a second writable database",
        f"{when} whatever could promote one, such as Patroni, Orchestrator or MaxScale. Then"
        " give --confirm-no-promotion with --cutover. See docs/topics/adopting.md.",
        is_blocking=is_cutover,
    )


class Source(ABC):
    """The server being adopted. Except for `copy`, the methods block."""

    fenced_state: str
    """What the cutover leaves behind. It completes "The source is ..."."""

    def __init__(self, url: SourceUrl, config: Config, clock: Clock) -> None:
        self.url = url
        self.config = config
        self.clock = clock

    @abstractmethod
    def identity(self) -> str:
        """Return a text that distinguishes this server from others, whatever its address."""

    @abstractmethod
    def size_bytes(self) -> int:
        """Estimate the size of one copy."""

    @abstractmethod
    def findings(self) -> Iterator[Finding]:
        """Compare the server with what the cluster needs, without changing anything."""

    @abstractmethod
    def replicas(self) -> list[str]:
        """Describe the other servers that replicate from this one, without the cluster's nodes."""

    def copy_findings(self, backup: Path | None) -> Iterator[Finding]:
        """Check that this host can copy the server, or use the existing `backup` of it."""
        if backup is not None:
            yield Finding("--backup is only for MariaDB", "Leave it out.")

    @abstractmethod
    async def copy(self, nodes: list[NodeId], backup: Path | None, report: Report) -> None:
        """Fill the first node's empty `incoming` directory with a copy that all `nodes` can use."""

    def release(self, nodes: list[NodeId]) -> None:
        """Free what `copy` reserved on the server, such as PostgreSQL's replication slots."""
        del nodes

    def prepare_cutover(self, stop_command: str | None) -> None:
        """Do whatever can be done before writes pause."""
        if stop_command is not None:
            raise Rejected("--stop-command is only for PostgreSQL", hint="Leave it out.")

    @abstractmethod
    def position(self) -> str:
        """Return the position of the last commit."""

    @abstractmethod
    def fence(self, within_s: float) -> str:
        """Stop all writes, end the clients' connections, and return the position to wait for."""

    @abstractmethod
    def check_fenced(self, position: str) -> None:
        """Raise `Conflict` if the server may have accepted a write since `fence`."""

    def make_fence_last(self) -> str:
        """Keep a restart from ending the fence. Returns what the owner must know, if anything."""
        return ""

    @abstractmethod
    def unfence(self) -> str:
        """Undo both steps of fencing if possible, and describe the server's state in a sentence."""


class Replica(ABC):
    """A node's copy of the source. Its server runs under the node's guard and has no TCP port."""

    @abstractmethod
    def __init__(
        self, url: SourceUrl, config: Config, node: NodeId, clock: Clock, launcher: Path | None
    ) -> None: ...

    @abstractmethod
    async def start(self) -> None:
        """Start the server unless it runs, and wait until it answers."""

    @abstractmethod
    async def follow(self) -> None:
        """Keep replication running. Raises `Unavailable` with the reason while it is not."""

    @abstractmethod
    async def position(self) -> str:
        """Return the source's position up to which this copy is complete."""

    @abstractmethod
    async def has_reached(self, position: str) -> bool: ...

    @abstractmethod
    async def finish(self, position: str) -> bool:
        """If the copy has all of the fenced source's data, stop replicating and return True."""

    @abstractmethod
    async def install(self) -> Incarnation:
        """Stop the server and make the copy the node's data. It can be repeated after a crash."""


def source_for(url: SourceUrl, config: Config, clock: Clock) -> Source:
    source_class = _import_class(ENGINE_KEYS[url.engine].adoption_source, url.engine)
    source: Source = source_class(url, config, clock)
    return source


def replica_class(engine: str) -> type[Replica]:
    return _import_class(ENGINE_KEYS[engine].adoption_replica, engine)


def _import_class(name: str, engine: str) -> type:
    try:
        imported_class: type = resolve_name(name)
    except ModuleNotFoundError as error:
        raise Rejected(f"{error.name} is not installed", hint=install_hint(engine)) from error
    return imported_class
