"""The adapter of the SQLite engine: its settings, users file and host checks.

`node/adapter.py` describes the methods. The server is a part of primacy, so it has no unit, program
version or AppArmor profile of its own to check.
"""

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import quote, urlencode

import apsw

from primacy.config import Config, Problem
from primacy.config.live import NodeMap
from primacy.engines.api import Engine, ServerState
from primacy.engines.seed import Report
from primacy.engines.sqlite.functions import register_functions
from primacy.engines.sqlite.privileges import account_for
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.settings import SqliteSettings, Timing
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.sqlite.users import users_in
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.network import Network
from primacy.node.adapter import HEALTH_SHARE, EngineContext
from primacy.routing.refusals import Refusal
from primacy.telemetry import Event
lazy from primacy.driver.target import SCHEME
lazy from primacy.engines.archiving import BackupSource, Restorer
lazy from primacy.engines.sqlite.backup.restorer import SqliteRestorer
lazy from primacy.engines.sqlite.backup.source import SqliteSource
lazy from primacy.engines.sqlite.directory import Directory
lazy from primacy.engines.sqlite.engine import SqliteEngine
lazy from primacy.engines.sqlite.in_place import InPlaceRestorer, is_shard
lazy from primacy.engines.sqlite.storage.importing import import_file
lazy from primacy.multiprimary.lineage import prepare_epoch
lazy from primacy.routing.sqlprotocol import failure_frame
lazy from primacy.security.inspection import is_valid

LIBRARY_MIN = (3, 50)
"""The oldest SQLite release with which the storage layer is tested."""

NEEDED_OPTION = "ENABLE_PREUPDATE_HOOK"
"""The compile option needed to capture row changes."""


class SqliteAdapter:
    """Implements `EngineAdapter` for SQLite."""

    server_units = ()
    log_files = ("server.json",)

    def encode_refusal(self, refusal: Refusal, message: str) -> bytes:
        return failure_frame(refusal, message)

    def page(self, config: Config, node: NodeId) -> Path:
        """Return the path of the node's deadline page."""
        return sqlite_settings(config, node).page

    @asynccontextmanager
    async def engine(
        self, config: Config, node: NodeId, context: EngineContext
    ) -> AsyncIterator[Engine]:
        """Create the node's engine, and serve clone requests until the context exits."""
        settings = replace(sqlite_settings(config, node), launcher=context.launcher)
        engine = SqliteEngine(settings, context.clock, context.events)
        if context.store is not None:
            # A linked site has to learn before each epoch whether it may have lost writes.
            engine.before_epoch = partial(
                prepare_epoch, context.store, config.cluster.id, node, settings.state_dir
            )
        if os.geteuid() == 0 and settings.account is None:
            context.events(Event("server-runs-as-root", {"node": node, "setting": "sqlite.user"}))
        async with engine.serve(), AsyncExitStack() as stack:
            if (files := settings.tls_files) is not None:
                tasks = await stack.enter_async_context(asyncio.TaskGroup())
                # Keep the server's own copies of the certificates up to date.
                copying = files.keep_current(None, context.clock, context.events)
                stack.callback(tasks.create_task(copying).cancel)
            yield engine

    def url(self, config: Config, *, user: str, is_read: bool) -> str:
        """Return a URL that lists all routers. Without a user, it logs in by certificate."""
        nodes = [config.node(name) for name in config.members]
        addresses = ",".join(str(each.ro if is_read else each.rw) for each in nodes)
        login = f"{quote(user, safe='')}@" if user else ""
        options = {"target": "replica" if is_read else ""}
        if (tls := config.admin_tls()) is not None:
            options["tls_ca"] = tls.ca_file
            options |= {} if user else {"tls_cert": tls.cert_file, "tls_key": tls.key_file}
        query = urlencode({key: value for key, value in options.items() if value}, safe="/")
        target = f"?{query}" if query else ""
        return f"{SCHEME}://{login}{addresses}/{config.sqlite.database}{target}"

    def copy_seed(self, config: Config, source: Path, target: Path, report: Report) -> list[str]:
        """Import the database file `source` as the initial data of a new cluster."""
        settings = _settings(config, config.data_nodes[0], secret=b"")
        return import_file(source, target, settings.storage, report)

    def is_shard(self, config: Config, node: NodeId) -> bool:
        return is_shard(sqlite_settings(config, node))

    def in_place_restorer(self, config: Config) -> Restorer:
        return InPlaceRestorer(_settings(config, config.data_nodes[0], secret=b"").storage)

    def backup_source(self, config: Config, node: NodeId) -> BackupSource:
        return SqliteSource(sqlite_settings(config, node))

    def restorer(self, config: Config | None) -> Restorer:
        if config is None:
            return SqliteRestorer(StorageSettings())
        return SqliteRestorer(_settings(config, config.data_nodes[0], secret=b"").storage)

    def program_problems(self, config: Config) -> Iterator[Problem]:
        """Report an unsuitable SQLite library, and functions or extensions that do not load."""
        yield from library_problems(apsw.sqlitelibversion(), apsw.compile_options)
        try:
            with closing(apsw.Connection(":memory:")) as scratch:
                register_functions(scratch, config.sql_functions, config.sql_extensions)
        except Rejected as error:
            yield Problem("sqlite.functions or sqlite.extensions", "an entry", error.what)

    def version_problems(self, config: Config) -> Iterator[Problem]:
        return iter(())

    def confined_program(self, config: Config) -> str:
        return ""

    def data_problems(self, config: Config, node: NodeId) -> Iterator[Problem]:
        """Report a state directory with foreign data, and an unusable users file."""
        yield from _directory_problems(config, node)
        if config.users_path is not None:
            yield from users_problems(config.users_path)

    def unix_user(self, config: Config) -> str:
        """Return no user, so that the check of the server's access to its files is skipped."""
        return ""

    def versions(self, config: Config) -> list[str]:
        return [f"sqlite {apsw.sqlitelibversion()}", f"apsw {apsw.apswversion()}"]

    def secrets(self, config: Config) -> set[str]:
        """Return the password verifiers, which are enough to impersonate the server."""
        try:
            users = {} if config.users_path is None else users_in(config.users_path)
        except OSError, Rejected:
            return set()  # The server cannot have started with this file either.
        return {str(verifier) for verifier in users.values()}


