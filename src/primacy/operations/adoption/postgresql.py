"""Adoption of a PostgreSQL server by physical replication.

Adoption moves a running server, the *source*, into a new cluster. Each node runs a standby of it
until the *cutover*, which ends the source's writes. `api.py` describes the methods.

Any session can override `default_transaction_read_only`, so the cutover shuts the source down. A
clean shutdown sends all WAL to the standbys, and a copy is complete when the last record that it
has replayed is the shutdown checkpoint.

To *fence* the source is thus to stop it. A `Finding` is a difference from what the cluster needs,
which blocks the adoption unless `is_blocking` is false. A node's copy lives in its `incoming`
directory until `install` makes it the node's data.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psycopg
from psycopg import pq

from primacy.clock import Clock
from primacy.config import Config
from primacy.engines.directory import Mark, new_incarnation
from primacy.engines.postgresql import catalog, driver, initial_settings, risks
from primacy.engines.postgresql.config_file import (
    Role,
    conninfo,
    remove_overrides,
    render_parameters,
    render_passfile,
    write_files,
    write_owned,
)
from primacy.engines.postgresql.connection import PINNED_NAMES
from primacy.engines.postgresql.hba import parse_rules
from primacy.engines.postgresql.parameters import (
    DEFAULTS,
    RESERVED,
    STANDBY_MINIMUMS,
    hides_warning,
)
from primacy.engines.postgresql.programs import VERSION_MIN, Programs, data_version, find_bin_dir
from primacy.engines.postgresql.seed import remove_epoch_comments
from primacy.engines.postgresql.server import START_S, Server
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.source_access import LOGINS, newly_admitted
from primacy.engines.postgresql.timelines import History
from primacy.engines.postgresql.wal import Wal
from primacy.engines.postgresql.wal_tail import WalTail
from primacy.engines.programs import server_owner
from primacy.engines.seed import Report
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Incarnation, NodeId
from primacy.net.keepalive import (
    libpq_keepalive,
)
from primacy.node.adapters.postgresql import admitted_by_default, postgres_settings
from primacy.node.programs import output_of
from primacy.operations.adoption.api import Finding, Replica, Source, SourceUrl, about
from primacy.runtime.threads import to_its_end

POLL_S = 0.02
_CONFIGURED_PATH = "FROM pg_file_settings WHERE lower(name) = 'search_path' AND applied"
"""The server's `search_path` is read from its files, because this session sets its own."""
_CHANGED_SETTINGS = (
    "SELECT name || '=' || current_setting(name) FROM pg_settings WHERE setting <> boot_val"
    " AND source IN ('configuration file', 'command line') AND name !~ '^(log_|ssl_)'"
    f" UNION ALL SELECT name || '=' || setting {_CONFIGURED_PATH}"
)
_OVERRIDDEN_SETTINGS = (
    "SELECT lower(name) FROM pg_settings WHERE sourcefile ~ 'auto.conf$'"
    f" UNION ALL SELECT lower(name) {_CONFIGURED_PATH} AND sourcefile ~ 'auto.conf$'"
)
_SERVER_WIDE_SETTINGS = """
SELECT lower(name) || '=' || setting FROM (
  SELECT name, setting, seqno FROM pg_file_settings
  WHERE error IS NULL AND sourcefile !~ 'auto.conf$'
  UNION ALL SELECT name, setting, NULL FROM pg_settings WHERE source = 'command line') AS given
ORDER BY seqno"""
"""A later row overrides an earlier one. The settings of ALTER SYSTEM are copied with the data."""
_REPLICAS = """
SELECT format('%s at %s', application_name, coalesce(host(client_addr), 'a local socket'))
FROM pg_stat_replication WHERE state <> 'backup' AND pid NOT IN (
  SELECT active_pid FROM pg_replication_slots
  WHERE active AND (slot_type = 'logical' OR temporary OR slot_name ~ '^primacy_adopt_'))
UNION SELECT format('the absent user of the slot %s', slot_name) FROM pg_replication_slots
WHERE slot_type = 'physical' AND NOT active AND slot_name !~ '^primacy_adopt_'
UNION SELECT 'any other member of its Patroni cluster'
WHERE (pg_stat_file('patroni.dynamic.json', true)).size IS NOT NULL
ORDER BY 1"""
"""Lists the source's standbys. One that is down is known only from its slot, or from Patroni."""
_CLIENTS_OF_ROLE = """
SELECT DISTINCT host(client_addr) FROM pg_stat_activity
WHERE usename = %s AND backend_type = 'client backend' AND client_addr IS NOT NULL
  AND application_name <> 'primacy adopt'"""
