"""Carries users' logical slots through a change of primary, on version 17 and later.

The server synchronises the slots that are marked for failover. The primary marks them and keeps
their consumers behind the standbys, and each standby helps its copies to become ready. Nothing here
advances a user's slot or creates a missing one, because its consumer would skip changes.

Only the standbys that stream from the primary get copies. A consumer receives a change only once
every slot in `synchronized_standby_slots` has it. The primary chooses that list before it opens,
when it excludes a node or changes `acks`, and once a second:

- If at least `acks` standbys acknowledge, it lists those. They are in the sync set, so the
  promotion rule keeps what they all have.
- If fewer do, it lists all direct standbys and those that it listed before. Commits are waiting,
  and a failover could remove them.
- If `acks` is 0, it lists the direct standbys that have caught up, of which the most advanced is
  promoted.

A new copy is temporary until the primary's slot has passed the oldest WAL and catalog rows that the
standby can vouch for. Every five seconds, a standby that lacks a copy makes the primary log a
snapshot, and wakes its own synchronising worker.

A former primary has to drop its original slot before it can get a copy. It first duplicates the
slot under a name that begins with `primacy_node__`, and drops the duplicate after a minute. That
retains the WAL and the rows, so the copy is ready even if the consumer is paused.

A cascading replica gets copies only while it is in the sync set. PostgreSQL cannot drop them
afterwards, and they would hold back vacuum, so a minute after it has left, its server is restarted
without them.

`server.role` is the server's stored configuration, in which `slots` is the list that was last
chosen. A `Sample` is one reading of the server, and its `senders` are the WAL senders. A slot
`is_synced` if it is a copy, and `confirmed` is the LSN that its consumer has confirmed.
"""

import math
import re
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from primacy.codes import ReasonCode
from primacy.engines.postgresql import backends, slots
from primacy.engines.postgresql.config_file import copies_slots, standby_name
from primacy.engines.postgresql.connection import AgentPool, Pool, peer_pool, socket_login
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import NODE_PREFIX, PostgresSettings, node_role
from primacy.engines.postgresql.slots import Slot
from primacy.engines.postgresql.user_slots import drop_statement
from primacy.errors import Unavailable
from primacy.model import Finding

MARK_S = 2.0
DISCONNECT_EVERY_S = 60.0
"""A consumer is disconnected again only after this time, if its slot could not be marked."""
STALE_AFTER_S = 60.0

_TABLE_COPY = re.compile(r"pg_\d+_sync_\d+_\d+")
"""The slot with which a subscription copies one table. It is dropped when the copy is complete."""
_DISCONNECT = (
    "SELECT count(pg_terminate_backend(active_pid)) FROM pg_get_replication_slots()"
    " WHERE slot_name = '{name}' AND active_pid = {pid}"
)
_HOLD = (
    "SELECT pg_copy_logical_replication_slot(%s::name,"
    f" ('{NODE_PREFIX}_' || md5(%s::text))::name, false)"
)
"""Copies a logical slot, to retain its WAL and rows after the original is dropped.

The copy is named like the slot of an unknown node, so `maintenance.py` drops it after a minute.
"""


def awaited_slots(
    settings: PostgresSettings, sample: Sample, present: Mapping[str, Slot]
) -> frozenset[str]:
    """Choose the physical slots that must have a change before a consumer receives it.

    The standbys that acknowledge are in the sync set. If they are as many as a commit needs, every
    successor has what they all have, and no other node can hold the consumers up. Otherwise commits
    are waiting, and a failover could remove them, so the consumers wait for every candidate.
    """
    role = sample.role
    direct = frozenset(map(node_role, settings.direct_standbys))
    nodes = {node_role(node): node for node in settings.others}
    senders = {each.pid: each for each in sample.senders}
    in_use = {
        name: senders[slot.pid]
        for name, slot in present.items()
        if name in nodes and slot.pid in senders
    }
    if not role.acks:
        return direct.intersection(name for name, sender in in_use.items() if sender.is_caught_up)
    acknowledging = frozenset(
        name
        for name, sender in in_use.items()
        # A standby uses this application name only while it acknowledges in this epoch.
        if sender.name.lower() == standby_name(nodes[name], role.epoch)
        and nodes[name] not in role.excluded
    )
    if len(acknowledging) >= role.acks:
        return acknowledging
    # Some minor versions reject the whole list if one of its slots does not exist.
    candidates = direct | role.slots | acknowledging
    existing = candidates.intersection(present)
    return existing if len(existing) >= role.acks else candidates


