"""Links between MariaDB sites. The site's own server is reached through its Unix socket.

A link is a named replication channel from the other site's server. Each site writes in a GTID
domain of its own, and an `Origin` is a site as the others know it. A peer reads the binary log
through an account of its own, which is dropped to block that peer.

`SiteEngine` describes the methods, and `engines/mariadb/sites/` has the SQL.

A site's `Identity` is a file in its data directory with its GTID domain and its number. A site is
*blocked* if its link is paused or removed. Local statements run with `sql_log_bin = 0`, so that
they reach no other site.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import pymysql
from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.config import Config
from primacy.engines.api import Progress, ProgressSink
from primacy.engines.mariadb.accounts import MAINTENANCE, Login, login
from primacy.engines.mariadb.backup.source import LONG_STATEMENT_S, connected
from primacy.engines.mariadb.connection import Connection, Target, connect, open_socket, rows
from primacy.engines.mariadb.errors import translated
from primacy.engines.mariadb.sites import catalog, channels, conflicts, detection, resolution
from primacy.engines.mariadb.sites.catalog import ACCOUNT
from primacy.engines.mariadb.sites.copying import copy_site
from primacy.engines.mariadb.sites.identity import Identity, read_identity, write_identity
from primacy.engines.mariadb.sites.log_stream import Server
from primacy.errors import Conflict, NotFound, PrimacyError, Rejected, Unavailable
from primacy.model import Address, NodeId
from primacy.multiprimary.api import Fingerprint, LinkRun, Summary
from primacy.multiprimary.native import NativeLink, check_servers
from primacy.multiprimary.records import RecentConflict, SiteRecord
from primacy.net.names import known
from primacy.net.tls import Tls
from primacy.node.adapters.mariadb import mariadb_settings
from primacy.runtime.files import replace_file

PEER_TIMEOUT_S = 8.0
RECENT_CONFLICTS = 10
URL_HINT = "Use the URL that `primacy link url` prints at the other site."


class MariaDbSite:
    """Implements `SiteEngine`."""

    def __init__(self, config: Callable[[], Config], _url: str) -> None:
        found = config()
        self._settings = settings = mariadb_settings(found, found.data_nodes[0])
        self._data = settings.layout.data
        self._account = login(found.base_secret(), ACCOUNT)
        query = f"?tls_ca={quote(tls.ca_file)}" if (tls := found.admin_tls()) else ""
        address = settings.peer(settings.node)
        self.url = f"mysql://{ACCOUNT}:{self._account.password}@{address}/{query}"
        self._blocked: frozenset[str] = frozenset()

    def join(self, name: str, lineage: str, number: int | None, peer_url: str) -> bool:
        """Prepare the server for links. Return False if it was prepared before.

        `number` is the wanted number of this site, and `peer_url` a site about to be linked, or "".
        """
        del lineage  # The only copy of the log is never cut.
        origins: set[catalog.Origin] = set()
        if peer_url:
            _target(peer_url, PEER_TIMEOUT_S)
            with suppress(PrimacyError), _remote(peer_url) as peer:  # It may not be a site yet.
                origins = catalog.origins(peer)
        with self._local() as sql, channels.exclusive(sql):
            before = read_identity(self._data)
            identity = before or Identity(number=number or 1)
            origins |= catalog.origins(sql) if before else set()
            # Each site needs a number of its own, which is its auto-increment offset.
            others = [each for each in origins if each.domain != identity.domain]
            identity = replace(identity, number=catalog.free_number(others, name, identity.number))
            if is_new := before is None or catalog.local_origin(sql) is None:
                catalog.create_tables(sql)
            write_identity(self._data, identity)
            catalog.set_variables(sql, identity.variables)
            if is_new:
                catalog.set_baseline(sql)  # An id of the data with which this site begins.
            catalog.remember(sql, others)
            catalog.set_local(sql, name, identity)
            catalog.create_account(sql, self._account, "SELECT, REPLICATION SLAVE")
        return before is None

    def leave(self) -> None:
        """Undo `join`. If a link has ever run, this shuts the server down for a restart."""
        with self._local() as sql:
            with channels.exclusive(sql):
                if read_identity(self._data) is None:
                    return
                channels.remove_all(sql)
                catalog.drop_accounts(sql, keep=())
                rows(sql, "DROP DATABASE IF EXISTS primacy_site")
                # Domain 0 has the agent's own writes. Every link that has run has skipped it.
                has_run = channels.skips_domain_0(sql)
                channels.set_position(sql, "")
                write_identity(self._data, None)
            if has_run:  # Only a restart resets the counter of domain 0. The agent starts it again.
                rows(sql, "SHUTDOWN")
                return
            names = ("auto_increment_increment", "auto_increment_offset")
            usual = {name: int(self._settings.further.get(name, 1)) for name in names}
            usual |= {"server_id": self._settings.server_id_of_start(0), "gtid_domain_id": 0}
            catalog.set_variables(sql, usual)

    def check_peer(self, name: str, url: str) -> None:
        """Raise `LinkStopped` unless the site at `url` can be linked under this name."""
        with _remote(url) as peer, self._local() as own:
            check_servers(own, peer, name)

    def configure(self, _node: NodeId, site: SiteRecord | None) -> None:
        """Give each linked site an account. Remove the channels and accounts of blocked ones."""
        if site is None:
            return
        self._blocked = site.blocked
        # The blocked sites are those whose links are paused or removed.
        readers = [f"{ACCOUNT}_{name}" for name in site.links.keys() - site.blocked]
        with self._local() as sql, channels.exclusive(sql):
            channels.remove(sql, *site.blocked)
            catalog.drop_accounts(sql, keep=[ACCOUNT, *readers])
            for name in readers:
                reader = Login(name, self._account.password)
                catalog.create_account(sql, reader, "REPLICATION SLAVE")
            catalog.announce(sql)

    def begin_epoch(self, _name: str, _lineage: str) -> None:
        """Remove all channels, so that the links start afresh."""
        with self._local() as sql, channels.exclusive(sql):
            channels.remove_all(sql)

    def run_link(self, run: LinkRun, _node: NodeId) -> None:
        """Replicate from a peer, and keep `run` current until it is stopped."""
        with self._local() as sql, self._peer(sql, run.peer, run.url) as peer:
            NativeLink(run, Server(sql, self._local), peer, SystemClock()).run()

    @contextmanager
    def _peer(self, own: Connection, name: str, url: str) -> Iterator[resolution.Peer]:
        """Connect to another site. The result's `start` begins to replicate from it."""
        address, target = _target(url, PEER_TIMEOUT_S)
        ca = None
        if target.tls is not None:  # The server's Unix user must be able to read it.
            ca = self._settings.state_dir / f"link-{name}.crt"

        def start() -> None:
            origin = catalog.local_origin(own)
            if origin is None or name in self._blocked:
                return
            if ca and target.tls:
                replace_file(ca, [Path(target.tls.ca_file).read_bytes()], mode=0o644)
            detection.begin(own, name)
            account = Login(f"{ACCOUNT}_{origin.name}", target.login.password)
            source = address
            # The server looks up the name itself, and with TLS it needs the name for the check of
            # the certificate. Otherwise it can use the address at which this site has answered.
            if target.tls is None and known(address.host).problem:
                opened = cast(Any, sql)._sock  # noqa: SLF001 - PyMySQL has no accessor.
                source = Address(opened.getpeername()[0], address.port)
            channels.start(own, name, source, account, ca)

        with _remote(url) as sql:
            yield resolution.Peer(name, Server(sql, partial(_remote, url)), start)

    def resolve(self, urls: Mapping[str, str], keep: str) -> str:
        """Settle the conflicts with these sites in favour of `keep`, and say what was done."""
        with self._local() as sql, channels.exclusive(sql), ExitStack() as stack:
            if keep not in (names := sorted({each.name for each in catalog.origins(sql)})):
                hint = f"The sites are {', '.join(names)}."
                raise NotFound(f"there is no site {keep[:50]!r}", hint=hint)
            peers = []
            for name, url in urls.items():
                with suppress(PrimacyError):  # Its link shows why it cannot be used.
                    peer = stack.enter_context(self._peer(sql, name, url))
                    check_servers(sql, peer.server.sql, name)
                    peers.append(peer)
            return resolution.resolve(Server(sql, self._local), peers, keep)

    def list_conflicts(self, table: str | None, limit: int) -> tuple[list[dict[str, Any]], int]:
        """Return some conflicts with their versions, and the number of all."""
        with self._local() as sql:
            if catalog.local_origin(sql) is None:
                raise NotFound("this cluster has no links", hint="Add one with `primacy link add`.")
            return conflicts.listed(sql, table, limit), conflicts.count(sql)

    def summary(self) -> Summary:
        identity = read_identity(self._data)
        found, total = self.list_conflicts(None, RECENT_CONFLICTS)
        recent = tuple(RecentConflict(it["time_s"], it["table"], it["state"]) for it in found)
        return Summary(identity.domain if identity else None, total, recent)

    def positions(self, url: str) -> Mapping[int, int]:
        with _remote(url) as sql:
            return catalog.positions(sql)

    def fingerprint(self, url: str) -> Fingerprint:
        with _remote(url, LONG_STATEMENT_S) as sql:
            rows(sql, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            rows(sql, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
            return Fingerprint(catalog.snapshot_positions(sql), catalog.checksums(sql))

    async def copy(self, _donor: NodeId, target: Path, progress: ProgressSink) -> None:
        """Write a copy from which a new site can start. Open conflicts prevent that."""
        with self._local() as sql:
            if what := conflicts.describe_open(sql):
                raise Conflict(what, hint="Run `primacy link resolve` before you copy this site.")
            catalog.announce(sql)
            number = 1
            with suppress(Rejected):  # `join` may still find one, when it knows the site's name.
                number = catalog.free_number(catalog.origins(sql), "")
        loop = asyncio.get_running_loop()
        total = _size_bytes(self._data, "**/*.ibd")
        copying = loop.run_in_executor(None, copy_site, self._settings, target, number)
        # Report the progress once a second until the copy is done.
        while not (await asyncio.wait([copying], timeout=1))[0]:
            done = _size_bytes(target.parent, ".copy-*/**/*.ibd")
            progress(Progress(label="copying", done_bytes=done, total_bytes=total))
        await copying

    @contextmanager
    def _local(self) -> Iterator[Connection]:
        settings = self._settings
        if not settings.layout.socket.exists():
            hint = f"Start it, and run this command on the host of node {settings.node}."
            raise Unavailable("the site's server is not running on this host", hint=hint)
        account = login(settings.cluster_secret, MAINTENANCE)
        with connected(settings.layout.socket, account, LONG_STATEMENT_S) as sql:
            rows(sql, "SET sql_log_bin = 0")
            yield sql


def _size_bytes(directory: Path, pattern: str) -> int:
    with suppress(OSError):
        return sum(path.stat().st_size for path in directory.glob(pattern))
    return 0


def _target(url: str, read_s: float) -> tuple[Address, Target]:
    try:
        parts = urlsplit(url)
        address = Address(parts.hostname or "", parts.port or 0)
    except ValueError:
        raise Rejected("the site's address is invalid", hint=URL_HINT) from None
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    if (parts.scheme, parts.username) != ("mysql", ACCOUNT) or not (address.host and address.port):
        raise Rejected("this is not the URL of a MariaDB site", hint=URL_HINT)
    if options.keys() - {"tls_ca"}:
        raise Rejected("the only option of a MariaDB site's URL is tls_ca", hint=URL_HINT)
    return address, Target(
        login=Login(ACCOUNT, unquote(parts.password or "")),
        where=address,
        connect_s=PEER_TIMEOUT_S,
        read_s=read_s,
        tls=Tls(options["tls_ca"], server_name=address.host) if options else None,
    )


@contextmanager
def _remote(url: str, read_s: float = PEER_TIMEOUT_S) -> Iterator[Connection]:
    _, target = _target(url, read_s)
    try:
        with open_socket(target) as opened, connect(target, opened) as sql:
            yield sql
    except pymysql.MySQLError as error:
        problem = translated(error)
        if isinstance(problem, Rejected):
            raise Rejected(problem.what, hint=URL_HINT) from error
        raise problem from error