# Whether the last record replayed is a shutdown checkpoint at or after the given position. Only a
# shutdown checkpoint has no active transaction id. The 200 bytes allow for its own record.
_AT_SHUTDOWN = (
    "SELECT oldest_active_xid::text = '0' AND redo_lsn = checkpoint_lsn AND redo_lsn >= %s::pg_lsn"
    " AND pg_last_wal_replay_lsn() - checkpoint_lsn < 200 FROM pg_control_checkpoint()"
)


def _login(url: SourceUrl, **changes: str) -> str:
    return conninfo(_parameters(url, **changes))


def _parameters(url: SourceUrl, **changes: str) -> dict[str, str]:
    login = {"host": url.host, "port": str(url.port), "user": url.user, "password": url.password}
    if url.ca_file:
        login |= {"sslmode": "verify-full", "sslrootcert": url.ca_file}
    login |= {"dbname": "postgres", "connect_timeout": "10", "application_name": "primacy adopt"}
    login |= libpq_keepalive()
    return login | changes


def _slot(settings: PostgresSettings) -> str:
    """Return the name of the node's replication slot on the source.

    The suffix is a hash of the cluster's secret and the node's name, for which the function that
    derives passwords is reused. So it is unique to this node of this cluster, and of fixed length.
    """
    return f"primacy_adopt_{settings.password(f'slot {settings.node}', 1)[:16]}"


