"""Periodic upkeep of a running server. A step that fails does not hold up the others.

The engine calls `run_once` every second, and `_steps` lists what it does. Each step repairs what it
can and returns findings for the rest, which stand as the node's *conditions* until its next run.
The steps also collect the *local objects*, which a change of primary may leave behind: users'
slots, the contents of unlogged tables, unarchived WAL, and ALTER SYSTEM's settings.

A `Sample` is one reading of the server. `server.role` is its stored configuration, which
`server.configure` changes before it rewrites and reloads the files. The agent connects to the first
of `DATABASES`, and to the other one while a user needs the first.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress

from primacy.codes import ReasonCode
from primacy.engines.postgresql import catalog, risks, slots, unlogged, user_slots
from primacy.engines.postgresql.archive_gaps import REPORT_EVERY_S
from primacy.engines.postgresql.archive_queue import ArchiveQueue
from primacy.engines.postgresql.config_file import overrides, remove_overrides
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.failover_slots import FailoverSlots
from primacy.engines.postgresql.log_checks import check_log
from primacy.engines.postgresql.login_settings import check_login_settings
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.parameters import STANDBY_MINIMUMS
from primacy.engines.postgresql.repairs import Repairs
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import DATABASES, node_role
from primacy.engines.postgresql.unlogged_survey import survey_unlogged
from primacy.engines.postgresql.wraparound import check_id_ages
from primacy.errors import PrimacyError, Unavailable
from primacy.model import Finding
from primacy.net.names import known
from primacy.replication.records import SYSTEM_SETTING, UNLOGGED_CONTENTS, LocalObject

UNUSED_SLOT_S = 60.0
"""How long a slot that no node needs here may stand still before it is dropped."""
RETENTION_CHANGE_MIN = 0.25
FAILING_AFTER_S = 30.0
PUBLISHED_MAX = 20
"""The most unlogged relations, and the most settings, that a node's status names."""

_IS_DATABASE_WANTED = rf"""
SELECT CASE WHEN EXISTS (SELECT FROM pg_stat_get_activity(NULL)
  WHERE state <> 'idle' AND query ~* '(drop|create|alter)\s+database' AND {catalog.CLIENTS}
     OR state = 'disabled' OR backend_type = 'startup' AND wait_event_type = 'Lock')
THEN EXISTS (SELECT FROM pg_lock_status() JOIN pg_database d ON d.oid = objid
  WHERE classid = 'pg_database'::regclass AND datname = %s AND database = 0
  AND mode IN ('ShareLock', 'AccessExclusiveLock'))
ELSE false END
"""
"""Whether a session holds or awaits the lock with which a database is dropped or copied."""

Step = Callable[[], Awaitable[list[Finding]]]


