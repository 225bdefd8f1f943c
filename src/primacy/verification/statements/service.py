"""Runs the checks in a node's agent, and answers the engine and the router.

The event loop only schedules: the log and the server are read in the threads of the two lanes (see
`primary.py`). A node that has nothing pending just looks at its log twice a second.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Delete, KeyValue, Put, Store, Txn
from primacy.coordination.records import read
from primacy.engines.api import Checks
from primacy.engines.mariadb.base_engine import BinlogEngine
from primacy.engines.mariadb.failed_changes import FailedChanges
from primacy.engines.mariadb.server import connect_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import SERVER_ID_BASE
from primacy.errors import Conflict, PrimacyError
from primacy.model import Incarnation, NodeId, Revision
from primacy.replication.records import DURABILITY_KEY, DurabilityRecord, decoded, encoded
from primacy.runtime.features import FeatureGate, Level
from primacy.runtime.tasks import background
from primacy.runtime.unixsockets import listener
from primacy.runtime.worker import Worker
from primacy.telemetry import Event, Sink
from primacy.verification.mysql.session import Session
from primacy.verification.records import CHECKS_PREFIX
from primacy.verification.statements import reports
from primacy.verification.statements.checker import Checker
from primacy.verification.statements.outcomes import committed_sequence, outcomes
from primacy.verification.statements.pending import CRASH, FAILURE, ROWS, Entry, Subject
from primacy.verification.statements.primary import DEFINITIONS_AT_ONCE, PrimaryChecks, is_safe
from primacy.verification.statements.reports import Report
from primacy.verification.statements.watch import Watch

EVERY_S = 0.5
SOON_S = 0.002
RETRY_S = 0.2
ASKED_EVERY_S = 5.0
"""While a reply is held, the replicas are asked this often to report their progress."""
QUIET_S, OVERDUE_S = 2.0, 10.0
"""Subjects that are not binding are checked after such a pause in changes, or else this often."""
GIVEN_UP_AFTER_S = 3600.0
"""A replica forgets such a subject if no check of it has come."""
REPORTED_AFTER_S = 30.0
"""A check that has failed for this long is a finding."""
ARCHIVED_WITHIN_S = 60.0

_EARLIER_RECORDS = tuple(
    Delete(f"cluster/verify/{key}", is_prefix=True) for key in ("due/", "migration", "round")
)
"""In these, release 0.8.0 has noted what was to be compared."""


class CheckService:
    """Implements `ResultChecks` for the engine."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        settings: MariaDbSettings,
        engine: BinlogEngine,
        store: Store,
        *,
        clock: Clock,
        events: Sink,
        has_backups: bool,
        dispute: Callable[[NodeId, str], Awaitable[None]],
    ) -> None:
        """`dispute` reports a difference from the primary for which either side may be at fault."""
        self._settings, self._engine, self._store = settings, engine, store
        self._clock, self._events, self._dispute = clock, events, dispute
        self._has_backups = has_backups
        self._level = FeatureGate(settings.state_dir)
        self._connect = partial(connect_as_maintenance, settings)
        self._watch = Watch(settings, clock, lambda: Incarnation(engine.notes.incarnation) or None)
        self._binding_lane, self._other_lane = (
            (Worker(name), Checker(Session(self._connect), self._watch, clock, engine.writing))
            for name in ("binding checks", "other checks")
        )
        self._primary: PrimaryChecks | None = None
        self._needs_backup = self._differs = self._has_new_copy = False
        self._rows_pending_s = float("-inf")
        self._reports: dict[NodeId, Report] = {}
        self._wanted = (Revision(0), 0, 0.0)
        """The last request for reports: its revision, its sequence, and when it came."""
        self._wake, self._changed, self._others_pending = (asyncio.Event() for _ in range(3))
        self._loop = asyncio.get_running_loop()

    # -- for the engine

    def state(self) -> Checks | None:
        if not self._level.allows(Level.V10):
            return None
        if self._engine.notes.led_epoch:  # Its own results are the ones that count.
            return Checks(is_author=True, problem=self._problem())
        entries = list(self._watch.pending.entries.values())
        if self._watch.incarnation != self._engine.notes.incarnation:
            entries = []
        barring = sorted(
            (it for it in entries if it.bars_copy), key=lambda it: it.state != "lasting"
        )
        return Checks(
            unchecked=str(barring[0]) if barring else "",
            is_lasting=any(it.state == "lasting" and it.cause != CRASH for it in barring),
            may_be_intact=any(it.cause == FAILURE for it in barring),
            needs_primary=any(it.state == "inconclusive" for it in barring),
        )

    def _problem(self) -> str:
        obstacles = self._primary.obstacles.copy() if self._primary else {}
        for subject, obstacle in obstacles.items():
            if self._clock.now_s() - obstacle.since_s >= REPORTED_AFTER_S:
                return f"{subject} cannot be checked after a schema change: {obstacle.reason}"
        return ""

    async def scan(self) -> None:
        if self._level.allows(Level.V10):
            await asyncio.to_thread(self._watch.scan)

    async def examine(self) -> None:
        def examine() -> None:
            with closing(Session(self._connect)) as session:
                self._evaluate(session, is_binding=True)

        if self._level.allows(Level.V10) and not self._engine.notes.led_epoch:
            await asyncio.to_thread(examine)

    async def copy_from(self, donor: NodeId, fetch: Callable[[], Awaitable[str]]) -> str:
        if not self._level.allows(Level.V10):
            return await fetch()
        async with reports.checked_source(self._store, self._clock, donor):
            return await fetch()

    # -- the tasks

    async def run(self) -> None:
        while not self._level.allows(Level.V10):
            await self._clock.sleep(RETRY_S)
        socket = listener(self._settings.layout.checks_socket)
        server = await asyncio.start_unix_server(self._answer_router, sock=socket)
        tasks = (self._repeat(self._follow_store), self._repeat(self._other_turn))
        with closing(server):
            async with background(self._events, *tasks):
                failed = FailedChanges(self._settings)
                await self._repeat(partial(self._binding_turn, failed))

    async def _repeat(self, turn: Callable[[], Awaitable[None]]) -> None:
        """A server that starts or stops causes errors too, so only a lasting one is logged."""
        failure_count = 0
        while True:
            try:
                await turn()
                failure_count = 0
            except (PrimacyError, OSError) as error:
                failure_count += not isinstance(error, Conflict)
                if failure_count == int(REPORTED_AFTER_S / RETRY_S):
                    self._events(Event("schema-watch-failed", {"reason": str(error)}))
                await self._clock.sleep(RETRY_S)

    async def _follow_store(self) -> None:
        listing = await self._store.range(reports.PREFIX, is_prefix=True)
        self._reports = {}
        for item in listing.items:
            self._on_record(item.key, item)
        following = Revision(listing.revision + 1)
        async with self._store.watch(reports.PREFIX, is_prefix=True, from_revision=following) as it:
            async for batch in it:
                for change in batch.changes:
                    self._on_record(change.key, change.after)

    def _on_record(self, key: str, item: KeyValue | None) -> None:
        node = NodeId(key.removeprefix(CHECKS_PREFIX))
        if item is None:
            self._reports.pop(node, None)
        elif key == reports.WANTED_KEY:
            self._wanted = item.mod, int(item.value), self._clock.now_s()
        else:
            before, self._reports[node] = self._reports.get(node), decoded(Report, item.value)
            if before is not None and before.incarnation != self._reports[node].incarnation:
                self._has_new_copy = True
        if key == reports.WANTED_KEY or (self._primary and node != self._settings.node):
            self._wake.set()
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def _in_lane(self, lane: tuple[Worker, Checker], work: Callable[[Checker], int]) -> int:
        def attempt() -> int:
            try:
                return work(lane[1])
            except BaseException:
                lane[1].session.close()
                raise

        return await lane[0].run(attempt)

    async def _binding_turn(self, failed: FailedChanges) -> None:
        self._wake.clear()
        if self._engine.notes.led_epoch != (self._primary.epoch if self._primary else 0):
            await self._change_role()
        if self._primary is None:
            failed.forget()
            pause_s = await self._replica_turn()
        else:
            if await failed.have_grown(self._clock.now_s(), self._watch.logged_count):
                await asyncio.to_thread(self._watch.doubt_all, FAILURE)
            work = partial(self._lead, self._primary, list(self._reports.values()))
            pause_s = 0.0 if await self._in_lane(self._binding_lane, work) else EVERY_S
            self._notify()
        if any(not each.bars_copy for each in list(self._watch.pending.entries.values())):
            self._others_pending.set()
        await self._ask_for_backup()
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._wake.wait()

    async def _replica_turn(self) -> float:
        """Look at the checks, report, and return how long to pause."""
        own, (asked, wanted, asked_s) = self._reports.get(self._settings.node), self._wanted
        wanted = wanted if self._clock.now_s() - asked_s < 2 * ASKED_EVERY_S else 0
        is_asked = own is None or own.answers < asked or own.examined < wanted or bool(own.entries)
        examined = await self._in_lane(self._binding_lane, partial(self._follow, is_asked=is_asked))
        if examined:
            await self._report(examined, asked)
        if 0 < examined < wanted:
            return min(max((self._clock.now_s() - asked_s) / 8, SOON_S), EVERY_S)
        return EVERY_S

    async def _ask_for_backup(self) -> None:
        """Ask if this replica differs for good, or no replica could show that a restore would.

        A replica that is cloned may have stopped before it got to a check. A restore stores rows
        in an order of its own, so it may number them differently even if no replica does.
        """
        if self._watch.has_numbered:
            self._needs_backup, self._watch.has_numbered = True, False
        pending, is_cloned = self._watch.pending, self._has_new_copy and self._primary is not None
        self._has_new_copy = False
        if pending.has_bound and (is_cloned or len(self._settings.peers) == 1):
            self._needs_backup, pending.has_bound = True, False
        entries = [] if self._primary else list(pending.entries.values())
        differed, self._differs = self._differs, any(it.state == "lasting" for it in entries)
        self._needs_backup |= self._differs and not differed
        if any(each.subject.kind == ROWS for each in entries):
            self._rows_pending_s = self._clock.now_s()
        if self._needs_backup and self._has_backups:
            await self._store.txn(Txn(then=(Put(reports.BACKUP_KEY, b""),)))
            self._needs_backup = False

    async def _change_role(self) -> None:
        self._primary = None
        if epoch := self._engine.notes.led_epoch:
            await self._store.txn(Txn(then=_EARLIER_RECORDS))
            # The archive may get a check from this node's log, which has only its outcome here.
            self._needs_backup |= self._clock.now_s() - self._rows_pending_s < ARCHIVED_WITHIN_S
            self._primary = PrimaryChecks(
                epoch, self._clock, lambda: len(self._settings.peers) == 1, self._on_repair
            )

    def _on_repair(self, entry: Entry) -> None:
        fields = {"table": ".".join(entry.subject[1:]), "cause": entry.cause}
        self._loop.call_soon_threadsafe(self._events, Event("table-repaired", {**fields}))

    def _scan(self, checker: Checker) -> bool:
        """Read the log, and return whether anything is pending. If not, end an idle connection."""
        self._watch.scan()
        self._watch.save()
        if not self._watch.pending.entries and self._is_quiet(QUIET_S):
            checker.session.close()
        return bool(self._watch.pending.entries)

    def _is_quiet(self, for_s: float) -> bool:
        return self._clock.now_s() - self._watch.changed_at_s >= for_s

    def _lead(self, primary: PrimaryChecks, known: list[Report], checker: Checker) -> bool:
        """Take a turn as the primary, and return whether there is more to do."""
        is_needed = self._scan(checker) or any(each.entries for each in known)
        if not (is_needed or (self._watch.unsettled and primary.checked_at is None)):
            return False
        # A site has no replicas, and nothing that is logged here may reach the other sites.
        is_alone = len(self._settings.peers) == 1
        if is_alone and (
            not self._has_backups or checker.session.value("SELECT @@server_id") > SERVER_ID_BASE
        ):
            with self._watch.lock:
                self._watch.pending.entries.clear()
                self._watch.unsettled.clear()
        primary.take_requests(checker, known)
        return primary.work(checker, is_binding=True)

    def _follow(self, checker: Checker, *, is_asked: bool) -> int:
        """Take a turn as a replica, and return the sequence that it has examined, or 0."""
        if not (self._scan(checker) or is_asked) or self._engine.guardian is None:
            return 0
        sequence = committed_sequence(checker.session, is_primary=False)
        self._evaluate(checker.session, is_binding=True)
        return sequence

    def _evaluate(self, session: Session, *, is_binding: bool) -> int:
        """Look at the checks of a lane's subjects. A statement may overtake any of them."""
        watch = self._watch
        watch.scan()
        entries = [it for it in watch.entries() if it.bars_copy == is_binding]
        entries = [each for each in entries if each.state != "lasting"]
        for start in range(0, len(entries), DEFINITIONS_AT_ONCE):
            some, now_s = entries[start : start + DEFINITIONS_AT_ONCE], self._clock.wall_s()
            states = outcomes(session, some, now_s)
            with watch.lock:
                watch.scan()
                for entry, state in zip(some, states, strict=True):
                    is_stale = state == "waiting" and now_s - entry.since_s > GIVEN_UP_AFTER_S
                    watch.conclude(entry, None if is_stale and not is_binding else state)
        return 0

    async def _report(self, examined: int, answers: Revision) -> None:
        """Publish a replica's report if it has changed, or if someone waits for its progress."""
        watch, own = self._watch, self._reports.get(self._settings.node)
        entries = await asyncio.to_thread(watch.entries)
        listed = [it for it in entries if it.bars_copy or it.state != "waiting"]
        for entry in (it for it in listed if it.state == "lasting" and it.cause == CRASH):
            record, _ = await read(self._store, DURABILITY_KEY, DurabilityRecord)
            await self._dispute(record.primary.node if record else self._settings.node, str(entry))
            await asyncio.to_thread(watch.conclude, entry, None)
        report = Report(
            incarnation=Incarnation(watch.incarnation or ""),
            epoch=self._engine.notes.following_epoch,
            examined=examined,
            answers=answers,
            entries=tuple(listed[: reports.LISTED_MAX]),
            doubt_count=watch.pending.doubt_count,
        )
        is_awaited = listed or (own is not None and own.examined < self._wanted[1] <= examined)
        if own is not None and not is_awaited:
            own = msgspec.structs.replace(own, examined=examined)
        if report != own:
            put = Put(CHECKS_PREFIX + self._settings.node, encoded(report))
            await self._store.txn(Txn(then=(put,)))
            self._reports[self._settings.node] = report

    async def _other_turn(self) -> None:
        await self._others_pending.wait()
        began_s = self._clock.now_s()
        while not self._is_quiet(QUIET_S) and self._clock.now_s() - began_s < OVERDUE_S:
            await self._clock.sleep(EVERY_S)
        self._others_pending.clear()
        primary = self._primary

        def work(checker: Checker) -> int:
            with closing(checker.session) as session:
                if primary is not None:
                    return primary.work(checker, is_binding=False)
                return self._evaluate(session, is_binding=False)

        if self._engine.guardian is not None:
            await self._in_lane(self._other_lane, work)

    # -- for the router

    async def _answer_router(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError, PrimacyError):
            while True:
                connection_id = int.from_bytes(await reader.readexactly(4), "little")
                await self.scan()
                if subjects := self._watch.unsettled.get(connection_id):
                    await self._settle(connection_id, subjects, reader)
                    await asyncio.to_thread(self._watch.forget, connection_id, subjects)
                elif connection_id == 0:
                    entries = await asyncio.to_thread(self._watch.entries)
                    await self._settle(0, {it.subject for it in entries if it.is_binding}, reader)
                writer.write(b"\1")

    async def _settle(
        self, connection_id: int, subjects: set[Subject], router: asyncio.StreamReader
    ) -> None:
        """Return once the results of a connection's statements are safe, or it blocks them."""
        asked_s, checked_at, ask_at_s = self._clock.now_s(), None, 0.0
        self._wake.set()
        while True:
            changed, primary, entries = self._changed, self._primary, self._watch.pending.entries
            if router.at_eof():
                raise ConnectionResetError("the router has stopped waiting")
            if not (left := subjects.copy()):
                return
            owed = [it for it in left if (entry := entries.get(it)) and entry.bars_copy]
            if primary is not None and checked_at is None:
                if owed and all(primary.is_blocked(it, connection_id, asked_s) for it in owed):
                    return
                checked_at = None if owed else primary.checked_at
            if primary is not None and checked_at is not None:
                if self._clock.now_s() >= ask_at_s:
                    ask_at_s = self._clock.now_s() + ASKED_EVERY_S
                    await reports.ask_for_reports(self._store, checked_at)
                record, _ = await read(self._store, DURABILITY_KEY, DurabilityRecord)
                if record is not None and is_safe(left, checked_at, record, self._reports):
                    return
            with suppress(TimeoutError):
                async with asyncio.timeout(EVERY_S):
                    await changed.wait()