class PostgresSource(Source):
    """A primary that keeps WAL for the copies in one replication slot for each node."""

    fenced_state = "stopped"
    _stop_command: tuple[str, ...] = ()

    @contextmanager
    def _connected(self, database: str = "") -> Iterator[psycopg.Connection]:
        """Connect to `database`, or without one to `postgres`, for the catalogs that all share."""
        name = database or "postgres"
        # `PINNED_NAMES` fixes the search path and the role, so that a database's owner cannot put
        # other functions in the place of built-in ones.
        login = _parameters(self.url, dbname=name, client_encoding="UTF8", options=PINNED_NAMES)
        try:
            with driver.connect_blocking(login, is_for_shared=not database) as connection:
                yield connection
        except psycopg.Error as error:
            raise Unavailable(
                f"{self.url}: {' '.join(str(error).split())}",
                hint="Check that the source is running and accepts this login.",
            ) from error

    def _column(self, query: str, *values: object, database: str = "") -> list[str]:
        """Run a query on the source, and return its first column as text."""
        with self._connected(database) as connection:
            return [str(row[0]) for row in connection.execute(query.encode(), values or None)]

    def identity(self) -> str:
        return self._column("SELECT system_identifier FROM pg_control_system()")[0]

    def size_bytes(self) -> int:
        return int(self._column("SELECT sum(pg_database_size(oid)) FROM pg_database")[0])

    def position(self) -> str:
        return self._column("SELECT pg_current_wal_flush_lsn()")[0]

    def replicas(self) -> list[str]:
        """Describe the source's other standbys, without the cluster's nodes."""
        return self._column(_REPLICAS)

    def findings(self) -> Iterator[Finding]:
        section = self.config.postgresql
        programs = find_bin_dir(section.bin_dir and str(self.config.directory / section.bin_dir))
        installed = re.findall(r"\d+", output_of(str(programs / "postgres"), "--version"))[:1]
        version = int(self._column("SHOW server_version_num")[0]) // 10_000
        if version < VERSION_MIN:
            yield Finding(f"the source is version {version}", f"Upgrade to {VERSION_MIN} or later.")
        elif installed != [str(version)]:
            remedy = f"Set postgresql.bin_dir to the programs of version {version}."
            yield Finding(f"{programs} has another major version than the source", remedy)
        elif self._column("SHOW is_superuser") != ["on"]:
            remedy = (
                "Log in as a superuser. If there is none, as on a managed service, move the data"
                " with `primacy import`, as in docs/manual/from-postgresql.md."
            )
            yield Finding(f"{self.url.user} is not a superuser", remedy)
        else:
            yield from self._server_findings()
            yield from self._access_findings()
            yield from self._data_findings()

    def _server_findings(self) -> Iterator[Finding]:
        section = self.config.postgresql
        count = len(self.config.data_nodes)
        if self._column("SELECT 1 WHERE pg_is_in_recovery()"):
            yield Finding("the source is a standby", "Adopt its primary.")
        if self._column("SELECT 1 WHERE current_setting('primacy.node', true) <> ''"):
            yield Finding("the source belongs to a primacy cluster", "Use `primacy node add`.")
        query = "SELECT count(*) FROM pg_replication_slots WHERE slot_name !~ '^primacy_adopt_'"
        # The existing slots, one for each node, and one for pg_basebackup.
        needed = int(self._column(query)[0]) + count + 1
        for name in ("max_wal_senders", "max_replication_slots"):
            if int(self._column(f"SHOW {name}")[0]) < needed:
                remedy = f"Raise it to {needed}, with wal_level = replica, and restart the source."
                yield Finding(f"{name} is too low", remedy)
        try:
            psycopg.connect(_login(self.url, replication="true")).close()
        except psycopg.Error as error:
            remedy = "Allow this user and every node in a `host replication` line of pg_hba.conf."
            yield Finding(f"replication is refused: {' '.join(str(error).split())}", remedy)
        query = "SELECT rolname FROM pg_roles WHERE rolsuper AND rolcanlogin ORDER BY oid"
        if section.superuser not in (superusers := self._column(query)):
            remedy = f"Set postgresql.superuser = {json.dumps(superusers[0])}."
            yield Finding(f"the source has no superuser {section.superuser}", remedy)
        # `changed` maps each setting that the source has changed to its `name=value`. Those that
        # the cluster's configuration sets, or that primacy reserves for itself, need no warning.
        changed = {each.partition("=")[0].lower(): each for each in self._column(_CHANGED_SETTINGS)}
        names = changed.keys() - {name.lower() for name in section.settings}
        names = {name for name in names if not RESERVED.fullmatch(name)}
        # Of the rest, those of ALTER SYSTEM are kept, because postgresql.auto.conf is copied with
        # the data. primacy writes its own configuration file, with only those that decide results.
        kept = names.intersection(self._column(_OVERRIDDEN_SETTINGS))
        hiding = {name for name in kept if hides_warning(*changed[name].split("=", 1))}
        kept -= hiding if self.config.has_reply_gate else set()
        if kept:
            yield Finding(
                "these settings of ALTER SYSTEM stay in effect on all nodes: "
                + "; ".join(changed[name] for name in sorted(kept)),
                "Reset those that you do not want, or override them in postgresql.settings.",
                is_blocking=False,
            )
        if self._column("SHOW ssl") == ["on"] and self.config.tls.mode == "off":
            yield Finding(
                "the source has ssl on, but the cluster does not, so sslmode=require will fail",
                "Run `primacy certs init` and set tls.mode.",
                is_blocking=False,
            )
        if lost := [changed[name] for name in sorted(names - kept - self._kept_settings().keys())]:
            yield Finding(
                f"pg_hba.conf and these settings are not carried over: {'; '.join(lost)}",
                "Put what you need in postgresql.hba and postgresql.settings.",
                is_blocking=False,
            )

    def _access_findings(self) -> Iterator[Finding]:
        """Find the roles that the cluster would admit or refuse although the source does not."""
        section = self.config.postgresql
        if not any(each.names(section.superuser) for each in parse_rules(section.hba)):
            rule = json.dumps(f"host all {section.superuser} all scram-sha-256")
            yield from about(
                self._column(_CLIENTS_OF_ROLE, section.superuser),
                f"the cluster would refuse these clients, which log in as {section.superuser}",
                f"Give them another role, or add {rule} to postgresql.hba.",
            )
        if clients := admitted_by_default(self.config):
            with self._connected() as connection:
                logins = connection.execute(LOGINS, [section.superuser]).fetchall()
            yield from about(
                newly_admitted(logins, clients),
                f"pg_hba.conf refuses the passwords of these roles from addresses in"
                f" {', '.join(clients)}, but the cluster would admit them",
                "Write the rules for roles and databases in postgresql.hba, and list the clients'"
                " networks in router.allow. Or remove the passwords.",
            )

    def _data_findings(self) -> Iterator[Finding]:
        # The unlogged tables and sequences that no comment declares disposable.
        unlogged = [
            name
            for database in self._column("SELECT datname FROM pg_database WHERE datallowconn")
            for name in self._column(risks.INDISPENSABLE_UNLOGGED, database=database)
        ]
        # `risks` describes what a change of primary would lose or break. The cutover is such a
        # change, so these findings block it.
        for each in risks.of_tablespaces(self._column(risks.TABLESPACES)) + risks.of_unlogged(
            unlogged
        ):
            yield Finding(each.message, each.remedy)
        # These are roles and databases whose commits by default do not wait for standbys.
        for each in risks.of_weak_defaults(self._column(risks.WEAK_DEFAULTS)):
            yield Finding(each.message, each.remedy, is_blocking=False)
        # `about` yields one finding that lists the names, or none if there are no names.
        yield from about(
            self._column("SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'"),
            "logical replication slots are not copied",
            "Create them again after the cutover.",
            is_blocking=False,
        )
        yield from about(
            self._column(
                "SELECT rolname FROM pg_authid WHERE rolcanlogin AND NOT rolsuper"
                " AND coalesce(rolpassword, '') !~ '^SCRAM'"
            ),
            "these roles have no SCRAM password, which the default access rule requires",
            "Set their passwords, or change postgresql.hba.",
            is_blocking=False,
        )

    async def copy(self, nodes: list[NodeId], backup: Path | None, report: Report) -> None:
        """Create a slot for each node, and take a base backup into the first node's directory."""
        del backup
        await to_its_end(self.release, nodes)
        create = "SELECT pg_create_physical_replication_slot(unnest(%s::text[]), true)"
        await to_its_end(self._column, create, self._slots(nodes))
        settings = postgres_settings(self.config, nodes[0])
        incoming = settings.layout.incoming
        if settings.owner:
            os.chown(incoming, *settings.owner)
        passfile = incoming / "pgpass"
        # A password file needs a backslash before each colon and backslash.
        password = re.sub(r"[:\\]", r"\\\g<0>", self.url.password)
        write_owned(passfile, f"*:*:*:*:{password}\n", settings.owner)
        await Programs(settings).run(
            *("pg_basebackup", "--checkpoint=fast", "--progress", "--no-manifest", "--no-sync"),
            *("-w", "--dbname", _login(self.url, password="", passfile=str(passfile))),
            f"--pgdata={incoming / settings.layout.pgdata.name}",
            on_line=lambda line: report(f"copied {line.strip()}"),
        )
        passfile.unlink()
        pgdata, kept = incoming / settings.layout.pgdata.name, await to_its_end(self._kept_settings)
        await to_its_end(initial_settings.keep_settings, pgdata, kept, settings.owner)

    def _kept_settings(self) -> dict[str, str]:
        """Return the source's settings that decide query results, which the cluster keeps."""
        section = self.config.postgresql
        programs = find_bin_dir(section.bin_dir and str(self.config.directory / section.bin_dir))
        given = dict(each.split("=", 1) for each in self._column(_SERVER_WIDE_SETTINGS))
        owner = server_owner(section.user)
        return initial_settings.affecting_results(given, str(programs / "postgres"), owner)

    def _slots(self, nodes: list[NodeId]) -> list[str]:
        return [_slot(postgres_settings(self.config, node)) for node in nodes]

    def release(self, nodes: list[NodeId]) -> None:
        """Drop the nodes' replication slots on the source."""
        slots = "FROM pg_replication_slots WHERE slot_name = ANY(%s)"
        self._column(f"SELECT pg_terminate_backend(active_pid, 10000) {slots}", self._slots(nodes))
        self._column(f"SELECT pg_drop_replication_slot(slot_name) {slots}", self._slots(nodes))

    def prepare_cutover(self, stop_command: str | None) -> None:
        """Check that the source can be stopped, and create primacy's roles and table on it.

        The copies must stay identical, so these objects have to reach them as WAL.
        """
        try:
            self._stop_command = tuple(shlex.split(stop_command or ""))
        except ValueError as error:
            raise Rejected(f"--stop-command: {error}", hint="Check its quotes.") from error
        # Without a command, the source is stopped by a signal. `_postmaster` raises unless it runs
        # on this host.
        if not self._stop_command:
            self._postmaster()
        settings = postgres_settings(self.config, self.config.data_nodes[0])
        with self._connected() as connection:
            for statement in catalog.creations(settings):
                with suppress(psycopg.errors.DuplicateObject):
                    connection.execute(statement.encode())
            # These statements fail on purpose, by dividing by zero, if the heartbeat table exists
            # but does not belong to a superuser. The agent reports that after the adoption.
            with suppress(psycopg.errors.DivisionByZero):
                connection.execute("; ".join(catalog.CREATE_HEARTBEAT).encode())
            # `SECURE_SUBSCRIPTIONS` makes the commits of logical subscriptions wait for standbys.
            changes = (catalog.SECURE_SUBSCRIPTIONS, "CHECKPOINT")
            for statement in (*catalog.alterations(settings), *changes):
                connection.execute(statement.encode())

    def _postmaster(self) -> int:
        """Return the source's process id, if it provably runs on this host."""
        content = self._column("SELECT pg_read_file('postmaster.pid')")[0]
        pid = int(content.split()[0])
        with suppress(OSError):
            if Path(f"/proc/{pid}/cwd/postmaster.pid").read_text() == content:
                return pid
        raise Rejected(
            "the source must be stopped at the cutover, and this user cannot signal it from here",
            hint="Say how, such as --stop-command 'ssh HOST sudo systemctl stop postgresql'.",
        )

    def fence(self, within_s: float) -> str:
        """Shut the source down, and return the position that it had just before."""
        position = self.position()
        deadline_s = self.clock.now_s() + within_s
        try:
            if self._stop_command:
                # The command's output goes to standard error, which is descriptor 2.
                subprocess.run(self._stop_command, stdout=2, timeout=within_s, check=True)
            else:
                os.kill(self._postmaster(), signal.SIGINT)  # A fast shutdown.
        except (OSError, subprocess.SubprocessError) as error:
            raise Unavailable(f"cannot stop the source: {error}", hint="Try again.") from error
        while self._ping() != pq.Ping.NO_RESPONSE:
            if self.clock.now_s() > deadline_s:
                raise Unavailable("the source did not stop in time", hint="See its log.")
            threading.Event().wait(POLL_S)
        return position

    def _ping(self) -> int:
        return pq.PGconn.ping(_login(self.url).encode())

    def check_fenced(self, position: str) -> None:
        """Raise `Conflict` if the source is running again."""
        del position
        if self._ping() != pq.Ping.NO_RESPONSE:
            raise Conflict(
                "the source was started again",
                hint="Stop it through its service manager, with --stop-command.",
            )

    def unfence(self) -> str:
        """Describe the source's state. A stopped source is left for the user to start."""
        if self._ping() == pq.Ping.OK:
            return "The source is running."
        return "The source is stopped and has all its data: start it again."