def export_settings(config: Config) -> SqliteSettings:
    """The settings with which a command on this host downloads a copy of the database.

    It uses a node's certificate or the administrator's, whichever this host has. The nodes'
    certificates in the administrator's directory are not renewed, so they may have become invalid.
    """
    settings = sqlite_settings(config, config.data_nodes[0])
    if settings.network.client_tls is None:
        return settings
    tls = next(filter(is_valid, map(config.node_tls, config.members)), config.admin_tls())
    return replace(settings, network=Network(mode=config.tls.mode, tls=tls))


def sqlite_settings(config: Config, node: NodeId) -> SqliteSettings:
    return _settings(config, node, secret=config.secret())


def _settings(config: Config, node: NodeId, *, secret: bytes) -> SqliteSettings:
    """Build a node's settings. Callers that connect to no node give an empty `secret`."""
    sqlite = config.sqlite
    return SqliteSettings(
        cluster=config.cluster.name,
        node=node,
        addresses=NodeMap(config, lambda each: each.database_address, data_only=True),
        pull_addresses=NodeMap(config, lambda each: each.pull, data_only=True),
        clone_addresses=NodeMap(config, lambda each: each.clone, data_only=True),
        state_dir=config.state_dir(node),
        seed=config.seed_path,
        cluster_secret=secret,
        database=sqlite.database,
        logging=Logging(sqlite.logging),
        functions=config.sql_functions,
        extensions=config.sql_extensions,
        limits=Limits(
            connections_max=sqlite.connections_max,
            readers=sqlite.readers,
            transaction_idle_s=sqlite.if_set("transaction_idle_s"),
            transaction_total_s=sqlite.if_set("transaction_total_s"),
            read_idle_s=sqlite.read_idle_s,
            read_total_s=sqlite.read_total_s,
            statement_s=sqlite.statement_s,
            requests_keep_s=sqlite.idempotency_keep_s,
            transaction_bytes_max=sqlite.transaction_max_mb << 20,
            log_keep_bytes=sqlite.log_keep_mb << 20,
            reserve_bytes=sqlite.reserve_mb << 20,
        ),
        delays_s=NodeMap(config, lambda each: each.delay_s, data_only=True),
        users_path=config.users_path,
        network=config.network(node),
        account=account_for(sqlite.user, config.state_dir(node)),
        clone_from_primary_mb_s=sqlite.clone_mb_s,
        timing=Timing(health_s=min(Timing().health_s, HEALTH_SHARE * config.lease_ttl_s)),
    )


def library_problems(version: str, options: tuple[str, ...]) -> Iterator[Problem]:
    """Check the version and compile options of the SQLite library bundled with apsw."""
    major_and_minor = tuple(int(each) for each in version.split(".")[:2])
    if major_and_minor < LIBRARY_MIN:
        minimum = ".".join(map(str, LIBRARY_MIN))
        rule = f"at least {minimum} is needed: pip install --upgrade apsw"
        yield Problem("apsw's SQLite library", version, rule)
    if NEEDED_OPTION not in options:
        rule = f"was built without {NEEDED_OPTION}: install an official apsw wheel"
        yield Problem("apsw's SQLite library", version, rule)


def users_problems(path: Path) -> Iterator[Problem]:
    key = "sqlite.users_file"
    shown = repr(str(path))
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        users = users_in(path)
    except OSError as error:
        rule = (
            f"{error.strerror}. Create entries with `primacy sql --new-user`, and copy the file to"
            " every host"
        )
        yield Problem(key, shown, rule)
        return
    except Rejected as error:
        yield Problem(key, shown, f"{error.what}. {error.hint}")
        return
    if mode & 0o077:
        yield Problem(key, shown, f"others may read it (mode {mode:04o}). Run: chmod 600 {path}")
    if not users:
        yield Problem(key, shown, "names no user, so no client could connect")


def _directory_problems(config: Config, node: NodeId) -> Iterator[Problem]:
    key = f"nodes.{node}.state_dir"
    shown = repr(str(config.state_dir(node)))
    try:
        settings = _settings(config, node, secret=b"")
    except Rejected as error:
        yield Problem(key, shown, str(error))
        return
    directory = Directory(
        settings.layout, cluster=settings.cluster, node=node, database=settings.database
    )
    state, reason = directory.state()
    # Foreign data is data that does not belong to this node of this cluster.
    if state is ServerState.FOREIGN:
        rule = f"{reason}. It is never touched: move it away, or choose another directory"
        yield Problem(key, shown, rule)
