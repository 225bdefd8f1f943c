"""A MySQL or MariaDB session that can move to another server.

Reading a session's state changes it and releases its locks, so that is done only before a planned
stop. After a crash, a session continues if its journal is complete.

`../session.py` runs the session, and calls the hooks of `../hooks.py`. The class here implements
them in four groups:

1. Before a planned stop, `_save` asks the server for the state, in a *reading* (`reading.py`).
2. After a crash, `_recall` uses the *journal* instead, which has the SET and USE statements with
   constant values since the last reading.
3. On a new server, `_restore` recreates the state.
4. Between two requests, `_assist` does an *errand*: work that must precede the next request, such
   as preparing its statement again.

Each raises `Unmovable` for an *obstacle*, which is a reason why the session cannot continue on
another server. They judge from these sources:

- `_commands.facts` is what the router has learnt from the session's requests. Its `possible` is
  what those statements may have done, and its `chosen` the system variables that they assigned.
- The *inventory* is a server's stored code, and the *reach* is what the session may have done,
  directly or through that code (`stored_code.py`).
- `_commands.previous` follows the values that the last statement has left, such as ROW_COUNT(). A
  *follow-up* is a request that asks for one of them. A value is *lost* if it stayed behind in a
  move, and asking for it then ends the session.

The base classes log in (`connection.py`) and refuse what would not replicate (`reviews.py`). They
supply `_tracker`, which follows the packets, and `_channel`, on which the router sends its own
statements to the session's server.
"""

import asyncio
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Self, assert_never

from primacy.errors import Corrupt
from primacy.net.network import Network
from primacy.routing.link import Link
from primacy.routing.moving.decisions import Succession
from primacy.routing.moving.mysql import (
    catalog,
    commands,
    packets,
    questions,
    restoring,
    state,
    unreplicated,
)
from primacy.routing.moving.mysql.channel import Result, ServerError, query
from primacy.routing.moving.mysql.connection import ConnectionMode
from primacy.routing.moving.mysql.effects import Name, Trait, Value
from primacy.routing.moving.mysql.packets import Command
from primacy.routing.moving.mysql.previous import Expected, left_behind
from primacy.routing.moving.mysql.reading import Reading, check_reach
from primacy.routing.moving.mysql.reviews import RECENT_S, ReviewingConnection
from primacy.routing.moving.mysql.statements import context_of
from primacy.routing.moving.mysql.stored_code import Reach
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.pipe import ClientSide
from primacy.routing.remote.client import RemoteCluster
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.route import Destination, Intent
from primacy.routing.session import Arrival, SessionContext
lazy from primacy.routing.moving.mysql import inspector

FOLLOW_UP_S = 0.05
"""How long a drain waits for a question about the previous statement that was not announced."""
FOUND_ROWS_MAX, COUNTED_ROWS_MAX = 1000, 10_000_000
"""The highest FOUND_ROWS() that is restored, without and with SQL_CALC_FOUND_ROWS."""
LOCK_NAMES_MAX = 100

_UNCERTAIN = frozenset((Trait.DYNAMIC, Trait.LOCKS, Trait.CREATES_TEMPORARY))


class MySqlMode(ConnectionMode):
    @classmethod
    def for_node(
        cls, secret: bytes, _network: Network, _custom: Collection[str] | None, state_dir: Path
    ) -> Self:
        return cls(inspector.Inspector(state_dir, secret))

    @classmethod
    def for_application(cls, _cluster: RemoteCluster, _settings: ClusterSettings) -> Self:
        return cls(None)

    def new_session(
        self, side: ClientSide, arrival: Arrival, context: SessionContext
    ) -> MySqlMovableSession:
        return MySqlMovableSession(side, arrival, context, self)