class PostgresReplica(Replica):
    """A hot standby of the source."""

    def __init__(
        self, url: SourceUrl, config: Config, node: NodeId, clock: Clock, launcher: Path | None
    ) -> None:
        self._url = url
        self._settings = replace(postgres_settings(config, node), launcher=launcher)
        self._server = Server(self._settings, clock)
        self._sql = self._server.sql
        self._layout = self._server.layout
        self._pgdata = self._layout.incoming / self._layout.pgdata.name
        self._wal = Wal(self._settings, self._server.programs, self._pgdata)

    async def start(self) -> None:
        """Start the standby, or take over a running one, and wait until it answers.

        A standby that is stuck at an incomplete WAL record is restarted without that record.
        """
        server = self._server
        tail = await self._torn_tail()
        if not await server.process.attach() or tail is not None:
            await server.kill()
            if tail is not None:
                # Save a copy of the affected segments before erasing the record.
                await to_its_end(tail.keep, server.erased_wal_folder(tail.fork))
                await to_its_end(tail.erase, self._settings.owner)
            await to_its_end(self._write_files, await server.programs.control_data(self._pgdata))
            options = ["-D", str(self._pgdata), f"--config-file={self._layout.config_file}"]
            await server.process.start([server.programs.path("postgres"), *options])
        await server.process.ready(
            lambda: self._sql.value("SELECT 1"),  # The server is ready once it answers a query.
            within_s=START_S,
            clock=server.clock,
            last_output=server.log.last_error,
            log=self._layout.log,
        )

    async def _torn_tail(self) -> WalTail | None:
        """Return the WAL that keeps the copy from following a failover of the source, or None.

        That is an incomplete record of the old timeline, at the *fork* where the new one begins.
        """
        wal = self._wal
        if (path := max(wal.directory.glob("*.history"), default=None)) is None:
            return None
        try:
            history = History.parse(int(path.stem, 16), path.read_text(errors="replace"))
        except ValueError:
            return None  # The server's own error is reported.
        # The LSN at which the newest timeline begins.
        fork = history.starts[-1][1]
        tail = wal.tail(history.timeline_at(fork), history)
        # The copy is stuck if the old timeline has data past the fork (`tail`), the segment in
        # which the new one begins is missing (`hole`), and no complete record ends past the fork.
        is_stuck = tail is not None and wal.hole(history, fork) and await wal.end() <= fork
        return tail if is_stuck else None

    def _write_files(self, control: dict[str, str]) -> None:
        """Configure the copy as a standby of the source. `control` is from pg_controldata."""
        settings = self._settings
        wanted = {**DEFAULTS, **self._settings.parameters}
        self._server.make_directories()
        for stale in (self._pgdata / "postmaster.pid", *self._layout.sockets.glob(".s.PGSQL.*")):
            stale.unlink(missing_ok=True)
        # Undo ALTER SYSTEM for the settings that primacy reserves or the configuration sets.
        remove_overrides(settings, self._pgdata)
        write_owned(self._pgdata / "standby.signal", "", settings.owner)
        # A standby refuses to start if these settings are below those of its primary.
        minimums = {
            name: max(int(control[label]), int(wanted.get(name, default)))
            for name, (label, default) in STANDBY_MINIMUMS.items()
        }
        write_files(settings, Role(minimums=minimums), data_version(self._pgdata))
        passfile = self._layout.passfile
        write_owned(passfile, render_passfile(self._url.password), settings.owner)
        overrides = {
            "listen_addresses": "",
            "hot_standby_feedback": False,
            "primary_conninfo": _login(self._url, password="", passfile=str(passfile)),
            "primary_slot_name": _slot(settings),
        }
        with self._layout.config_file.open("a", encoding="utf-8") as file:
            file.write(render_parameters(overrides))

    async def _is_streaming(self) -> bool:
        return bool(await self._sql.value("SELECT status = 'streaming' FROM pg_stat_wal_receiver"))

    async def follow(self) -> None:
        """Raise `Unavailable` with the reason unless the standby is streaming."""
        if not await self._is_streaming():
            reason = self._server.log.last_error()
            if f'slot "{_slot(self._settings)}" does not exist' in reason:
                reason = (
                    "its slot on the source was dropped, as Patroni does unless it is paused. Run"
                    " `primacy adopt --cancel`, and copy the source again"
                )
            raise Unavailable(f"not streaming: {reason}", hint="See its log.")

    async def position(self) -> str:
        return str(await self._sql.value("SELECT pg_last_wal_replay_lsn()::text"))

    async def has_reached(self, position: str) -> bool:
        """Return whether the copy has replayed up to `position`. An empty one counts as reached."""
        # A checkpoint here shortens the one in `finish`, during which the source is stopped.
        await self._sql.value("CHECKPOINT", within_s=None)
        query = "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn"
        return bool(await self._sql.value(query, position or "0/0"))

    async def finish(self, position: str) -> bool:
        """Return whether the copy has replayed the source's shutdown checkpoint."""
        await self._sql.value("CHECKPOINT", within_s=None)  # This updates the control file.
        return bool(await self._sql.value(_AT_SHUTDOWN, position))

    async def install(self) -> Incarnation:
        """Stop the standby, and make the copy the node's data under a new incarnation."""
        await self._server.stop()
        return await to_its_end(self._install_files)

    def _install_files(self) -> Incarnation:
        # The source may once have been in another primacy cluster, whose epochs would still be
        # noted in the timeline history files.
        remove_epoch_comments(self._pgdata, self._settings.owner)
        # The outer directory belongs to the agent. The server's user only has to pass through it.
        os.chown(self._layout.incoming, os.geteuid(), os.getegid())
        self._layout.incoming.chmod(0o711)
        directory = self._settings.data_directory()
        new = new_incarnation()
        # The mark is the file that says to which node and incarnation the directory belongs.
        directory.adopt(
            Mark(
                engine=directory.engine,
                cluster=directory.cluster,
                node=directory.node,
                incarnation=new,
            )
        )
        return new
