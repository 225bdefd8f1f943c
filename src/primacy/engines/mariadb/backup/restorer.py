"""Restores a MariaDB data directory from a base backup and the archived binary log.

The transactions up to the target become the relay log of a temporary server without networking,
which applies them exactly as a replica would.

1. `unpack` extracts the base backup, and `_prepare` makes it consistent.
2. If the cluster has moved to a later major version since, the data is upgraded.
3. The log is replayed in *periods*, each under the settings that the primary had at the time.
4. `judge` examines the results of the replayed statements on the last server.
5. That server enables the scheduled events and advances the sequences, as a promotion would.

`remove_history` deletes the logs and replication files that each temporary server leaves behind.
MySQL's restorer is a subclass, which overrides the steps that differ.

A *series* is a major version, such as 11.4. A *chunk* is an archived piece of the log. `relay.last`
is the GTID domain and sequence of the last transaction in the current relay log, or None if that is
empty. `lent` lets `owner` use the given paths for the duration of a block.
"""

import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

import pymysql

from primacy.clock import SystemClock
from primacy.engines.archiving import (
    BaseInfo,
    Checked,
    Chunk,
    Doubt,
    LoggedTransaction,
    LogPoint,
    Settings,
    Target,
    abridged,
    library_hint,
    prepared_warnings,
)
from primacy.engines.installations import program_version, short_version
from primacy.engines.lending import lent, proof_owner
from primacy.engines.mariadb import variables
from primacy.engines.mariadb.backup import checks, summary
from primacy.engines.mariadb.backup.mbstream import unpack_mbstream
from primacy.engines.mariadb.backup.relay_log import RelayLog
from primacy.engines.mariadb.backup.scratch import Running, ScratchServer
from primacy.engines.mariadb.binlog.events import MAGIC
from primacy.engines.mariadb.binlog.frames import read_frames
from primacy.engines.mariadb.clone import backup_position
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.directory import FORMAT_VARIABLES
from primacy.engines.mariadb.event_scheduler import set_states
from primacy.engines.mariadb.event_states import read_events
from primacy.engines.mariadb.gtid import parse_list
from primacy.engines.mariadb.observe import Upstream, read_upstream
from primacy.engines.mariadb.option_names import bare
from primacy.engines.mariadb.recovery.position_table import EMPTYING_TABLE
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.mariadb.sequences.advance import advance_sequences
from primacy.engines.mariadb.sequences.catalog import Catalog
from primacy.engines.mariadb.settings import Programs
from primacy.engines.process import program_path
from primacy.engines.programs import Owner, Sandbox, is_lack_of_host, run_blocking
from primacy.engines.seed import Report
from primacy.engines.unpacking import BaseReader
from primacy.errors import Corrupt, Rejected, Unavailable
from primacy.model import Position
from primacy.replication.upgrade import series_name, series_of
from primacy.runtime.files import sync_tree

IDLE_POLLS_MAX = 300
"""A replay fails if the applier is idle for this many polls, about 30 s, before its target."""
_STATEMENT = re.compile(r"Query: '.*")
"""The statement that an applier's error quotes."""
_NO_SETTINGS = (
    "an earlier release took this backup and did not record the server's settings, so the log was"
    " replayed with the defaults. If the cluster had others, such as innodb_ft_min_token_size,"
    " restore again with its --config"
)
_EARLIER_POINT = "Restore to an earlier point, and take a new base backup."


