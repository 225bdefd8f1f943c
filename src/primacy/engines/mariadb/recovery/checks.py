"""Records a crash before the server is launched, and checks the data once it has recovered.

MariaDB's recovery can leave data that differs from its binary log, and it destroys the signs of the
crash. A node could then be promoted for a position whose rows it lacks.

1. If the stopped server has left its binary log open, `before_launch` records the crash durably.
2. Once the server has recovered, `run` goes through the checks. Each repairs what it finds, reports
   it, or marks the copy as damaged or torn, so that it is replaced.
3. The record is removed, or kept until the store has the mark of damage.

Sealing, salvaging, following, rewinding, beginning an epoch and enabling writes all wait for step
2. Since nothing writes until then, a restarted agent can repeat the checks from the beginning, and
skips none.

A start may *truncate* the log, to remove commits that no replica has acknowledged. The record's
`cut_limits` are the transactions that this must not remove, and `xa_from` is the first log file
that may have an unfinished XA statement. `next_to_apply` returns the first transaction of the relay
log that has not been applied.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise

from msgspec.structs import replace

from primacy.engines.damage import NodeDamage
from primacy.engines.mariadb.binlog.files import has_crashed
from primacy.engines.mariadb.binlog.transactions import Transaction, last_logged
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.recovery.catalog_watch import CatalogWatch, KeepAlone
from primacy.engines.mariadb.recovery.crash_record import Crash, CrashRecord
from primacy.engines.mariadb.recovery.log_correction import dropped_by_recovery
from primacy.engines.mariadb.recovery.one_phase import OnePhaseCommits
from primacy.engines.mariadb.recovery.truncation import Truncation, plan_truncation
from primacy.engines.mariadb.recovery.unlogged_changes import Doubt, Kind, kind_of
from primacy.engines.mariadb.recovery.xa_recovery import XaRecovery, first_log_to_examine
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.seals import Seals
from primacy.replication.suspicion import CRASHED
from primacy.telemetry import Event


class CrashChecks:
    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        settings: MariaDbSettings,
        *,
        seals: Seals,
        server: LocalServer,
        next_to_apply: Callable[[], Awaitable[Transaction | None]],
        xa: XaRecovery,
        one_phase: OnePhaseCommits,
        catalog: CatalogWatch,
        damage: NodeDamage,
        notices: Notices,
        keep_alone: KeepAlone,
    ) -> None:
        self._node = settings.node
        self._data = settings.layout.data
        self._seals = seals
        self._server = server
        self._next_to_apply = next_to_apply
        self._catalog = catalog
        self._damage = damage
        self._notices = notices
        self._keep_alone = keep_alone
        self._xa = xa
        self._one_phase = one_phase
        self._settings = settings
        self._record = CrashRecord(settings.layout, seals)

    @property
    def are_due(self) -> bool:
        """Whether a crash has not been checked yet.

        A crash under a release up to 0.6.0 may show only in the record of the catalog.
        """
        crash = self._record.crash
        return (crash is not None and not crash.is_checked) or self._catalog.is_unexamined()

    async def before_launch(self, wants_truncation: bool) -> bool:  # noqa: FBT001 - a callback.
        """Record a crash of the stopped server, and return whether it may truncate its log."""
        if not await asyncio.to_thread(has_crashed, self._data, last_files=1):
            await self._catalog.note_clean_stop()
        if not await asyncio.to_thread(has_crashed, self._data):
            return False
        truncation = Truncation(is_allowed=False)
        if wants_truncation:
            truncation = await asyncio.to_thread(plan_truncation, self._data)
        crash = self._crash()
        xa_from = crash.xa_from or await asyncio.to_thread(first_log_to_examine, self._data)
        limits = crash.cut_limits | ({truncation.limit} if truncation.limit else set())
        self._record.save(replace(crash, is_checked=False, xa_from=xa_from, cut_limits=limits))
        return truncation.is_allowed

    async def run(self) -> None:
        """Run the checks if they are due. The server must be running, with its log corrected."""
        self.report_finding()
        if not self.are_due:
            return
        for check in (
            self._check_truncation,
            self._check_last_applied,
            self._check_next_to_apply,
            self._report_partial_drop,
            self._examine_catalog,
            self._complete_xa,
        ):
            await check()
        self._record.close(self._damage)

    def report_finding(self) -> None:
        self._record.report_finding(self._damage)

    def _crash(self) -> Crash:
        return self._record.crash or Crash(incarnation=self._seals.notes.incarnation)

    async def _check_truncation(self) -> None:
        """Mark the data as torn if a transaction that cannot be undone was cut from the log."""
        for limit in self._crash().cut_limits:
            if await asyncio.to_thread(limit.is_crossed, self._data):
                self._seals.note(is_torn=True)
                event = Event("truncated-too-far", {"node": self._node, "gtid": limit.gtid})
                self._notices.events(event)

    async def _check_last_applied(self) -> None:
        """Report damage if a replica may have lost the last change that it logged.

        An applier logs a change of accounts or routines, commits it, and then records its GTID. If
        `gtid_slave_pos` lacks that GTID, recovery may have rolled back a change that the log has.
        The same applies to `ALTER SEQUENCE`.
        """
        status = await self._server.status()
        # This concerns only a replica whose log goes beyond what its applier has recorded.
        if self._seals.notes.led_epoch or status.errant or not status.may_end_falsely:
            return
        last = await asyncio.to_thread(last_logged, self._data)
        if last and last.statement and kind_of(last.statement.head()) is Kind.ACCOUNT_OR_ROUTINE:
            self._damage.report(
                f"{CRASHED} while applying a change of sequences, accounts or routines"
            )

    async def _check_next_to_apply(self) -> None:
        """Report damage if the next transaction is an EXCHANGE PARTITION.

        It may have been carried out but not logged, and applying it again would exchange them back.
        """
        first = await self._next_to_apply()
        if first is None or first.statement is None or not first.is_standalone:
            return
        if ("EXCHANGE", "PARTITION") in pairwise(each.keyword for each in first.statement.head()):
            self._damage.report(f"{CRASHED} during an EXCHANGE PARTITION")

    async def _examine_catalog(self) -> None:
        await self._catalog.examine(await self._next_to_apply())

    async def _report_partial_drop(self) -> None:
        if dropped := await asyncio.to_thread(dropped_by_recovery, self._data):
            self._notices.add_event(
                "table-lost",
                f"a crash has interrupted a statement after this part of it: {dropped}",
                remedy="If this node is the primary, repeat that statement or use a backup.",
            )

    async def _complete_xa(self) -> None:
        if leftovers := await self._one_phase.leftovers():
            await self._report_leftovers()
            await self._one_phase.commit(leftovers)
        if (first_log := self._crash().xa_from) and (count := await self._xa.repair(first_log)):
            self._notices.events(Event("xa-recovered", {"node": self._node, "count": count}))

    async def _report_leftovers(self) -> None:
        """Report that the data may get more than the log has, before the evidence is gone."""
        finding = f"{CRASHED} around an XA COMMIT ... ONE PHASE, which its log may lack"
        if len(self._settings.peers) > 1:
            self._record.save(replace(self._crash(), finding=finding))
            self._damage.report(finding)
        else:  # A single node has no other copy to be replaced from.
            await self._keep_alone([Doubt(finding)])
