"""The adapter of the PostgreSQL engine: its settings, programs and host checks.

`node/adapter.py` describes the methods, and `node/seeding.py` those for a start from existing data.

A *seed* is existing data from which a new cluster starts. The methods whose names end in `problems`
yield what would keep a node from starting on this host.
"""

import os
import re
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from primacy.backup.keys import companion
from primacy.config import Config, Problem, is_loopback
from primacy.config.live import NodeMap
from primacy.config.postgresql import Settings
from primacy.engines.api import Engine, ServerState
from primacy.engines.archiving import BackupSource, Restorer
from primacy.engines.directory import MARK_NAME
from primacy.engines.installations import program_version
from primacy.engines.postgresql.config_file import (
    is_managed,
    left_out,
    overrides,
    render_parameters,
)
from primacy.engines.postgresql.parameters import ANALYTICS_DELAY_S, DEFAULTS, PRELOAD
from primacy.engines.postgresql.programs import (
    bin_dir_of,
    chosen_bin_dir,
    version_problem,
    version_warnings,
)
from primacy.engines.postgresql.seed import copy_seed, has_stricter_rules, take_over_settings
from primacy.engines.postgresql.settings import (
    AGENT_ROLE,
    PASSWORD_VERSIONS,
    PostgresSettings,
    node_role,
)
from primacy.engines.programs import run_briefly, server_owner
from primacy.engines.seed import Outbound, Report, ResultsDiffer
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.node.adapter import HEALTH_SHARE, EngineContext, upgraded_node
from primacy.node.adapters.cache_sizes import postgresql_caches
from primacy.node.programs import output_of, start_problem
from primacy.routing.postgresql import error_response
from primacy.routing.refusals import Refusal
from primacy.security.redaction import shown_setting
lazy from primacy.engines.postgresql.backup.restorer import PostgresRestorer
lazy from primacy.engines.postgresql.backup.source import PostgresBackupSource
lazy from primacy.engines.postgresql.engine import PostgresEngine
lazy from primacy.engines.postgresql.in_place import is_shard
lazy from primacy.engines.postgresql.outbound import ARCHIVING, find_outbound, isolate
lazy from primacy.engines.postgresql.risks import file_warnings

SENDERS_PER_NODE = 2
_CONTROL_BYTES = 8192
"""The size of `pg_control`."""
# The messages of a failed check of the settings that do not tell its cause.
_SAYS_NOTHING = re.compile(r"postgresql\.auto\.conf|contains errors|is shut down")


