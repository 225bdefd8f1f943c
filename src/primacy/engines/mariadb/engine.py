"""The MariaDB engine: `BinlogEngine` with MariaDB's cloning, rewinding and version check.

It also adds the checks after a crash (`recovery/`), and the handling of a *loss*. A replica that
has received only a part of a `CREATE OR REPLACE TABLE ... SELECT` has dropped the old table without
getting the new one (`recovery/unfinished_table.py`). The loss ends in one of three ways: the whole
transaction arrives; the primary turns out to lack it, and the node is marked as *torn*, to be
cloned; or the node is promoted without the table.

`_seals.notes` is the node's durable record of its epochs. Its `led_epoch` is the last epoch that
this node began as the primary, and is 0 once it follows another.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from primacy.clock import Clock
from primacy.codes import FindingCode
from primacy.coordination.api import Store
from primacy.engines.api import (
    Branch,
    Diverged,
    Observation,
    ProgressSink,
)
from primacy.engines.capabilities import MARIADB
from primacy.engines.mariadb.base_engine import BinlogEngine
from primacy.engines.mariadb.binlog.transactions import last_logged
from primacy.engines.mariadb.clone import fetch
from primacy.engines.mariadb.connection import Connection
from primacy.engines.mariadb.diverged import Remembered, save_diverged
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, sequence_of
from primacy.engines.mariadb.installation import parse_version, version_problem
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.recovery.catalog_watch import CatalogWatch
from primacy.engines.mariadb.recovery.checks import CrashChecks
from primacy.engines.mariadb.recovery.definition_files import keep_synced
from primacy.engines.mariadb.recovery.one_phase import OnePhaseCommits
from primacy.engines.mariadb.recovery.split_partitions import (
    incomplete_tables,
    put_back,
    reunite_partitions,
    unreadable_table,
)
from primacy.engines.mariadb.recovery.unfinished_table import Creation, UnfinishedTable
from primacy.engines.mariadb.recovery.unlogged_changes import Doubt
from primacy.engines.mariadb.recovery.xa_recovery import XaRecovery
from primacy.engines.mariadb.rewinder import Rewinder
from primacy.engines.mariadb.schema_lock import SchemaLock
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites import recovery as site_recovery
from primacy.engines.mariadb.sites.identity import read_identity
from primacy.engines.mariadb.transaction_registry import has_registry, remove_registry
from primacy.errors import Conflict, Corrupt, PrimacyError, Unavailable
from primacy.model import Epoch, Finding, NodeId
from primacy.runtime.features import FeatureGate, Level
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Sink


class MariaDbEngine(BinlogEngine):
    """Manages one MariaDB server on this host."""

    capabilities = MARIADB

    def __init__(
        self, settings: MariaDbSettings, clock: Clock, events: Sink, store: Store | None = None
    ) -> None:
        super().__init__(settings, clock, events, store)
        self._rewinder = Rewinder(settings, self._server, self._receiver, self._follower)
        self._schema_lock = SchemaLock(settings, self._notices)
        self._unfinished = UnfinishedTable(settings)
        self.catalog = CatalogWatch(
            settings, self._seals, self._keep_alone, self.damage, self._server.relay_logs
        )
        self.one_phase = OnePhaseCommits(settings, self._seals)
        self._checks = CrashChecks(
            settings,
            seals=self._seals,
            server=self._server,
            next_to_apply=self._receiver.next_transaction,
            xa=XaRecovery(settings, self._receiver.client, self.damage.report),
            one_phase=self.one_phase,
            catalog=self.catalog,
            damage=self.damage,
            notices=self._notices,
            keep_alone=self._keep_alone,
        )
        self._repair_lock = asyncio.Lock()
        """Keeps the node's own check from reporting a table that a start is about to repair."""
        self.damage.further_check = self._check_partitions
        self._lifecycle.before_launch = self._checks.before_launch
        self._other_domains: set[Gtid] | None = None
        """The GTIDs outside domain 0 at the last health check, or None before the first."""

    async def attach(self) -> bool:
        """Take over a running server, and report known damage. Returns whether one runs."""
        is_running = await super().attach()
        self._checks.report_finding()
        self.damage.report(await self.damage.check_definitions())
        self.catalog.report_finding()
        return is_running

    def _background(self) -> list[Coroutine[None, None, None]]:
        clock = self._server.clock
        return [
            *super()._background(),
            keep_synced(self._settings.layout.data, clock, self._events),
            self.catalog.run(clock),
            self.one_phase.keep_recording(clock, self._has_unchecked_crash),
        ]

    async def observe(self) -> Observation:
        self._checks.report_finding()
        return self._with_loss(await super().observe())

    async def seal(self, epoch: Epoch) -> Observation:
        return self._with_loss(await super().seal(epoch))

    def _with_loss(self, seen: Observation) -> Observation:
        """Add the lost table, if there is one, and a finding about it to an observation."""
        if (loss := self._loss()) is None:
            return seen
        finding = Finding(
            "database",
            "critical",
            f"it lacks the table {loss.table}, because it has received only a part of a"
            " CREATE OR REPLACE TABLE ... SELECT",
            "It gets the table from the primary. If there is none, bring the former one back.",
            is_problem=True,
            code=FindingCode.TABLE_LOST,
        )
        return replace(seen, lost_table=str(loss.table), findings=(finding, *seen.findings))

    def _loss(self) -> Creation | None:
        """Return the unfinished statement that has cost this node a table, or None."""
        with suppress(Corrupt, OSError), self.damage.reading_own_files():
            return self._unfinished.loss
        return None

    async def _settle_loss(self, status: Status) -> None:
        """Forget a loss once its transaction is applied, or ask for a copy if it never will be."""
        if (loss := self._loss()) is None or status.errant or self._seals.notes.led_epoch:
            return
        if loss.is_in(status):
            await to_its_end(self._unfinished.forget_loss)
        elif loss.is_passed_by(status):
            self._seals.note(is_torn=True)

    async def follow(
        self, primary: NodeId, epoch: Epoch, *, acknowledge: bool, upstream: NodeId | None = None
    ) -> None:
        if (loss := self._loss()) is not None:  # A node that needs a copy must not acknowledge.
            history = await self._follower.history_of(primary)
            if history.begins(epoch) is None:
                raise Unavailable(f"{primary} has not begun epoch {epoch} yet", hint="Try again.")
            # If an epoch row has that transaction's sequence, the primary cannot have it.
            if any(row.sequence == sequence_of(loss.gtid) for row in history.epochs):
                self._seals.note(is_torn=True)
                raise Conflict(
                    f"{primary} lacks the transaction that has dropped {loss.table} here",
                    hint="The node will be cloned.",
                )
        await super().follow(primary, epoch, acknowledge=acknowledge, upstream=upstream)

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Begin the epoch unless the node is torn, and log a loss that remains."""
        await self._complete_start()
        if self._loss() is not None:
            await self._settle_loss(await self._server.status())
        self._seals.refuse_torn()
        sequence = await super().begin_epoch(epoch, primary)
        if (loss := self._loss()) is not None:
            await self._unfinished.log_loss(loss)
            self._notices.add_event(
                "table-lost",
                f"it became the primary without the table {loss.table}",
                remedy="Repeat the statement that was replacing it, or take it from a backup.",
            )
        return sequence

    async def start(self, *, as_primary: bool) -> None:
        """Start the server, and then repair and check what a crash may have left incomplete."""
        async with self._repair_lock:
            await super().start(as_primary=as_primary)
            await to_its_end(put_back, self._settings.layout.data)
            partition_damage = await self._examine_partitions(reunite_partitions)
        # An empty text means that there is no damage to report.
        self.damage.report(partition_damage or await self.damage.check_definitions())
        await self._finish_links()
        await self._checks.run()
        await to_its_end(site_recovery.remove_former_logs, self._settings.layout.data)

    async def _check_partitions(self) -> str:
        async with self._repair_lock:
            return await self._examine_partitions(unreadable_table)

    async def _examine_partitions(self, examine: Callable[[list[Path], Connection], str]) -> str:
        """Pass any partitioned tables that lack a file to `examine`, and return its finding."""
        stems = await to_its_end(incomplete_tables, self._settings.layout.data)
        return await self._unfinished.run(partial(examine, stems)) if stems else ""

    async def _finish_links(self) -> None:
        """Let the links of a site continue with the statements that a crash has interrupted."""
        data = self._settings.layout.data
        # Only a cluster that is a site has an identity.
        if read_identity(data) is None:
            return
        find = partial(site_recovery.interrupted_transactions, data=data)
        for each in await run_as_maintenance(self._settings, find):
            await self._unfinished.remove_orphans(each)
            complete = partial(site_recovery.complete_drop, transaction=each)
            await self._unfinished.run(complete)

    async def _keep_alone(self, doubts: list[Doubt]) -> None:
        """Go on with data that may differ from the log, since there is no other copy."""
        data = self._settings.layout.data
        remedy = "Take a full backup."
        if read_identity(data) is not None:
            doubts = await self._unfinished.run(partial(site_recovery.settle_doubts, data, doubts))
            remedy += " This site's links have stopped; see `primacy link status`."
        if doubts:
            self._notices.add_event("log-incomplete", doubts[0].finding, remedy=remedy)

    def _has_unchecked_crash(self) -> bool:
        return self._checks.are_due

    async def enable_writes(self) -> None:
        await self._complete_start()
        await self._schema_lock.check(is_primary=True)
        await self._remove_registry()
        await self.catalog.renew()
        if self.one_phase.record is None:
            await self.one_phase.record_prepared(self._has_unchecked_crash)
        await super().enable_writes()

    async def _remove_registry(self) -> None:
        """Have a primary refuse versioning by transaction ID. The next health check tries again."""
        settings = self._settings
        if has_registry(settings) and FeatureGate(settings.state_dir).allows(Level.V10):
            with suppress(PrimacyError):
                await run_as_maintenance(settings, remove_registry)

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        """Undo the diverged transactions, and compare their tables with the primary's."""
        self._seals.check_not_refused(epoch)
        await self._complete_start()
        rewind = await self._rewinder.prepare(found)
        self._seals.mark_rewinding(epoch)
        await self._rewinder.reverse(rewind)
        await to_its_end(self._directory.note_base, rewind.current_position)
        self._forget_salvage()
        self._seals.reset_to(rewind.current_position)
        await self._rewinder.compare(rewind, primary)
        self._seals.mark_repaired()
        self._emit("rewound", count=found.count, tables=len(rewind.tables))

    async def _health(self) -> tuple[Status, bool]:
        """Check health. The flag says whether a replica's own writes are being examined."""
        await self._schema_lock.check(is_primary=self._seals.notes.led_epoch > 0)
        try:
            status, is_undecided = await super()._health()
        except PrimacyError:
            if self._seals.notes.following_epoch:
                self._upkeep.look_for_deadlock()
            raise
        if problem := version_problem(parse_version(status.version)):
            what, _, remedy = problem.partition(". ")
            self._notices.add_event("server-version-unsupported", what, remedy=f"{remedy}.")
        if not status.is_read_only:
            await self._remove_registry()
        self._report_other_domains(status)
        await self._settle_loss(status)
        return status, is_undecided

    def _report_other_domains(self, status: Status) -> None:
        """Report a primary's new writes outside GTID domain 0, which positions do not count."""
        gtids = {each for each in status.written if each.domain != DOMAIN}
        previous, self._other_domains = self._other_domains, gtids
        if previous is None or status.is_read_only or not (added := gtids - previous):
            return
        if read_identity(self._settings.layout.data) is None:  # A site has a domain of its own.
            self._notices.add_event(
                "foreign-gtids-added",
                f"transactions were written in GTID domain {min(each.domain for each in added)},"
                " and a failover can lose them",
                remedy="Do not set gtid_domain_id in sessions, or on a source that feeds this one.",
                check="writers",
            )

    async def _save_diverged(self, branches: Sequence[Branch], known: Remembered) -> Diverged:
        settings = replace(self._settings, server_id=await self._number.get())
        return await save_diverged(settings, branches, known)

    async def _fetch(self, donor: NodeId, progress: ProgressSink) -> str:
        """Copy the donor's data for a clone, and return the copy's GTID position."""
        return await fetch(self._settings, self._directory, donor, progress)

    async def _log_end(self) -> tuple[int, str]:
        """Return the sequence and the GTID of the last logged transaction, or 0 and ""."""
        last = await asyncio.to_thread(last_logged, self._settings.layout.data)
        return (last.gtid.sequence, str(last.gtid)) if last else (0, "")
