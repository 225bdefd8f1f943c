"""Connects the MariaDB engine to the configuration and to the checks before a start.

`node/adapter.py` describes the methods, and `node/seeding.py` those for a start from existing data.
The MySQL adapter is a subclass.

`programs` are those that the configuration names. After `primacy upgrade`, a host may have others
for each *series*, or major version, and `installed` returns the ones in use.

A *seed* is existing data from which a new cluster starts. The methods whose names end in `problems`
yield what would keep a node from starting on this host.
"""

import ipaddress
import os
import pwd
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import asdict, fields, replace
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import ClassVar

from primacy.backup.keys import companion
from primacy.config import Config, Problem
from primacy.config.live import NodeMap
from primacy.config.mariadb import BinlogServer
from primacy.engines.api import Engine, ServerState
from primacy.engines.archiving import BackupSource, Restorer
from primacy.engines.installations import read_installations
from primacy.engines.mariadb.accounts import (
    ADMIN,
    MAINTENANCE,
    PASSWORD_VERSIONS,
    login,
    replication_account,
)
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.installation import (
    Version,
    rejected_options,
    server_version,
    version_problem,
)
from primacy.engines.mariadb.option_names import normalised
from primacy.engines.mariadb.seed import check_contents, check_directory, dropped_settings
from primacy.engines.mariadb.settings import PROXY_NETWORKS, MariaDbSettings, Programs, Timing
from primacy.engines.process import SEARCH_PATH
from primacy.engines.programs import server_owner
from primacy.engines.seed import Outbound, Report, copy_tree
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.names import addresses_of
from primacy.node.adapter import HEALTH_SHARE, EngineContext, upgraded_node
from primacy.node.adapters.cache_sizes import buffer_pool_mb
from primacy.node.programs import output_of, start_problem
from primacy.routing.mysql import error_packet
from primacy.routing.refusals import Refusal
from primacy.runtime.tasks import background
from primacy.security.redaction import Redactor
lazy from primacy.cluster.suspects import record_unreplicated
lazy from primacy.engines.mariadb.backup.restorer import MariaDbRestorer
lazy from primacy.engines.mariadb.backup.source import MariaDbBackupSource
lazy from primacy.engines.mariadb.in_place import is_shard
lazy from primacy.engines.mariadb.outbound import find_outbound, isolate
lazy from primacy.verification.statements.restored import judge
lazy from primacy.verification.statements.service import CheckService

WAN_PEER_S = 6.0
"""Logging in to another server with TLS and reading its history takes about ten round trips."""