class PostgresAdapter:
    """Implements `EngineAdapter` for PostgreSQL."""

    server_units = ("postgresql.service",)
    log_files = ("postgresql.conf", "pg_hba.conf")

    def encode_refusal(self, refusal: Refusal, message: str) -> bytes:
        return error_response(refusal, message)

    def page(self, config: Config, node: NodeId) -> Path:
        """Return the path of the node's deadline page."""
        return _without_credentials(config, node).page

    @asynccontextmanager
    async def engine(
        self, config: Config, node: NodeId, context: EngineContext
    ) -> AsyncIterator[Engine]:
        settings = replace(postgres_settings(config, node), launcher=context.launcher)
        engine = PostgresEngine(settings, context.clock, context.events)
        async with engine.serve():
            yield engine

    def url(self, config: Config, *, user: str, is_read: bool) -> str:
        """Always raise `Rejected`, since only the SQLite engine has such a URL."""
        node = config.node(config.members[0])
        address = node.ro if is_read else node.rw
        raise Rejected(
            "`primacy sql` works only with the SQLite engine",
            hint=f"Use PostgreSQL's client: psql -h {address.host} -p {address.port}",
        )

    def copy_seed(self, config: Config, source: Path, target: Path, report: Report) -> list[str]:
        """Copy an existing data directory, and return warnings about its settings and files."""
        copy_seed(source, target, report)
        warnings = [
            "postgresql.conf and pg_hba.conf are not taken over. Put what you need in"
            " [postgresql.settings] and postgresql.hba in primacy.toml"
        ]
        settings = _without_credentials(config, config.data_nodes[0])
        # Restored data has a companion file, and a node's data has a mark beside it.
        is_foreign = not (companion(source).exists() or source.with_name(MARK_NAME).exists())
        if is_foreign:
            # A cluster's own data never ran with the postgresql.conf that it contains.
            warnings = [take_over_settings(settings, source, target, shown_setting)]
        found = overrides(target)
        undone = left_out(settings, found)
        others = [name for name in found if not ARCHIVING.fullmatch(name) and name not in undone]
        if kept := [name for name in others if not is_managed(settings, name)]:
            warnings.append(f"these settings of ALTER SYSTEM stay in effect: {', '.join(kept)}")
        warnings += file_warnings(target) + version_warnings(settings, target)
        if is_foreign and has_stricter_rules(source, clients := admitted_by_default(config)):
            raise ResultsDiffer(
                "the cluster would admit every role with a password to every database from"
                f" {', '.join(clients)}, which the source's pg_hba.conf does not",
                warnings=warnings,
                hint="Give `up` your rules with --set postgresql.hba=RULES. Or add"
                " --accept-differences, and write postgresql.hba and router.allow before the"
                " first node starts.",
            )
        return warnings

    def find_outbound(self, config: Config, seed: Path, report: Report) -> Outbound:
        """List the ways in which the seed's data could act outside its cluster."""
        return find_outbound(_of_this_host(config), seed, report)

    def isolate_seed(self, config: Config, seed: Path, report: Report) -> list[str]:
        """Turn off what would act outside the cluster by itself, and return notes on that."""
        return isolate(_of_this_host(config), seed, report)

    def program_problems(self, config: Config) -> Iterator[Problem]:
        settings = _of_this_host(config)
        try:
            bin_dir_of(settings)
            owner = settings.owner
        except Rejected as error:
            yield Problem("postgresql", "", str(error))
            return
        if owner is not None and owner[0] == 0:
            yield Problem("postgresql.user", repr(settings.unix_user), "must not be root")

    def version_problems(self, config: Config) -> Iterator[Problem]:
        if any(self.program_problems(config)):
            return
        server = bin_dir_of(_of_this_host(config)) / "postgres"
        owner = server_owner(config.postgresql.user)
        version = program_version(server, owner)
        if why := version_problem(version) if version else start_problem(str(server), owner):
            yield Problem("postgresql", "", f"{server}: {why}")

    def confined_program(self, config: Config) -> str:
        """Return "", since PostgreSQL's packages have no AppArmor profile."""
        return ""

    def setting_problems(self, config: Config) -> Iterator[Problem]:
        """Check the parameters, with the server program too if it is installed on this host."""
        settings = replace(_of_this_host(config), parameters=config.postgresql.settings)
        for name in left_out(settings, settings.parameters):
            rule = (
                "would hide interrupted commits from the reply gate. Remove it, and read the"
                " server's log with `primacy logs`. To accept that a failover can lose a"
                ' confirmed retry, set router.interrupted_commits = "allow"'
            )
            yield Problem(f"postgresql.settings.{name}", repr(settings.parameters[name]), rule)
        needed = SENDERS_PER_NODE * (len(config.data_nodes) - 1)
        if (senders := int(settings.parameters.get("max_wal_senders", needed))) < needed:
            rule = f"the replicas and their copies need {needed}"
            yield Problem("postgresql.settings.max_wal_senders", str(senders), rule)
        if not settings.parameters or any(self.program_problems(config)):
            return
        if not (reason := _refusal(settings, settings.parameters)):
            return
        # The server may stop at the first mistake, so ask about each parameter alone.
        reasons = {key: _refusal(settings, {key: it}) for key, it in settings.parameters.items()}
        for name in filter(reasons.get, reasons):
            value = repr(settings.parameters[name])
            yield Problem(f"postgresql.settings.{name}", value, reasons[name])
        if not any(reasons.values()):
            yield Problem("postgresql.settings", "", reason)

    def data_problems(self, config: Config, node: NodeId) -> Iterator[Problem]:
        state, reason = _without_credentials(config, node).data_directory().state()
        # Foreign data is data that does not belong to this node of this cluster.
        if state is ServerState.FOREIGN:
            rule = f"{reason}. Move it away or choose another directory"
            yield Problem(f"nodes.{node}.state_dir", repr(str(config.state_dir(node))), rule)
        elif state is ServerState.ABSENT:
            yield from self.version_problems(config)

    def unix_user(self, config: Config) -> str:
        return config.postgresql.user

    def is_shard(self, config: Config, node: NodeId) -> bool:
        return is_shard(_without_credentials(config, node))

    def in_place_restorer(self, config: Config) -> Restorer:
        return self.restorer(config)

    def backup_source(self, config: Config, node: NodeId) -> BackupSource:
        return PostgresBackupSource(
            _without_credentials(config, node), lambda: postgres_settings(config, node)
        )

    def restorer(self, config: Config | None) -> Restorer:
        if config is None:
            return PostgresRestorer()
        settings = _of_this_host(config)
        chosen = partial(chosen_bin_dir, settings)
        return PostgresRestorer(settings.bin_dir, settings.unix_user, chosen, settings.parameters)

    def versions(self, config: Config) -> list[str]:
        try:
            programs = bin_dir_of(_of_this_host(config))
        except Rejected as error:
            return [error.what]
        owner = server_owner(config.postgresql.user)
        return [f"server {output_of(str(programs / 'postgres'), '--version', owner=owner)}"]

    def secrets(self, config: Config) -> set[str]:
        """Return the passwords and other secrets that a diagnostic report must hide."""
        settings = replace(
            _without_credentials(config, config.data_nodes[0]), secret=config.secret()
        )
        roles = (AGENT_ROLE, *map(node_role, config.data_nodes))
        # Access rules can have secrets in options such as ldapbindpasswd and radiussecrets.
        in_rules = re.findall(r'(?:passwd|secrets)=("[^"]+"|\S+)', "\n".join(settings.hba))
        own = (settings.password(role, version) for role in roles for version in PASSWORD_VERSIONS)
        return {*own, *(each.strip('"') for each in in_rules)}