class Maintenance:
    """Brings a server in line with the configuration, and finds what needs an operator."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._sql = server.sql
        self._settings = server.settings
        self._peers = {n: (each, {each.host}) for n, each in server.settings.peers.items()}
        """Each with the IP addresses of its host, which the server's files contain."""
        self.nodes_seen = set(self._peers)
        """Every node that has been a peer since this object was created."""
        self._repairs = Repairs(server)
        self.failover_slots = FailoverSlots(server)
        self._archive = ArchiveQueue(server)
        self._still_since_s: dict[tuple[str, int], float] = {}
        """Since when each slot, given by its name and LSN, has been at that LSN."""
        self._ran_s: dict[str, float] = {}
        self._failing_since_s: dict[str, float] = {}
        self._running_steps = asyncio.Lock()
        self._checkpointed_epoch = 0
        self._user_slots: tuple[LocalObject, ...] = ()
        self._unlogged: tuple[LocalObject, ...] = ()
        self._overrides: tuple[LocalObject, ...] = ()
        self._surveying = asyncio.Lock()
        """Without it, an older survey could replace the result of a newer one."""

    @property
    def local_objects(self) -> tuple[LocalObject, ...]:
        """What was last read. A successor compares it after the server has stopped."""
        return self._user_slots + self._unlogged + self._overrides + self._archive.local_objects

    def forget_local_objects(self) -> None:
        self._user_slots = self._unlogged = self._overrides = ()

    def read_kept_files(self) -> None:
        """Find the local objects that need no running server, when the agent starts. Blocks."""
        layout = self._server.layout
        with suppress(OSError):
            self._archive.gaps.read()
            has_stopped = self._server.wal.is_shut_down and unlogged.find(layout.pgdata)
            if has_stopped or layout.unlogged.exists():
                self._unlogged = (LocalObject(UNLOGGED_CONTENTS, "tables"),)

    async def run_once(self) -> None:
        """Run the steps that are due, and then raise the first failure."""
        server = self._server
        await self._reconcile_files()
        sample = await server.sample()
        if sample.startup.wait == "RecoveryPause" and await self._restart_for_limits():
            return
        # The server runs with another apply delay than the configured one, so write the files
        # again.
        if sample.delay_s and self._settings.delay_s not in (0, sample.delay_s):
            await server.configure()
        if server.pending_settings:
            await server.ask_settings()
        if sample.is_streaming:
            self._unlogged = ()  # A standby's unlogged tables are empty.
        steps = self._steps(sample)
        for name in server.notices.conditions.keys() - steps.keys():
            del server.notices.conditions[name]
        async with self._running_steps:  # Two runs at once would update the same catalog rows.
            failures = [await self._run(name, *step) for name, step in steps.items()]
        if failure := next(filter(None, failures), None):
            raise failure

    def _steps(self, sample: Sample) -> dict[str, tuple[Step, float]]:
        """Return each step by what it does, with the least time between two runs."""
        sql, repairs = self._sql, self._repairs
        steps: dict[str, tuple[Step, float]] = {
            "choose a database": (self._choose_database, 0),
            "check the slots": (lambda: self._tidy_slots(sample), 0),
            "check the settings": (lambda: check_login_settings(self._server), 5),
            "check the server's log": (lambda: check_log(self._server), 10),
            "report gaps in the archive": (self._archive.gaps.report, REPORT_EVERY_S),
            "limit the retained WAL": (self._adjust_retention, 60),
        }
        if sample.in_recovery:
            return steps
        survey: dict[str, tuple[Step, float]] = {
            "look for unlogged tables": (self.read_unlogged, 10)
        }
        return {
            "restore primacy's roles": (repairs.roles, 0),
            "check the subscriptions": (repairs.subscriptions, 0),
            "mark the logical slots for failover": (self.failover_slots.mark, 0),
            **steps,
            "hand over the archive queue": (lambda: self._archive.maintain(sample.flushed), 0),
            "restore the database postgres": (repairs.database, 2),
            "restore primacy.heartbeat": (repairs.heartbeat_table, 2),
            "check role defaults": (lambda: risks.in_shared_catalogs(sql), 2),
            "check the age of transaction IDs": (lambda: check_id_ages(sql), 10),
            **(survey if sample.role.is_open else {}),
        }

    async def _run(self, name: str, step: Step, every_s: float) -> Exception | None:
        """Run a step if it is due, keep its findings, and return its error if it has failed."""
        conditions = self._server.notices.conditions
        now_s = self._server.clock.now_s()
        if name in conditions and now_s - self._ran_s[name] < every_s:
            return None
        self._ran_s[name] = now_s
        try:
            conditions[name] = await step()
        except (PrimacyError, OSError) as error:
            if now_s - self._failing_since_s.setdefault(name, now_s) >= FAILING_AFTER_S:
                reason = error.what if isinstance(error, PrimacyError) else error
                remedy = "Remove the cause, such as a lock or an event trigger. It is tried again."
                conditions[name] = [
                    Finding("database", "warning", f"cannot {name}: {reason}", remedy)
                ]
            return error
        self._failing_since_s.pop(name, None)
        return None

    async def _reconcile_files(self) -> None:
        """Undo ALTER SYSTEM for managed settings, and reload after that or a change of nodes."""
        server, settings = self._server, self._settings
        peers = {n: (each, {*known(each.host).addresses}) for n, each in settings.peers.items()}
        self.nodes_seen.update(peers)
        removed = await asyncio.to_thread(remove_overrides, settings, server.layout.pgdata)
        kept = sorted((await asyncio.to_thread(overrides, server.layout.pgdata)).items())
        self._overrides = tuple(
            LocalObject(SYSTEM_SETTING, name, is_copy=True, checksum=zlib.crc32(text.encode()))
            for name, text in kept[:PUBLISHED_MAX]
        )
        if removed:
            server.notices.add(
                f"ALTER SYSTEM was undone for {listed(removed)}",
                "Change settings in primacy.toml, with `primacy config apply`.",
            )
        if removed or peers != self._peers:
            await server.configure()
            self._peers = peers

    async def _choose_database(self) -> list[Finding]:
        """Leave a database that a user wants to drop, rename or copy, and return afterwards."""
        server, sql = self._server, self._sql
        current = sql.database
        other = next(name for name in DATABASES if name != current)
        if current != DATABASES[0] or await sql.value(_IS_DATABASE_WANTED, current):
            # A `datconnlimit` of -2 marks a database whose DROP was interrupted.
            is_open = (
                "SELECT datallowconn AND datconnlimit > -2 FROM pg_database WHERE datname = %s"
            )
            if await sql.value(is_open, other) and not await sql.value(_IS_DATABASE_WANTED, other):
                server.prefer_database(other)
        await asyncio.to_thread(server.record_login)
        return []

    async def mirror_upstream(self) -> None:
        """On a standby, retain the WAL that the upstream retains for other nodes and archiving."""
        server, role = self._server, self._server.role
        if role.upstream is None or role.is_repairing or self._settings.delay_s:
            return
        with peer_pool(self._settings, role.upstream) as upstream:
            await self._archive.mirror(upstream)
            theirs = await slots.read_slots(upstream)
            # `slots_for("")` names the slots of the nodes that stream from the primary.
            await slots.mirror(server.sql, self._settings.slots_for(""), theirs)
            await self.failover_slots.hasten_copies(upstream, theirs)

    async def checkpoint_new_timeline(self) -> None:
        """Finish the checkpoint after a promotion early, because pg_rewind depends on it."""
        role, sql = self._server.role, self._sql
        if role.is_primary and role.epoch != self._checkpointed_epoch:
            if await sql.value("SELECT pg_is_in_recovery()"):
                return
            timeline = await sql.value("SELECT timeline_id FROM pg_control_checkpoint()")
            if timeline != self._server.wal.history().timeline:
                await sql.value("CHECKPOINT", within_s=None)
            self._checkpointed_epoch = role.epoch

    async def _restart_for_limits(self) -> bool:
        """Stop a standby whose replay has paused for good because the primary raised a limit."""
        server = self._server
        control = await server.programs.control_data(server.layout.pgdata)
        for name, (label, _) in STANDBY_MINIMUMS.items():
            if int(await server.sql.value(f"SHOW {name}")) < int(control[label]):
                server.notices.add_restart(
                    ReasonCode.LOWER_LIMITS,
                    f"its server was restarted, because the primary has raised {name}",
                    "Nothing is needed. The server now has the primary's value.",
                )
                await server.kill()
                return True
        return False

    async def _adjust_retention(self) -> list[Finding]:
        wanted_mb = await asyncio.to_thread(slots.retention_mb, self._settings)
        if abs(wanted_mb - self._server.role.retention_mb) > RETENTION_CHANGE_MIN * wanted_mb:
            await self._server.configure(retention_mb=wanted_mb)
        return []

    async def read_slots(self) -> dict[str, slots.Slot]:
        """Read the server's slots, and bring `local_objects` up to date."""
        current = await slots.read_slots(self._sql)
        self._user_slots = user_slots.local_objects(
            current, marks_all=self.failover_slots.marks_all
        )
        return current

    async def read_unlogged(self) -> list[Finding]:
        """Survey the unlogged relations of an open primary, and bring `local_objects` up to date.

        A promotion repairs the files of blank sequences before it opens. A read before that would
        keep the blank page in the server's buffers.
        """
        if self._server.role.is_open:
            await self._survey_unlogged()
        return []

    async def _survey_unlogged(self) -> None:
        async with self._surveying:
            filled = await survey_unlogged(self._settings, self._sql)
            self._unlogged = tuple(
                LocalObject(UNLOGGED_CONTENTS, it) for it in filled[:PUBLISHED_MAX]
            )

    async def refuse_unlogged(self) -> None:
        """Raise `Unavailable` if an unlogged relation has contents that are not disposable."""
        await self._survey_unlogged()
        if names := listed(each.name for each in self._unlogged):
            raise Unavailable(f"unlogged data has just been written: {names}", hint="Try again.")

    async def _tidy_slots(self, sample: Sample) -> list[Finding]:
        """Drop the node slots that have long been unused, and report users' stuck slots."""
        settings = self._settings
        now_s = self._server.clock.now_s()
        present = await self.read_slots()
        blocking = await self.failover_slots.drop_superseded(present) if sample.is_streaming else []
        # Wanted are the slots of the nodes that stream from this one, and of those that stream from
        # the primary (""), which this node may become unless it is delayed.
        wanted = settings.slots_for(settings.node)
        wanted |= frozenset() if settings.delay_s else settings.slots_for("")
        # The slots that may be stuck or unused, each with the LSN by which its progress is judged.
        positions = [
            (name, slot.confirmed or slot.restart)
            for name, slot in present.items()
            if name not in wanted and (slot.is_logical or not slot.is_active)
        ]
        self._still_since_s = {each: self._still_since_s.get(each, now_s) for each in positions}
        still_s = {name: now_s - since_s for (name, _), since_s in self._still_since_s.items()}
        for name in filter(slots.is_node_slot, still_s):
            if still_s[name] >= UNUSED_SLOT_S:
                await slots.drop_slots(self._sql, "slot_name = %s", name)
        awaited = [node for node in settings.others if node_role(node) in sample.role.slots]
        return [
            *blocking,
            *user_slots.findings(present, still_s, settings.node, is_standby=sample.in_recovery),
            *(() if sample.in_recovery else user_slots.stalls(present, still_s, awaited)),
        ]