class MariaDbAdapter:
    """The `EngineAdapter` of MariaDB."""

    server_units: tuple[str, ...] = ("mariadb.service",)
    log_files = ("server.log", "server.cnf")
    settings_class: ClassVar[type[MariaDbSettings]] = MariaDbSettings
    engine_class = "primacy.engines.mariadb.engine:MariaDbEngine"
    check_arguments: ClassVar[tuple[str, ...]] = ("--help", "--verbose")
    """With these, the server checks its options and exits."""

    def section(self, config: Config) -> BinlogServer:
        return config.mariadb

    def programs(self, config: Config) -> Programs:
        return _programs(config)

    def installed(self, config: Config) -> Programs:
        """The programs that this host uses, which an upgrade may have changed."""
        return self.programs_of(config, read_installations(_host_dir(config)).current)

    def programs_of(self, config: Config, series: str) -> Programs:
        """The programs for a series: those that an upgrade has chosen, or the configured ones."""
        if series not in read_installations(_host_dir(config)).directories:
            return self.programs(config)
        return _settings(self, config, upgraded_node(config), secret=b"").programs_of(series)

    def settings(self, config: Config, node: NodeId) -> MariaDbSettings:
        return _settings(self, config, node, secret=config.secret())

    def encode_refusal(self, refusal: Refusal, message: str) -> bytes:
        return error_packet(refusal, message)

    def page(self, config: Config, node: NodeId) -> Path:
        """Return the path of the node's deadline page."""
        return self.settings(config, node).page

    @asynccontextmanager
    async def engine(
        self, config: Config, node: NodeId, context: EngineContext
    ) -> AsyncIterator[Engine]:
        """Create the engine, and serve clones and check statements until the block ends."""
        settings = replace(self.settings(config, node), launcher=context.launcher)
        store, clock, events = context.store, context.clock, context.events
        engine = resolve_name(self.engine_class)(settings, clock, events, store)
        watches = []
        if store is not None:
            engine.checks = CheckService(
                settings,
                engine,
                store,
                clock=clock,
                events=events,
                has_backups=bool(config.backup.url),
                dispute=partial(record_unreplicated, store, clock),
            )
            watches.append(engine.checks.run())
        async with engine.serve(), background(context.events, *watches):
            yield engine

    def url(self, config: Config, *, user: str, is_read: bool) -> str:
        """Always raise `Rejected`, since only the SQLite engine has such a URL."""
        address = config.node(config.members[0]).rw
        name = config.cluster.engine
        raise Rejected(
            f"`primacy sql` works with the SQLite engine, and this cluster runs {name}",
            hint=f"Use its own client: {name} -h {address.host} -P {address.port}. To create the"
            f" first user, run `{name} --socket STATE_DIR/run/db.sock` on the primary's host.",
        )

    def _missing_programs(self, config: Config) -> Iterator[Problem]:
        programs = self.installed(config)
        names = [getattr(programs, each.name) for each in fields(Programs)]
        package_of = dict.fromkeys(names, "mariadb-server")
        package_of |= dict.fromkeys((programs.backup, programs.unpack), "mariadb-backup")
        missing = sorted(each for each in package_of if not is_installed(each))
        if missing:
            packages = " ".join(sorted({package_of[each] for each in missing}))
            rule = (
                f"not found. On Debian: apt-get install --no-install-recommends {packages}."
                f" On RHEL: dnf install {packages}"
            )
            yield Problem("MariaDB's programs", ", ".join(missing), rule)

    def _version_problem(self, version: Version | None) -> str:
        return version_problem(version)

    def version_problems(self, config: Config) -> Iterator[Problem]:
        if is_installed(server := self.installed(config).server):
            owner = server_owner(self.section(config).user)
            version = server_version(server, owner)
            if why := self._version_problem(version) if version else start_problem(server, owner):
                yield Problem(f"{config.cluster.engine}.server", repr(server), why)

    def confined_program(self, config: Config) -> str:
        """Return the server's path, for which there may be an AppArmor profile, or ""."""
        return shutil.which(self.installed(config).server, path=SEARCH_PATH) or ""

    def copy_seed(self, config: Config, source: Path, target: Path, report: Report) -> list[str]:
        """Check and copy an existing data directory, and return warnings about what is lost."""
        check_directory(config.cluster.engine, source)
        variables = self.section(config).variables
        # Only data from `primacy restore` has a companion file.
        warnings = check_contents(source, variables, is_restored=companion(source).exists())
        copy_tree(source, target, report=report)
        dropped = "the old server's option files and binary logs are not taken over"
        if listed := dropped_settings(source):
            dropped += f", including these settings: {Redactor(()).text(', '.join(listed))}"
        if not companion(source).exists():
            dropped += (
                f". `my_print_defaults --mysqld` on its host lists the settings of files elsewhere."
                f" Put what you need, such as sql_mode, in [{config.cluster.engine}.settings]"
            )
        return [*warnings, dropped]

    def find_outbound(self, config: Config, seed: Path, report: Report) -> Outbound:
        """List the ways in which the seed's data could act outside its cluster."""
        return find_outbound(self.restorer(config), seed, report)

    def isolate_seed(self, config: Config, seed: Path, report: Report) -> list[str]:
        """Turn off what would act outside the cluster by itself. There are no notes to return."""
        isolate(self.restorer(config), seed, report)
        return []

    def program_problems(self, config: Config) -> Iterator[Problem]:
        yield from self._missing_programs(config)
        if os.geteuid() == 0:
            section = self.section(config)
            try:
                pwd.getpwnam(section.user)
            except KeyError:
                rule = f"no such user on this host. Create it: useradd --system {section.user}"
                yield Problem(f"{section.section}.user", repr(section.user), rule)

    def data_problems(self, config: Config, node: NodeId) -> Iterator[Problem]:
        """Report a foreign data directory or, if there is none yet, bad settings or versions."""
        key = f"nodes.{node}.state_dir"
        place = config.state_dir(node)
        try:
            state, reason = Directory(_settings(self, config, node, secret=b"")).state()
        except Rejected as error:
            yield Problem(key, repr(str(place)), str(error))
            return
        # Foreign data is data that does not belong to this node of this cluster.
        if state is ServerState.FOREIGN:
            rule = f"{reason}. It is never touched: move it away, or choose another directory"
            yield Problem(key, repr(str(place)), rule)
        elif state is ServerState.ABSENT:
            yield from self.setting_problems(config)
            if not (place / "notes").exists():  # The node has never had data.
                yield from self.version_problems(config)

    def setting_problems(self, config: Config) -> Iterator[Problem]:
        if is_installed(server := self.installed(config).server):
            arguments = (*self.installed(config).server_options, *self.check_arguments)
            section = self.section(config)
            owner = server_owner(section.user)
            for why in rejected_options(server, section.variables, arguments, owner):
                yield Problem(
                    f"{config.cluster.engine}.settings", "", f"the server refuses them: {why}"
                )

    def unix_user(self, config: Config) -> str:
        return self.section(config).user

    def is_shard(self, config: Config, node: NodeId) -> bool:
        return is_shard(self.settings(config, node))

    def in_place_restorer(self, config: Config) -> Restorer:
        return self.restorer(config)

    def backup_source(self, config: Config, node: NodeId) -> BackupSource:
        return MariaDbBackupSource(self.settings(config, node))

    def restorer(self, config: Config | None) -> MariaDbRestorer:
        """Return a restorer with the cluster's programs, or without `config` those on PATH."""
        if config is not None:
            of_series = partial(self.programs_of, config)
            section = self.section(config)
            owner = server_owner(section.user)
            return MariaDbRestorer(
                self.installed(config), of_series, section.variables, owner, judge=judge
            )
        found = {key: shutil.which(name) or name for key, name in asdict(Programs()).items()}
        return MariaDbRestorer(Programs(**found), owner=server_owner("mysql"), judge=judge)

    def versions(self, config: Config) -> list[str]:
        programs, owner = self.installed(config), server_owner(self.section(config).user)
        return [
            f"server {output_of(programs.server, '--version', owner=owner)}",
            f"backup {output_of(programs.backup, '--version', owner=owner)}",
        ]

    def secrets(self, config: Config) -> set[str]:
        """Return the passwords of primacy's accounts, which a diagnostic report must hide."""
        accounts = [ADMIN, MAINTENANCE, *map(replication_account, config.data_nodes)]
        secret = config.secret()
        return {login(secret, name, n).password for name in accounts for n in PASSWORD_VERSIONS}