def admitted_by_default(config: Config) -> list[str]:
    """Return the networks from which any password admits, or none if the file has its own rules."""
    if "hba" in config.postgresql.model_fields_set:
        return []
    if all(is_loopback(each.listen or each.host) for each in config.nodes.values()):
        return ["127.0.0.1"]
    return ["0.0.0.0/0"] if config.router.allow is None else config.router.allow or ["127.0.0.1"]


def postgres_settings(config: Config, node: NodeId) -> PostgresSettings:
    settings = _without_credentials(config, node)
    return replace(settings, secret=config.secret(), network=config.network(node))


def _refusal(settings: PostgresSettings, parameters: Mapping[str, object]) -> str:
    """Return why the server would not start with these parameters, or ""."""
    with tempfile.TemporaryDirectory() as folder:
        text = render_parameters({**DEFAULTS, **parameters})
        Path(folder, "postgresql.conf").write_text(text, encoding="utf-8")
        # `postgres -C NAME` checks the file and prints one setting. To compute `shared_memory_size`
        # it must also load the preloaded libraries, and compare the limits with each other.
        is_thorough = parameters.keys() & {PRELOAD, "max_connections"}
        has_data = is_thorough and _copy_control_files(settings, Path(folder))
        asked = "shared_memory_size" if has_data else "port"
        if owner := settings.owner:
            for path in (*Path(folder).rglob("*"), Path(folder)):
                os.chown(path, *owner)
        program = str(bin_dir_of(settings) / "postgres")
        done = run_briefly([program, "-C", asked, "-D", folder], owner=owner)
    # Take REASON from each line such as `FATAL:  REASON in file "..." line 3`.
    found = re.findall(r"(?:LOG|HINT|FATAL): +(.*?)(?: in file .*)?$", done.stderr, re.M)
    reasons = "; ".join(each for each in found if not _SAYS_NOTHING.search(each))
    return (reasons or done.stderr.strip() or "the server has failed") if done.returncode else ""


def _copy_control_files(settings: PostgresSettings, folder: Path) -> bool:
    """Copy the files that `postgres -C` needs to load libraries. Return whether that worked.

    The copies are handed to the server's user, so a file of another owner is not copied.
    """
    (folder / "global").mkdir()
    with suppress(OSError):
        for name in ("PG_VERSION", "global/pg_control"):
            with (settings.layout.pgdata / name).open("rb") as file:
                if settings.owner and os.fstat(file.fileno()).st_uid != settings.owner[0]:
                    return False
                (folder / name).write_bytes(file.read(_CONTROL_BYTES))
        return True
    return False


def _of_this_host(config: Config) -> PostgresSettings:
    """Return the settings of a data node, preferably one with upgraded programs here."""
    return _without_credentials(config, upgraded_node(config))


def _parameters(config: Config, node: NodeId) -> Settings:
    """Return the shared settings, adapted to the node's purpose and then by its own."""
    own, shared = config.node(node), config.postgresql.settings
    if own.purpose == "analytics":
        delays = (f"max_standby_{source}_delay" for source in ("streaming", "archive"))
        shared = dict.fromkeys(delays, f"{ANALYTICS_DELAY_S}s") | shared
        shared["hot_standby_feedback"] = False  # Its queries would hold back the primary's vacuum.
    return shared | own.settings


def _without_credentials(config: Config, node: NodeId) -> PostgresSettings:
    """Return a node's settings without reading the cluster's secret or its TLS settings."""
    section = config.postgresql
    return PostgresSettings(
        cluster=config.cluster.name,
        node=node,
        peers=NodeMap(config, lambda each: each.database_address, data_only=True),
        upstreams=NodeMap(config, lambda each: each.upstream, data_only=True),
        delays_s=NodeMap(config, lambda each: each.delay_s, data_only=True),
        state_dir=config.state_dir(node),
        seed=config.seed_path,
        first_user=config.first_user_path,
        secret=b"",
        bin_dir=section.bin_dir and str(config.directory / section.bin_dir),
        version=int(config.cluster.server_version or 0),
        unix_user=section.user,
        superuser=section.superuser,
        initdb_options=section.initdb_options,
        parameters=_parameters(config, node),
        cache_sizes=postgresql_caches(config, node),
        hba=section.hba,
        direct_clients=config.router.direct_clients,
        clone_mb_s=section.clone_mb_s,
        marks_all_slots=section.failover_slots == "all",
        has_reply_gate=config.has_reply_gate,
        keeps_readers=bool(config.node(node).purpose),
        health_s=HEALTH_SHARE * config.lease_ttl_s,
    )