class MariaDbRestorer:
    """Implements `Restorer`."""

    product = "MariaDB"
    server_options: tuple[str, ...] = ("--skip-slave-start", "--skip-symbolic-links")
    imposed: ClassVar[dict[str, str]] = {
        "character_set_server": "utf8mb4",
        "enforce_storage_engine": "InnoDB",
    }
    """What the releases that recorded no settings have set on every server."""
    attach_statements: tuple[str, ...] = (
        "SET GLOBAL gtid_slave_pos = ''",
        "CHANGE MASTER TO MASTER_HOST = 'unused.invalid', MASTER_USE_GTID = no,"
        " RELAY_LOG_FILE = 'relay.000001', RELAY_LOG_POS = 4",
    )

    def __init__(
        self,
        programs: Programs,
        of_series: Callable[[str], Programs] | None = None,
        configured: Mapping[str, str] | None = None,
        owner: Owner = None,
        *,
        judge: Callable[..., list[Doubt]],
    ) -> None:
        """Take the programs of the cluster's present version.

        `of_series` returns the programs for backups of another major version. `configured` has the
        variables of the cluster's configuration, if one was given. Under root, the programs run as
        `owner` if that user can reach the output.
        """
        self._owner, self._judge = owner, judge
        self._programs = self._current = programs
        self._of_series = of_series or (lambda _: programs)
        self._configured = configured
        self._settings = Settings()
        """The settings at the point that the last restore has reached."""
        self._is_recorded = True

    def unpack(self, info: BaseInfo, base: BaseReader, output: Path) -> None:
        """Extract the base backup into `output`, after checking that its series is installed."""
        output.mkdir(mode=0o700, exist_ok=True)
        self._programs = self._programs_of(info)
        self._require_version(info.details["version"], output)
        self._extract(base, output)

    def can_continue(self, output: Path) -> bool:
        """Return False: a replay may have been killed within a statement that is not atomic."""
        del output
        return False

    def replay(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        """Bring the unpacked backup up to `target`, and return the point that was reached."""
        output = output.absolute()
        self._is_recorded = bool(info.settings)
        formats = {name: info.details[name] for name in FORMAT_VARIABLES}
        periods = info.settings or (Settings(values=self.imposed | formats),)
        try:
            reached = self._replay_periods(
                replace(info, settings=periods), chunks, target, output, report
            )
        except (Corrupt, Unavailable) as error:
            if not checks.NEEDS_PLUGIN.search(error.what):
                raise
            hint = library_hint(periods, f"{self.product.lower()}.settings.plugin_load_add")
            raise Rejected(f"the data needs a plugin: {error.what}", hint=hint) from error
        sync_tree(output)
        is_guessed = not self._is_recorded and self._configured is None
        if is_guessed:
            return replace(reached, warnings=(*reached.warnings, _NO_SETTINGS))
        return reached

    def _replay_periods(
        self, info: BaseInfo, chunks: Iterator[Chunk], target: Target, output: Path, report: Report
    ) -> LogPoint:
        """Replay the log, with a new server for each period, since most settings need a restart."""
        self._settings, *later = info.settings
        relay = RelayLog(output, self._file_header, info)
        report("preparing the base backup")
        self._programs = self._programs_of(info)
        self._prepare(info, output, relay)
        # The log may continue into the version to which the cluster has been upgraded since.
        is_upgraded = series_of(program_version(self._current.server)) > series_of(_version(info))
        if is_upgraded:
            report("upgrading the base backup")
            self._programs = self._current
            self._upgrade(output)
        # `unmet` collects the recorded settings that the temporary servers did not accept.
        unmet: dict[str, str] = {}
        # `periods` writes the relay log, and pauses before the first transaction of each new
        # period.
        for sequence in relay.periods(chunks, target, [each.after for each in later]):
            with self._server(output) as server:
                unmet |= server.unmet
                self._replay(server, relay, report)
            remove_history(output)
            self._settings = [each for each in later if each.after < sequence][-1]
        report("starting a temporary server")
        with self._server(output) as server:
            if relay.last is None and not self._has_base(server.sql, info, output):
                raise Corrupt(
                    f"the unpacked base backup does not reach its position, {info.position}",
                    hint="Restore again, and use another base backup if this happens again.",
                )
            self._replay(server, relay, report)
            end_s, has_checks = relay.point.time_s or 0.0, "checks" in info.details
            doubts = self._judge(server.connect, relay.statements, end_s, has_checks=has_checks)
            _restore_event_states(server.sql)
            advance_sequences(server.sql, Catalog(output), SystemClock())
            warnings = relay.warnings(target) + _prepared_warnings(server.sql)
        remove_history(output)
        if listed := abridged(f"{k} = {v!r}" for k, v in (unmet | server.unmet).items()):
            warnings += (f"this server does not accept the recorded settings {listed}",)
        return replace(relay.point, warnings=warnings, doubts=tuple(doubts))

    def roll_back_prepared(self, output: Path, prefix: str) -> tuple[str, ...]:
        """Roll back the XA transactions whose ID begins with `prefix`, and warn of the others."""
        with self._server(output.absolute()) as server:
            sql = server.sql
            for row in rows(sql, "XA RECOVER"):
                data = row["data"] if isinstance(row["data"], bytes) else str(row["data"]).encode()
                if data.startswith(prefix.encode()):
                    split = int(str(row["gtrid_length"]))
                    xid = f"X'{data[:split].hex()}', X'{data[split:].hex()}', {row['formatID']}"
                    with suppress(pymysql.MySQLError):  # One without changes reports its rollback.
                        rows(sql, f"XA ROLLBACK {xid}")
            warnings = _prepared_warnings(sql)
        remove_history(output)
        sync_tree(output)
        return warnings

    def check(self, output: Path, report: Report) -> Checked:
        """Check the tables of the restored data on a temporary server."""
        with self._server(output.absolute()) as server:
            return checks.check_tables(server.sql, report)

    def prepare_for_proof(self) -> None:
        """Choose the user for a trial restore, which only tests a backup."""
        self._owner = proof_owner(self._owner)

    @contextmanager
    def opened(self, info: BaseInfo, output: Path) -> Iterator[Callable[[], Connection]]:
        """Run a server on the restored data, and yield a function that connects to it."""
        del info
        with self._server(output.absolute()) as server:
            yield server.connect

    def configured_server(self, data: Path, version: str) -> AbstractContextManager[Running]:
        """Run a server on a seed, under the configured settings.

        A server of another series than the data's `version` could convert it, so that is refused.
        """
        installed = program_version(self._programs.server, self._owner)
        if not installed or (version and series_of(version) != series_of(installed)):
            needed = f"{self.product} {series_name(version)}".rstrip()
            raise Rejected(
                f"this host does not have the server of {needed}",
                hint=f"Install {needed} here, or run the command on a host that has it.",
            )
        self._is_recorded = False
        return self._server(data)

    def commits(self, chunks: Iterator[Chunk]) -> Iterator[LogPoint]:
        """Yield the position and the time of every commit in the chunks."""
        for chunk in chunks:
            for frame in read_frames(chunk.data, chunk.last.sequence):
                if frame.sequence:
                    yield LogPoint(Position(chunk.last.epoch, frame.sequence), frame.time_s)

    def transactions(self, info: BaseInfo, chunks: Iterator[Chunk]) -> Iterator[LoggedTransaction]:
        del info
        return summary.transactions(chunks)

    def _programs_of(self, info: BaseInfo) -> Programs:
        series = series_name(_version(info))
        is_current = series == series_name(program_version(self._current.server))
        return self._current if is_current else self._of_series(series)

    def _upgrade(self, output: Path) -> None:
        """Upgrade the system tables, which the temporary server does as it starts."""
        with self._server(output, is_upgrading=True):
            pass
        remove_history(output)

    def _require_version(self, version: str, output: Path) -> None:
        series = ".".join(version.split(".")[:2])
        argv = [self._programs.server, "--no-defaults", "--version"]
        with lent(self._owner, program_path(argv[0])) as owner:
            installed = run_blocking(argv, output, owner=owner)
        if f"Ver {series}." not in installed:
            raise Rejected(
                f"the backup needs {self.product} {series}, not {' '.join(installed.split())}",
                hint=f"Install {self.product} {series} and put its programs on PATH.",
            )

    def _extract(self, base: BaseReader, output: Path) -> None:
        unpack_mbstream(base, output)

    def _prepare(self, info: BaseInfo, output: Path, relay: RelayLog) -> None:
        """Apply the backup's redo log, which makes its files consistent."""
        del info, relay
        for link in output.glob("*/*.isl"):  # It leads to the original's file, not to the copy.
            link.unlink()
        argv = [self._programs.backup, "--no-defaults", "--prepare"]
        argv += variables.prepare_options(self._settings.values)
        with (
            tempfile.TemporaryDirectory(prefix="primacy-") as private,
            lent(self._owner, program_path(argv[0]), output, Path(private)) as owner,
        ):
            sandbox = Sandbox((Path(private),), {"TMPDIR": private})
            argv.append(f"--target-dir={output if owner else '.'}")
            run_blocking(argv, output, owner=owner, sandbox=sandbox)
        remove_history(output)

    def _file_header(self, description: bytes) -> bytes:
        """Return the first bytes of a relay log, given its format description event."""
        return MAGIC + description

    def _has_base(self, sql: Connection, info: BaseInfo, output: Path) -> bool:
        """Whether the data has the base backup's position. MariaDB keeps it only in a file."""
        del sql
        gtids = backup_position(output)
        return bool(gtids) and set(gtids.split(",")) <= set(info.details["gtids"].split(","))

    def _progress(self, sql: Connection, domain: int) -> tuple[Upstream | None, int]:
        """Return the applier's state and the last sequence that it applied in a GTID domain."""
        applier = read_upstream(sql)
        gtids = parse_list(str(value(sql, "SELECT @@gtid_slave_pos")))
        return applier, next((each.sequence for each in gtids if each.domain == domain), 0)

    def _replay(self, server: Running, relay: RelayLog, report: Report) -> None:
        """Have the server apply the relay log, and wait for its last transaction.

        If the applier stops or stays idle before that, raises `Unavailable` if the host lacks space
        or memory, and otherwise `Corrupt`.
        """
        if relay.last is None:
            return
        sql, (domain, last) = server.sql, relay.last
        for statement in (*self.attach_statements, "START REPLICA SQL_THREAD"):
            rows(sql, statement)
        idle_polls = 0
        while True:
            applier, applied = self._progress(sql, domain)
            if applied == last:
                break
            # The log has a dump that replaced `mysql.gtid_slave_pos`. Empty it and go on.
            if applier and applier.is_stopped_by_dump:
                for statement in ("STOP SLAVE", *EMPTYING_TABLE, "START SLAVE SQL_THREAD"):
                    rows(sql, statement)
                continue
            idle_polls = idle_polls + 1 if _is_idle(sql) else 0
            if applier is None or applier.sql_running != "Yes" or idle_polls > IDLE_POLLS_MAX:
                reason = (applier and applier.sql_error) or "the log ended"
                what = f"replay stopped at sequence {applied} instead of {last}: {reason}"
                # MySQL's own error only refers to its log. The statement could contain any text.
                messages = _STATEMENT.sub("", f"{reason}\n{server.program.output()}")
                if is_lack_of_host(messages):
                    raise Unavailable(what, hint="Free disk space beside the output, or memory.")
                raise Corrupt(what, hint=_EARLIER_POINT)
            report(f"replaying the binary log: sequence {applied} of {last}")
            server.pause()
        rows(sql, "STOP REPLICA")
        rows(sql, "RESET REPLICA ALL")

    def _server(self, data: Path, *, is_upgrading: bool = False) -> AbstractContextManager[Running]:
        """Run a temporary server under the settings of the current period.

        The configuration adds the options that no archive may supply, such as plugins. If the
        archive has recorded no settings, the configuration supplies those as well.
        """
        values, configured = self._settings.values, self._configured
        if configured is not None:
            assumed = {} if self._is_recorded else variables.recorded_in(configured)
            values = {k: v for k, v in values.items() if k not in map(bare, assumed)}
            host_options = {
                k: v for k, v in configured.items() if variables.is_from_configuration(k)
            }
            configured = {
                name: variables.unquoted(text) for name, text in (assumed | host_options).items()
            }
        server = ScratchServer(
            programs=self._programs,
            options=self.server_options,
            values=values,
            configured=configured,
            owner=self._owner,
        )
        return server.running(data, is_upgrading=is_upgrading)


def _version(info: BaseInfo) -> str:
    return short_version(info.details["version"])


def _is_idle(sql: Connection) -> bool:
    """Return whether all replication threads are waiting for more log."""
    query = "SELECT STATE FROM information_schema.PROCESSLIST WHERE USER = 'system user'"
    states = (str(row["STATE"]) for row in rows(sql, query))
    return all(re.search("read all relay log|event from Coordinator", each) for each in states)


def _prepared_warnings(sql: Connection) -> tuple[str, ...]:
    found = (row["data"] for row in rows(sql, "XA RECOVER"))
    names = (x.decode(errors="replace") if isinstance(x, bytes) else str(x) for x in found)
    return prepared_warnings(names, "they hold their locks until you run XA COMMIT or XA ROLLBACK")


def _restore_event_states(sql: Connection) -> None:
    """A replica disables all events. Enable those that the primary last recorded as enabled."""
    current, record = read_events(sql)
    enabled = {each.key for each in (record.events if record else ()) if each.status == "ENABLED"}
    replicated = [each for each in current.events if each.status.endswith("SIDE_DISABLED")]
    set_states(sql, {each: each.key in enabled for each in replicated})
