"""The steps of one move. Each can be repeated, by this process or by another.

A *move* takes rows from a *source* shard to its *targets* while clients go on writing. For most of
that time the rows exist twice. Each shard has a *key list* of those that it does not own, and the
map *hides* them by telling queries to skip these keys. On PostgreSQL, a policy shows a user only
the keys of rows that it may read in the table itself.

1. `check` enters the job in the map, which keeps schema changes out, and guards the tables against
   the clients of the shards' own URLs.
2. `prepare` starts to record the source's changes, before any row is read.
3. `copy`, `follow` and `verify` make the copies equal to the originals (`copier.py`).
4. `cut_over` closes the source, applies the last changes and swaps the map.
5. `clean_up` deletes what the map hides.

The swap is the only commit point. Before it, the map hides the copies on the targets, and after it
the originals on the source. Step 5 therefore both finishes and cancels a move.

The source is closed by raising its *fence*, the lowest map version that it serves, to the next
version, which does not exist yet. It can reopen only when a map of that version is stored. If that
map is not the mover's, the mover's compare-and-swap fails, however long it was paused. The mover's
writes to the shards carry the job's fencing token, so a former mover cannot overwrite the work of
its successor.

An `Addition` is a move to a cluster that becomes a new shard, and a `Declaration` one that changes
how tables are distributed. `Control` reads and writes the map, whose `cutovers` counts the job's
moves that have been swapped in. The `Workspace` has the temporary objects on the shards.
`TriggerRows` is a shard whose changes triggers record; on SQLite, the change feed does that.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress

from msgspec.structs import replace

from primacy.coordination.jobs import JobRun
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.sharding.control import Control
from primacy.sharding.dumps import copy_catalog, dumped
from primacy.sharding.guards import schema_locked, update_guards
from primacy.sharding.guards.declarations import store_declarations
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.tables import with_schema
from primacy.sharding.moves.checks import check_durability, check_empty, check_move, check_schemas
from primacy.sharding.moves.copier import Copier
from primacy.sharding.moves.engines.base import TriggerRows, unmovable
from primacy.sharding.moves.move import Addition, Declaration, Move
from primacy.sharding.moves.workspace import Workspace

CATCH_UP_ROUNDS = 10


class Mover:
    """Runs `move`, which has the number `index` in its job.

    The job's data records the `targets`, the tables that are `copied`, the one that it is
    `copying`, and as `started` the index of a move that may have left copies.
    """

    def __init__(self, control: Control, run: JobRun, move: Move, index: int) -> None:
        self._control = control
        self._run = run
        self._move = move
        self._index = index
        self.space = Workspace(control, run, index)
        control.conditions = (run.fence,)
        if isinstance(move, Addition):
            control.connect(move.shard)

    def check(self) -> None:
        """Enter the job in the map, give a new shard its schema, and check the move."""
        control = self._control
        move = self._move
        tables = control.catalog(move.source).map_tables()
        control.publish(
            lambda old: replace(
                with_schema(old, tables), job=self._run.job.id, cutovers=self._index
            )
        )
        control.require_no_ddl()  # New DDL is refused now that the map names the job.
        if isinstance(move, Addition):
            self._create_schema(move)
            if declarations := control.catalog(move.source).declarations:
                store_declarations(control.session(move.shard.name), declarations.values())
        copier = Copier(self.space, move)
        with schema_locked(control):
            after = move.apply(control.map)
            shards = (
                after.shards if isinstance(move, Declaration) else [move.source, *copier.targets]
            )
            update_guards(control, control.catalog(move.source), after, shards=shards)
        check_move(control, move, list(copier.tables.values()), copier.targets)
        self._save(targets=copier.targets, position="", copied=[], started=None)

    def _create_schema(self, move: Addition) -> None:
        control = self._control
        for table in control.catalog(move.shard.name).map_tables():
            check_empty(control, [move.shard.name], table)
        self._copy_catalog(move)

    def _copy_catalog(self, move: Addition) -> None:
        control = self._control
        with dumped(control.url, [control.shard(move.source), move.shard]) as dumps:
            original, new = dumps.values()
            copy_catalog(original, new, self.space.report)
            # A note says what could not be read and so was not copied. One is enough.
            for note in (*original.notes, *new.notes)[:1]:
                self._run.report(f"  Note: {note}.")

    def prepare(self) -> None:
        """Record the source's changes from now on, and make all routers skip the copies."""
        source = self._move.source
        copier = Copier(self.space, self._move)
        for shard in (source, *copier.targets):
            rows = self.space.rows(shard)
            rows.create_token(self.space.name(shard, "token"))
            for key, name in copier.key_lists.items():
                rows.create_key_list(name, copier.tables[key])
        if isinstance(rows := self.space.rows(source), TriggerRows):
            self.space.take_tokens([source])
            catalog = self._control.catalog(source)
            for log, table in copier.logs.items():
                self.space.alter(source, rows.capture(log, table, catalog), needs_token=True)
        hidden = {shard: copier.key_lists for shard in copier.targets if copier.key_lists}
        self._control.publish(lambda old: replace(old, hidden=hidden), [source, *hidden])
        self._save(started=self._index)

    def copy(self) -> None:
        """Copy each table that is not done yet. One that was interrupted is only repaired."""
        with self._copier() as copier:
            copier.checkpoint()
            for name, table in copier.tables.items():
                if name not in (copied := self._run.job.data["copied"]):
                    is_resumed = self._run.job.data.get("copying") == [self._index, name]
                    self._save(copying=[self._index, name])
                    copier.copy(table, only_differences=is_resumed)
                    self._save(copied=[*copied, name])

    def follow(self) -> None:
        with self._copier() as copier:
            copier.checkpoint()

    def verify(self) -> None:
        """Compare all moving rows with their copies, and repair the differences."""
        with self._copier() as copier:
            for table in copier.tables.values():
                copier.remove_extra(table)
                copier.copy(table, only_differences=True)
            copier.checkpoint()

    def cut_over(self) -> None:
        """Give the rows to their targets, unless an earlier attempt has done so.

        To keep the pause short, it first applies changes until their number stops falling. It
        raises `Unavailable` if the last ones take longer than the budget, and the source then keeps
        the rows.
        """
        control = self._control
        source = self._move.source
        budget_s: float = self._run.job.params["max_pause_s"]

        def finish(old: ShardMap) -> ShardMap:
            copier.follow(deadline_s)
            hidden = {source: copier.key_lists} if copier.key_lists else {}
            return replace(self._move.apply(old), hidden=hidden, cutovers=self._index + 1)

        # A swap whose answer was lost must not arrive while rows are being copied again.
        # Storing the same map under a new version makes such a swap fail.
        control.switch([], lambda old: old)
        if control.map.cutovers > self._index:
            return
        with self._copier() as copier:
            self._check_ready(copier)
            copier.checkpoint()
            backlog = copier.follow()
            for _ in range(CATCH_UP_ROUNDS):
                # Stop when a round has no fewer changes than the one before.
                if backlog <= (backlog := copier.follow()):
                    break
            deadline_s = control.clock.now_s() + budget_s
            pause_s = control.switch([source], finish, budget_s / 2)
        self._save(pauses_s=[*self._run.job.data.get("pauses_s", []), pause_s])

    def _check_ready(self, copier: Copier) -> None:
        """Check the schemas, replication and triggers again, since the cutover cannot be undone."""
        control = self._control
        shards = [self._move.source, *copier.targets]
        if isinstance(self._move, Addition):  # Roles and privileges can change during a job.
            self._copy_catalog(self._move)
        check_schemas(control, shards, copier.tables.values())
        if copier.tables:
            check_durability(control, self._move, shards, Unavailable)
        if isinstance(rows := self.space.rows(self._move.source), TriggerRows):
            for log, table in copier.logs.items():
                if not rows.captures(log, table):
                    why = "the trigger that records their changes has been dropped or disabled"
                    raise unmovable(table.name, why, "Start the move again.")

    def clean_up(self) -> None:
        """Delete the rows that their shard does not own, and drop the temporary objects."""
        control = self._control
        current = self._control.refresh()
        if current.job != self._run.job.id:
            return
        source = self._move.source
        targets = self._run.job.data.get("targets", [])
        has_started = self._run.job.data.get("started") == self._index
        if not has_started:  # A former mover may still be creating triggers.
            self.space.rows(source).create_token(self.space.name(source, "token"))
            self.space.take_tokens([source])
        self.space.sweep(source, only_triggers=True)
        if has_started:
            with self._unless_candidate_is_down():
                self._purge(current)
            self._save(started=None)
        members = [each for each in (source, *targets) if each in current.shards]
        control.publish(lambda old: replace(old, hidden={}), members)
        self.space.sweep(source)
        with self._unless_candidate_is_down():
            for shard in targets:
                self.space.sweep(shard)

    def _unless_candidate_is_down(self) -> AbstractContextManager[None]:
        """Ignore that a cluster is unreachable if it was to be added but never became a shard.

        Otherwise it would keep its job from being cancelled.
        """
        move = self._move
        shards = self._control.map.shards
        is_candidate = isinstance(move, Addition) and move.shard.name not in shards
        return suppress(Unavailable, OutcomeUnknown) if is_candidate else nullcontext()

    def _purge(self, current: ShardMap) -> None:
        """Delete the originals on the source after the cutover, or else the targets' copies."""
        if current.cutovers > self._index:
            lists = current.hidden.get(self._move.source, {})
            shards = [self._move.source]
            tables = [current.tables[name] for name in lists]
        else:
            copier = Copier(self.space, self._move)
            shards = copier.targets
            tables = list(copier.tables.values())
            lists = copier.key_lists
        self.space.claim(shards, tables)
        for shard in shards:
            for table in tables:
                self.space.purge(shard, table, lists.get(table.name))

    def finish_job(self) -> None:
        """Clean up, and take the job out of the map, which allows schema changes again."""
        control = self._control
        self.clean_up()
        control.publish(lambda old: replace(old, job="", cutovers=0))
        # A table that is back on one shard loses its guard. The monitor covers the other shards.
        involved = {self._move.source, *self._run.job.data.get("targets", [])}
        with schema_locked(control):
            shards = [each for each in control.map.shards if each in involved]
            update_guards(control, control.catalog(shards[0]), control.map, shards=shards)

    @contextmanager
    def _copier(self) -> Iterator[Copier]:
        with closing(Copier(self.space, self._move)) as copier:
            self.space.claim([self._move.source, *copier.targets], list(copier.tables.values()))
            yield copier

    def _save(self, **values: object) -> None:
        self._control.call(self._run.save(**values))