class MySqlMovableSession(ReviewingConnection):
    def __init__(
        self, side: ClientSide, arrival: Arrival, context: SessionContext, mode: MySqlMode
    ) -> None:
        super().__init__(side, arrival, context, mode)
        self._state: state.State | None = None
        """The state with which the journal begins. None stands for that of a new session."""
        self._is_recalled = False
        self._activity = (0, 0.0)
        """The last noticed value of `_saved.position`, which grows with each request, and when."""

    # ---- before a planned stop

    def note_idle(self) -> None:
        super().note_idle()
        if self._activity[0] != self._saved.position:
            self._activity = (self._saved.position, self._now_s())

    async def _stays_for_next_request(self) -> bool:
        """Wait for an open cursor, and for a client that may be about to ask for a value."""
        if self._commands.facts.is_busy:
            return True
        wait_s = await self._follow_up_wait_s()
        if self._client.buffer:
            return self._tracker.is_follow_up(bytes(self._client.buffer))
        if wait_s > 0:
            asyncio.get_running_loop().call_later(wait_s, self.wake)
        return wait_s > 0

    async def _follow_up_wait_s(self) -> float:
        """Return how much longer to wait for a follow-up. Zero or less means not at all."""
        self.note_idle()
        previous, idle_s = self._commands.previous, self._now_s() - self._activity[1]
        # An insert may have drawn from a sequence, whose value the client is then likely to ask
        # for. The inventory says if there are sequences, and is read only if that matters.
        expected = previous.expected(has_sequences=False)
        may_have_drawn = previous.expected(has_sequences=True) is not expected
        if may_have_drawn and idle_s < self._context.policy.drain_s and not self._client.buffer:
            with suppress(ConnectionError):
                databases = (await self._recent_inventory()).sequences
                expected = previous.expected(
                    has_sequences=self._commands.facts.database in databases
                )
        waits = {Expected.POSSIBLY: FOLLOW_UP_S, Expected.ANNOUNCED: self._context.policy.drain_s}
        return waits.get(expected, 0.0) - idle_s

    async def _may_leave_early(self) -> bool:
        """Allow an early move only if a reading cannot find an obstacle, which ends a session."""
        facts, previous = self._commands.facts, self._commands.previous
        if previous.asks_follow_ups or facts.lock_names or await self._follow_up_wait_s() > 0:
            return False
        with suppress(Unmovable, ConnectionError):
            return self._is_certain(await self._check_without_reading())
        return False

    async def _check_without_reading(self) -> Reach:
        """Return the session's reach, or raise `Unmovable` for an obstacle that is known.

        Raises `ConnectionError` if the inventory cannot be read.
        """
        reach = (await self._recent_inventory()).reach(self._commands.facts.possible)
        self._check_known(reach)
        for table in sorted(self._commands.facts.temporary):
            raise Unmovable(Ended.TEMPORARY, f"it has the temporary table {table}")
        return reach

    def _check_known(self, reach: Reach) -> None:
        self._commands.facts.check_movable()
        self._login.check_repeatable()
        check_reach(reach)

    def _is_certain(self, reach: Reach) -> bool:
        """Whether the session can move whatever a reading would find."""
        facts, possible = self._commands.facts, reach.possible
        # Only the server knows if these settings have a value with which a session may move.
        assigned = facts.chosen | possible.settings
        if assigned & catalog.NEUTRAL_VALUES.keys() or facts.may_find_inserted:
            return False
        if b"sql_log_bin" in possible.settings:
            return False
        # Stored code may have left locks or temporary tables, or have run computed SQL.
        if any(each.effects.traits & _UNCERTAIN for each in reach.code):
            return False
        # So may the session's own statements, except that `facts` lists its temporary tables.
        if facts.has_unseen_tables or possible.traits & {Trait.DYNAMIC, Trait.LOCKS}:
            return False
        return not possible.prepared

    async def _foresee(self) -> bool:
        """Predict a switchover's outcome: True if the session would move, and False if unknown.

        Raises `Unmovable` if it would end.
        """
        found = self._destination
        if self._commands.is_replication:
            raise Unmovable(Ended.REPLICATION, "it is a replication connection")
        if self.intent is Intent.RW:
            self._check_writes(Succession(keeps_commits=True, keeps_local_data=False))
        if found is None or not self._is_attached:
            return True
        try:
            reach = await self._check_without_reading()
        except ConnectionError:
            return False
        return await self._has_no_locks(found, reach) and self._is_certain(reach)

    async def _has_no_locks(self, found: Destination, reach: Reach) -> bool:
        """Whether the session certainly has no GET_LOCK lock. Raises `Unmovable` if it has one."""
        names = self._commands.facts.lock_names
        if not names and Trait.LOCKS not in reach.possible.traits:
            return True
        known = tuple(sorted(name for name in names if name is not None and len(name) < 200))
        question = questions.CountLocks(self._greeting.connection_id, known[:LOCK_NAMES_MAX])
        count = await self._try_asking(found.node, question, questions.Count)
        if count is not None and count.at_least:
            raise Unmovable(Ended.LOCK, "it holds a lock of GET_LOCK")
        return count is not None and (count.is_exact or len(question.names) == len(names))

    async def _save(self, _idle_since_s: float) -> bool:
        """Read the state from the server. Return False if a later attempt may succeed.

        Raises `Unmovable` if the state cannot be read or cannot move.
        """
        facts, found = self._commands.facts, self._destination
        self.note_idle()
        facts.check_movable()
        if found is None:
            return False
        try:  # Any inventory from after its last request has the code that it has run.
            age_s = min(RECENT_S, self._now_s() - self._activity[1])
            inventory = await self._inventory(found, age_s=age_s)
        except ConnectionError:
            return False
        reach = inventory.reach(facts.possible)
        self._check_known(reach)
        reading = Reading(self._channel, facts, reach, partial(self._inspect, found))
        try:
            async with self._mode.readings:
                read = await reading.run()
                unused = await reading.unused_sequences(inventory.sequences)
        except Corrupt:
            raise Unmovable(Ended.OTHER_STATE, "its variables are too large") from None
        except (ServerError, LookupError, ValueError) as error:
            raise Unmovable(Ended.UNKNOWN_STATE, f"its state cannot be read: {error}") from None
        self._commands.previous.on_inventory(inventory)
        self._adopt(read, reading, unused)
        return True

    def _adopt(self, read: state.State, reading: Reading, unused: set[Name]) -> None:
        """Save the state that was read, and note the values that cannot be restored."""
        facts, previous, reach = self._commands.facts, self._commands.previous, reading.reach
        unseen = reach.possible.settings if reading.has_unseen_assignments else set()
        is_unlogged = read.settings.get(b"sql_log_bin") in (b"0", b"OFF")
        if b"sql_log_bin" in unseen or (is_unlogged and not facts.is_unlogged):
            facts.has_unlogged_writes = True  # Logging may have been turned off unnoticed.
        # Stored code changes a setting at an unknown time, so the settings under which the
        # statements were prepared become unknown. `check_movable` then refuses any from PREPARE.
        by_code = unseen & {name for each in reach.code for name in each.effects.settings}
        if by_code - catalog.READ_AT_EXECUTION - {b"sql_mode"}:  # A routine restores the SQL mode.
            facts.statements.forget_contexts()
            facts.check_movable()
        lost = {Value.LAST_GTID, *([Value.CONDITIONS] if previous.has_conditions else [])}
        is_counted = (
            b"sql_calc_found_rows" in facts.possible.names or Value.FOUND_ROWS in previous.asked
        )
        if (read.found_rows or 0) > (COUNTED_ROWS_MAX if is_counted else FOUND_ROWS_MAX):
            lost.add(Value.FOUND_ROWS)
            read.found_rows = None
        if read.row_count > 0:
            lost.add(Value.ROW_COUNT)
            # A count of 1 can still be recreated, by the errand `RestoreRowCount`.
            previous.has_changed_one_row = read.row_count == 1
        if b"profiling" in reading.chosen:
            lost.add(Value.PROFILES)
        previous.on_departure(lost, unused)
        facts.has_next_transaction = bool(read.next_transaction)
        facts.on_state_read(
            context_of(read.database, read.settings), reading.chosen, set(read.variables)
        )
        self._state, self._is_recalled = read, False

    # ---- after a crash

    def _recall(self) -> bool:
        """Decide whether the session can continue from its journal after a crash.

        A read-only session cannot, because it is not known how recent its data was.
        """
        facts, previous = self._commands.facts, self._commands.previous
        if self.intent is Intent.RO:
            return False
        facts.check_movable()
        self._login.check_repeatable()
        if not facts.journal.is_complete or facts.has_next_transaction:
            if self._saved.was_tried:  # The stop was planned, but the reading did not finish.
                return False
            detail = "it has run a statement whose effect only its former server knew"
            raise Unmovable(Ended.UNKNOWN_STATE, detail)
        kept = {Value.CONNECTION_ID, *([] if previous.has_conditions else [Value.CONDITIONS])}
        previous.on_departure(set(Value) - kept)
        self._is_recalled, previous.has_changed_one_row = True, False
        return True

    async def _check_stored_code(self, found: Destination) -> None:
        """Raise `Unmovable` if stored code may have changed state that the journal lacks."""
        inventory = await self._inventory(found)
        reach = inventory.reach(self._commands.facts.possible)
        check_reach(reach)
        for code in reach.code:
            if code.effects.leaves_state:
                raise Unmovable(Ended.UNKNOWN_STATE, f"{code.label} may have changed its state")
        self._commands.previous.on_inventory(inventory)

    def _check_writes(self, succession: Succession) -> None:
        if self._commands.facts.has_unlogged_writes and not succession.keeps_local_data:
            detail = "it may have written with sql_log_bin = 0, which no other server receives"
            raise Unmovable(Ended.LOST_WRITES, detail)

    # ---- on a new server

    def _first_database(self) -> bytes:
        """Return the database to log in to, which is none if a state has been saved.

        A saved database is chosen after the role, which may be needed to use it.
        """
        return b"" if self._state is not None else self._login.response.database

    async def _restore(self, found: Destination) -> None:
        """Recreate the session's state on the server that it has just logged in to.

        A replica must first have caught up with the session's former server. Raises `Unmovable` if
        the server refuses any of the state.
        """
        server, facts, saved = self._channel, self._commands.facts, self._state
        engine = facts.origin.engine
        self._guard.is_reviewed = False
        if self._is_recalled:
            await self._check_stored_code(found)
        try:
            names = await self._login_names(found)
            if saved is not None and found.epoch is None:
                await self._catch_up(partial(state.has_reached, server, saved.position, engine))
            await restoring.prepare_in_former_contexts(
                server, facts.statements, saved, facts.origin, names
            )
            last = await restoring.restore_state(server, saved, engine, names) if saved else None
            await self._restore_rest(last)
        except ServerError as error:
            raise Unmovable(Ended.STATE_REFUSED, f"that server says: {error}") from None
        # The restoring has raised the new server's statement counters. Account for that, so that
        # the next reading does not take it for unseen work of the session. The keys stand for
        # Com_prepare_sql and Com_set_option, which count PREPARE and SET.
        counts = {b"prepare_sql": len(facts.statements.by_name), b"set_option": server.set_count}
        facts.explained = Counter(counts)
        if saved is not None and b"insert_id" in saved.settings:  # It applies only once.
            facts.journal.give_up()

    async def _login_names(self, found: Destination) -> bytes:
        key = (found, self._login.user, self._commands.facts.origin.collation_id)
        read = partial(restoring.read_login_names, self._channel)
        return await self._mode.login_names.get(key, read, self._context.clock, age_s=RECENT_S)

    async def _restore_rest(self, last: Result | None) -> None:
        """Replay the journal, prepare statements, and finish with what any statement changes.

        Those values are the warnings, FOUND_ROWS() and ROW_COUNT(). `last` is the result of the
        last statement that restored the state, if there was one.
        """
        server, facts = self._channel, self._commands.facts
        read = state.State() if self._state is None or self._is_recalled else self._state
        option = (
            [bytes([Command.SET_OPTION]) + self._commands.option] if self._commands.option else []
        )
        results = await server.run_all([*facts.journal.commands, *option])
        has_prepared = await restoring.prepare_in_present_context(
            server, facts.statements, is_all=bool(read.next_transaction)
        )
        final = (
            [query(b"SET TRANSACTION " + read.next_transaction)] if read.next_transaction else []
        )
        # If `last` has remained the last statement and gave no warning, FOUND_ROWS() is 1 and no
        # warning is left. In any other case, a query sets the count and clears the warnings.
        is_clean = last and not (last.warning_count or results or has_prepared or final)
        if not is_clean or read.found_rows not in (1, None):
            final.append(
                query(restoring.found_rows_query(read.found_rows or 0, facts.origin.engine))
            )
        if read.row_count == 0:  # A ping sets ROW_COUNT() to 0, and changes nothing else.
            final.append(bytes([Command.PING]))
        for result in filter(None, (last, *await server.run_all(final))):
            self._commands.status = result.status

    # ---- between two requests

    def _left_behind(self) -> Unmovable | None:
        return self._tracker.obstacle

    async def _assist(self, server: Link) -> bool:
        """Do the errand of a held request once earlier ones are answered. Return whether it did."""
        errand = self._tracker.errand
        if errand is None or not self._tracker.has_all_answers:
            return False
        self._borrow(server)
        try:
            await self._do(errand)
        except Unmovable as obstacle:
            self._tracker.refuse(obstacle.with_traceback(None))
        return True

    async def _do(self, errand: commands.Errand) -> None:
        previous = self._commands.previous
        match errand:
            case commands.PrepareAgain():
                await self._prepare_again(errand)
            case commands.ConfirmSequences():
                await self._confirm_sequences(errand)
            case commands.RestoreRowCount():  # SELECT ... INTO sets ROW_COUNT() to 1.
                await self._channel.query(b"SELECT NULL INTO @primacy_row_count" + state.ALL_ROWS)
                previous.lost.discard(Value.ROW_COUNT)
                previous.lost.add(Value.FOUND_ROWS)
            case commands.TranslateKill(wanted):
                self._commands.kill_targets = {wanted: await self._translate_kill(wanted)}
            case commands.ChangeUser(payload):
                await self._drop_request()
                await self._become(payload)
            case unreplicated.Review():
                await self._review(errand)
            case _:
                assert_never(errand)

    async def _become(self, payload: bytes) -> None:
        """Run the client's COM_CHANGE_USER, which discards the session's state.

        If the change is refused, MariaDB still resets the session, and MySQL closes it.
        """
        has_unlogged_writes = self._commands.facts.has_unlogged_writes
        if await self._change_user(payload):
            self._state = None
        else:
            self._commands.on_reset()
            self._commands.facts.journal.give_up()
        self._commands.facts.has_unlogged_writes = has_unlogged_writes
        self._saved.position += 1

    async def _prepare_again(self, errand: commands.PrepareAgain) -> None:
        """Prepare the statements that the held request needs on this server.

        If the request runs a statement and expects an answer (`is_answered`), the errand has only
        that one. The client then gets any error, as when a server prepares a statement again.
        """
        statements = self._commands.facts.statements
        for statement in errand.statements:
            try:
                await restoring.prepare(self._channel, statements, statement)
            except ServerError as error:
                if not errand.is_answered:
                    statements.postponed.discard(statement)
                    continue
                await self._drop_request()
                self._commands.on_error(commands.Awaited(commands.Shape.RESULTS), error.code)
                self._client.write(packets.packet(1, error.payload))

    async def _confirm_sequences(self, errand: commands.ConfirmSequences) -> None:
        """Raise `Unmovable` unless each sequence has a LASTVAL on this server.

        A column's default or stored code may have drawn a value here without the router seeing it.
        """
        previous = self._commands.previous
        for sequence in sorted(errand.sequences):
            with suppress(ServerError):  # The client's statement will fail in the same way.
                if await state.values(self._channel, [b"LASTVAL(%b)" % bytes(sequence)]) == [None]:
                    raise left_behind(f"the previous value of {sequence}")
        previous.sequences = (previous.sequences or set()) | errand.sequences
        previous.lost |= {Value.ROW_COUNT, Value.FOUND_ROWS}
        previous.has_changed_one_row = False