def mariadb_settings(config: Config, node: NodeId) -> MariaDbSettings:
    return MariaDbAdapter().settings(config, node)


def _settings(
    adapter: MariaDbAdapter, config: Config, node: NodeId, *, secret: bytes
) -> MariaDbSettings:
    """Build a node's settings. Callers that need only paths and programs give an empty `secret`."""
    own = config.node(node)
    data_nodes = config.data_nodes
    mariadb = adapter.section(config)
    network = config.network(node)
    router = network.local(own.database_address).host
    return adapter.settings_class(
        cluster=config.cluster.name,
        node=node,
        server_id=data_nodes.index(node) + 1,
        peers=NodeMap(config, lambda each: each.database_address, data_only=True),
        clone_addresses=NodeMap(config, lambda each: each.clone, data_only=True),
        state_dir=config.state_dir(node),
        seed=config.seed_path,
        first_user=config.first_user_path,
        bind_host="*" if own.listen == "::" else own.listen or own.host,
        network=network,
        delays_s=NodeMap(config, lambda each: each.delay_s, data_only=True),
        port=own.database_port,
        cluster_secret=secret,
        unix_user=mariadb.user,
        programs=adapter.programs(config),
        binlog_format=mariadb.binlog_format.upper(),
        clone_from_primary_mb_s=mariadb.clone_mb_s,
        buffer_pool_bytes=buffer_pool_mb(config, node, mariadb) << 20,
        proxy_networks=tuple(dict.fromkeys((*PROXY_NETWORKS, *_networks_of(router)))),
        direct_clients=tuple(config.router.direct_clients),
        further=mariadb.variables | {normalised(key): str(it) for key, it in own.settings.items()},
        timing=Timing(
            health_s=min(Timing().health_s, HEALTH_SHARE * config.lease_ttl_s),
            peer_s=WAN_PEER_S if config.cluster.profile == "wan" else Timing().peer_s,
        ),
    )


def _host_dir(config: Config) -> Path:
    return config.state_dir(upgraded_node(config))


def _networks_of(host: str) -> list[str]:
    """Return the addresses from which the local router connects to the server.

    An unresolvable name gives none. The preflight check reports it, since it cannot be bound
    either.
    """
    try:
        found = addresses_of(host)
    except OSError:
        return []
    addresses = set(map(ipaddress.ip_address, found))
    return [f"{each}/{each.max_prefixlen}" for each in sorted(addresses, key=str)]


def _programs(config: Config) -> Programs:
    mariadb = config.mariadb
    beside_backup = str(Path(mariadb.backup).parent / "mbstream")
    return Programs(
        server=mariadb.server,
        install=mariadb.install_db,
        backup=mariadb.backup,
        unpack=beside_backup if is_installed(beside_backup) else "mbstream",
        binlog=mariadb.binlog,
        client=mariadb.client,
    )


def is_installed(program: str) -> bool:
    """Return whether the engine would find this program, given by name or by path."""
    return shutil.which(program, path=SEARCH_PATH) is not None
