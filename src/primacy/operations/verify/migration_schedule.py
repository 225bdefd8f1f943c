"""The agent task that starts a comparison once schema changes have stopped.

The comparison runs in a *side process* of each agent. Those are not started earlier, because they
would slow the migration down. A *round* is one attempt to compare all that is due, and an
*obstacle* is the reason why some of it had to wait.

Once there has been no change for 2 s, the primary's agent writes `cluster/verify/round`, which
starts them. If something remains due, another round starts when the set of replicating nodes
changes, and otherwise after a pause that doubles from 5 s to an hour.
"""

from contextlib import suppress

from primacy.coordination.api import Put, Store, Txn, absent, unchanged
from primacy.errors import PrimacyError
from primacy.model import Member, Revision
from primacy.node.components import Components
from primacy.operations.verify.roster import replicating_copies
from primacy.replication.records import decoded
from primacy.verification.records import MIGRATION_KEY, ROUND_KEY, Migration

POLL_S = 0.5
QUIET_S = 2.0
"""Schema changes have stopped if there has been none for this long."""
OVERDUE_S = 10.0
"""If they never stop, a round is started this often."""
OBSTACLE_POLL_S = 2.0
RETRY_MIN_S = 5.0
RETRY_MAX_S = 3600.0
"""After an obstacle the pause doubles, but it ends when another set of replicas is ready."""


class MigrationSchedule:
    """`run` it in a task of the agent. Only the primary's starts rounds."""

    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._clock = parts.clock
        self._store = store
        self._started_s = parts.clock.now_s()
        """When the last round was started, or when a comparison last became due."""
        self._retry_s = RETRY_MIN_S
        self._last_members: frozenset[Member] = frozenset()
        """The nodes that were replicating when the last round was started."""

    async def run(self) -> None:
        while True:
            pause_s = OBSTACLE_POLL_S
            with suppress(PrimacyError):  # Outages of the store are reported elsewhere.
                migration, revision = await self._until_due()
                await self._start_round_if_due(migration, revision)
                pause_s = OBSTACLE_POLL_S if migration.obstacle else POLL_S
            await self._clock.sleep(pause_s)

    async def _until_due(self) -> tuple[Migration, Revision]:
        while True:
            current = await self._store.range(MIGRATION_KEY)
            for item in current.items:
                if (migration := decoded(Migration, item.value)).is_due:
                    return migration, item.mod
            following = Revision(current.revision + 1)
            async with self._store.watch(MIGRATION_KEY, from_revision=following) as batches:
                async for batch in batches:
                    if batch.changes:
                        break
            self._started_s = self._clock.now_s()

    async def _start_round_if_due(self, migration: Migration, revision: Revision) -> None:
        """Start a round if this node is the primary, unless it is too early.

        It is too early while the schema is still changing, and for a while after a round with the
        same replicas has met an obstacle.
        """
        waited_s = self._clock.now_s() - self._started_s
        is_quiet = abs(self._clock.wall_s() - migration.changed_at_s) >= QUIET_S
        if not is_quiet and waited_s < OVERDUE_S:
            return
        members = await replicating_copies(self._parts.config, self._store, self._parts.node)
        is_repeat = bool(migration.obstacle) and members == self._last_members
        if not members or (is_repeat and waited_s < self._retry_s):
            return
        compares = (absent(ROUND_KEY), unchanged(MIGRATION_KEY, revision))
        if (await self._store.txn(Txn(compares, (Put(ROUND_KEY, b""),)))).is_success:
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S) if is_repeat else RETRY_MIN_S
            self._last_members = members
            self._started_s = self._clock.now_s()