async def read_awaited_slots(server: Server) -> frozenset[str]:
    """Read the server's state, and return what `awaited_slots` chooses for it."""
    if not server.synchronises_slots:
        return frozenset()
    present = await slots.read_slots(server.sql)
    return awaited_slots(server.settings, await server.sample(), present)


class FailoverSlots:
    """The periodic steps of one server."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._sql = server.sql
        self._disconnected_s: dict[str, float] = {}
        self._maintained_s = server.clock.now_s()
        """When the copies were last known to be absent or in the care of the server."""

    @property
    def marks_all(self) -> bool:
        """Whether every logical slot is to be marked for failover, and the server supports that."""
        return self._server.settings.marks_all_slots and self._server.synchronises_slots

    async def mark(self) -> list[Finding]:
        """On the primary, turn on the failover option of each logical slot that lacks it.

        That needs the slot for a moment, so a consumer that streams from it is disconnected. A slot
        that is being created or read with SQL is left for a later round.

        Like every step of `maintenance.py`, it returns a list of findings, which is always empty.
        """
        if not self.marks_all or not self._server.role.is_open:
            return []
        now_s = self._server.clock.now_s()
        unmarked = {
            name: slot
            for name, slot in (await slots.read_slots(self._sql)).items()
            if _is_usable(name, slot) and not slot.is_failover
        }
        self._disconnected_s = {n: s for n, s in self._disconnected_s.items() if n in unmarked}
        for name, slot in unmarked.items():
            if not slot.is_active:
                await self._mark(name)
            elif await self._may_disconnect(name, slot):
                self._disconnected_s[name] = now_s
                await self._mark(name, consumer_pid=slot.pid)
        return []

    async def _may_disconnect(self, name: str, slot: Slot) -> bool:
        """Whether a slot's consumer may be disconnected in order to mark the slot.

        It must be streaming, must not be copying a table, and must not have been disconnected
        lately.
        """
        since_s = self._server.clock.now_s() - self._disconnected_s.get(name, -math.inf)
        if _TABLE_COPY.fullmatch(name) or since_s < DISCONNECT_EVERY_S:
            return False
        return any(each.pid == slot.pid for each in (await self._server.sample()).senders)

    async def _mark(self, name: str, *, consumer_pid: int = 0) -> None:
        """Turn a slot's failover option on, after disconnecting its consumer if one is given.

        The server allows only lower-case letters, digits and underscores in `name`.
        """
        with _replication_pool(self._server) as sql:
            own_pid = await sql.value("SELECT pg_backend_pid()")
            if consumer_pid:
                await sql.value(_DISCONNECT.format(name=name, pid=consumer_pid))
            try:
                await sql.value(f'ALTER_REPLICATION_SLOT "{name}" (FAILOVER true)', within_s=MARK_S)
            except Unavailable:  # If a consumer came first, the command would wait for ever.
                self._server.signal(signal.SIGTERM, child=own_pid)
                raise

    async def drop_superseded(self, own: dict[str, Slot]) -> list[Finding]:
        """On a former primary, drop the logical slots that the new primary has taken over.

        The server cannot synchronise a slot while it has an original of the same name. Dropped
        slots are also removed from `own`. Two kinds stay. One that the upstream lacks blocks
        nothing, and is the last copy. One that was never marked for failover is not the ancestor of
        the upstream's, so it is only reported.
        """
        server = self._server
        originals = [n for n, slot in own.items() if _is_users(n, slot) and not slot.is_synced]
        if not originals or server.role.upstream is None or not server.synchronises_slots:
            return []
        with peer_pool(server.settings, server.role.upstream) as upstream:
            theirs = await slots.read_slots(upstream)
        blocking = [name for name in originals if name in theirs and theirs[name].is_failover]
        for name in [name for name in blocking if own[name].is_failover]:
            # While a slot retains the same WAL and rows, the new copy is ready at once. Otherwise
            # it has to wait until the consumer advances.
            with suppress(Unavailable):
                await self._sql.value(_HOLD, name, name)
            await slots.drop_slots(self._sql, "slot_name = %s AND pg_is_in_recovery()", name)
            del own[name]
        if not (names := [name for name in blocking if name in own]):
            return []
        node = server.settings.node
        return [
            Finding(
                "database",
                "warning",
                "no slot can be synchronised to it, because it has its own slots with the same"
                f" names as the primary's: {listed(names)}",
                "They may hold changes that their consumers have missed. Read those on"
                f" {node} with pg_logical_slot_get_changes, and then run there:"
                f" {drop_statement(names)}",
            )
        ]

    async def discard_stale_copies(self) -> None:
        """Remove the copies of a standby that no longer synchronises slots.

        They would retain WAL and hold back vacuum in the whole cluster for good. The server refuses
        to drop a synchronised slot during recovery, so they go with a restart.
        """
        server = self._server
        now_s = server.clock.now_s()
        role = server.role
        if role.upstream is None or role.is_repairing or copies_slots(server.settings, role):
            self._maintained_s = now_s
        if not server.synchronises_slots or now_s - self._maintained_s < STALE_AFTER_S:
            return
        own = await slots.read_slots(self._sql)
        self._maintained_s = now_s
        names = [name for name, slot in own.items() if slot.is_synced]
        if names and server.role is role:
            server.notices.add_restart(
                ReasonCode.OUTDATED_SLOTS,
                f"its server was restarted to remove its outdated copies of {listed(names)}",
                "Nothing is needed. Cascading, delayed and analytics replicas keep no copies.",
            )
            server.unwanted_slots = names
            await server.stop()

    async def hasten_copies(self, upstream: Pool, theirs: Mapping[str, Slot]) -> None:
        """On a standby, shorten the time until its copies are ready and current.

        The server's worker sleeps for up to 30 s. A new copy also waits until the consumer has
        passed a snapshot record, and the primary writes one only every 15 s.
        """
        server = self._server
        if not server.synchronises_slots or not copies_slots(server.settings, server.role):
            return
        own = await slots.read_slots(self._sql)
        wanted = {n: slot for n, slot in theirs.items() if _is_usable(n, slot) and slot.is_failover}
        ready = {n: slot for n, slot in own.items() if slot.is_synced and not slot.is_temporary}
        if any(slot.is_active and name not in ready for name, slot in wanted.items()):
            await upstream.value("SELECT pg_log_standby_snapshot()")
        is_current = wanted.keys() == ready.keys() and all(
            ready[name].confirmed >= slot.confirmed for name, slot in wanted.items()
        )
        if not is_current and (worker := backends.child_titled(server.pid, b"slotsync worker")):
            server.signal(signal.SIGHUP, child=worker)


def _is_users(name: str, slot: Slot) -> bool:
    """Whether it is a user's permanent logical slot."""
    return slot.is_logical and not slot.is_temporary and not slots.is_node_slot(name)


def _is_usable(name: str, slot: Slot) -> bool:
    """Whether it is a user's permanent logical slot that is complete and valid."""
    return _is_users(name, slot) and slot.confirmed > 0 and not slot.is_lost


@contextmanager
def _replication_pool(server: Server) -> Iterator[Pool]:
    """Yield a pool for replication commands. Its statements cannot have parameters."""

    @contextmanager
    def login() -> Iterator[dict[str, str]]:
        with socket_login(server.settings) as parameters:
            yield parameters | {"replication": "database"}

    pool = AgentPool(login, (server.sql.user,), lambda: server.version)
    try:
        yield pool
    finally:
        pool.close()
