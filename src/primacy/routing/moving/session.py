"""A client session that outlives its server connection. It knows no database's protocol.

Before a planned stop, the session lets its transaction finish, reads its state from the server and
disconnects. An idle one does so before writes pause. After a crash it can rely only on a state that
was known since its last request. It reconnects with its next request, or earlier during upkeep, and
restores that state. A request that was sent to one server is never sent to another.

One task runs `_step` in a loop. While requests merely pass, the sockets' `receiver` callbacks
forward them without waking the task. The *tracker* follows that traffic. To run statements of its
own, the router *borrows* the server connection. *Upkeep* is a background request to read the state
or to reconnect. `found` is a server's destination, which has an `epoch` only if it is the primary,
and `_cut` is the router's reason to close the connection.

A *drain* is the time before a planned stop in which sessions finish their transactions and leave.
It can pause, and a held request then gets through. A session is *attached* while its server
connection has its state, *moving* between two such connections, and *bound* if its unfinished login
can continue on one server only. `_saved` is the last reading of the state, and `_saved.position`
rises whenever a request is sent. After an *alarm* of the tracker, nothing more may be passed on.

Methods that are called here but not defined come from `connecting.py`, which reaches a server, and
`hooks.py`, which lists the protocol's steps. A protocol sets `reads_idle_state` if a reading leaves
the session as it was, and `announces_end` if its server says why it ends an idle session.
"""

import asyncio
from contextlib import suppress
from typing import assert_never

from msgspec import structs

from primacy.errors import Corrupt
from primacy.model import Epoch
from primacy.routing.link import Link
from primacy.routing.moving import decisions
from primacy.routing.moving.connecting import ConnectingSession
from primacy.routing.moving.decisions import Action, Departure, Fate, Loss, Phase
from primacy.routing.moving.mode import AUXILIARY_S, POLL_S, UPKEEP_S, SessionMode
from primacy.routing.moving.reasons import Alarm, Ended, Unmovable
from primacy.routing.moving.saved import SavedState
from primacy.routing.moving.tracker import Tracker
from primacy.routing.pipe import ClientSide
from primacy.routing.refusals import Refusal
from primacy.routing.reports import SessionReport, SessionState
from primacy.routing.route import (
    Destination,
    ToDatabase,
    draining_nodes,
    reason_to_close,
    route,
)
from primacy.routing.session import Arrival, Outcome, SessionContext

AFTER_PAUSE_S = 5.0
"""How long a session waits for a server after a planned pause, even if `hold_s` is shorter."""
LAST_READING_S = 0.5
"""The end of a drain, at most a fifth of it, is kept for reading the remaining sessions' state."""


def _give_up(server: Link) -> None:
    """Close a borrowed connection, and drop what it has sent of its answer to the router."""
    server.abort()
    server.take()


class MovableSession(ConnectingSession):
    """A subclass supplies the protocol: the login, and reading and restoring the state."""

    def __init__(
        self,
        side: ClientSide,
        arrival: Arrival,
        context: SessionContext,
        mode: SessionMode,
        tracker: Tracker,
    ) -> None:
        super().__init__(arrival, context)
        self._mode = mode
        self._tracker = tracker
        self._phase = Phase.ARRIVING
        self._server: Link | None = None
        self._drain = (0, 0.0)
        """The revision of the latest drain's request, and until when a session may stay for it."""
        self._admitted_at = -1
        """The position of a request for which a pause in a drain has let the session reconnect."""
        self._left: Departure | None = None
        """The server that the session last left, and whether that was planned."""
        self._epoch = Epoch(0)
        """The data that the session has seen belongs to this epoch or an earlier one."""
        self._saved = SavedState()
        self._upkeep: asyncio.Event | None = None
        self._is_paused = False
        """Whether a switchover or an upgrade was under way at the last look."""
        self._is_released = False
        """The upkeep is to leave the server ahead of a switchover."""
        self._client.take_over(side, side.take_early())

    # ---- called by the router

    @property
    def _is_started(self) -> bool:
        """Whether the client has been told that it is logged in."""
        return self._phase in (Phase.ATTACHED, Phase.MOVING)

    @property
    def _is_attached(self) -> bool:
        return self._phase is Phase.ATTACHED

    @property
    def _needs_this_server(self) -> bool:
        return self._phase in (Phase.BOUND, Phase.ATTACHED) or self._is_admitted

    @property
    def _is_admitted(self) -> bool:
        """Whether the held request may pass, since reconnecting can outlast a pause in a drain."""
        is_waiting = self._admitted_at == self._saved.position and bool(self._client.buffer)
        return is_waiting and (not self._is_leaving or self._drain_left_s > 0)

    @property
    def byte_counts(self) -> tuple[int, int]:
        return self._client.byte_count, self._client.sent_bytes

    @property
    def delays_drain(self) -> bool:
        """Whether it can move, but still needs this node's database."""
        is_local = isinstance(self._destination, ToDatabase)
        return is_local and self._needs_this_server and self._can_move

    def review(self) -> None:
        """Apply the router's current view: note a drain, and drop a server that may not be used."""
        is_resting = self._phase is Phase.MOVING and self._server is None and not self._upkeep
        if is_resting and not self._client.buffer and not self._has_lost_writes():
            return  # Waking thousands of idle sessions would delay the busy ones.
        self.wake()
        server, found = self._server, self._destination
        if server is None or found is None:
            return
        view, policy, now_s = self._context.view(), self._context.policy, self._now_s()
        request = draining_nodes(view, policy, now_s=now_s).get(found.node)
        self._is_leaving = request is not None
        if request is not None and request != self._drain[0]:
            since_s = view.switchover_seen_at_s if request == view.switchover_mod else now_s
            stay_s = policy.drain_s - min(LAST_READING_S, policy.drain_s / 5)
            self._drain = (request, since_s + stay_s)
        self._cut = self._cut or reason_to_close(found, view, policy, now_s=now_s)
        if self._cut or self._is_leaving or self._has_lost_writes():
            self._client.receiver = None
        if self._cut or (self._is_leaving and not self._needs_this_server):
            self._abort(server)

    def is_due(self) -> bool:
        """Whether upkeep has work: a server to reconnect to, or an idle state to read."""
        if self._server is None:
            view, policy = self._context.view(), self._context.policy
            found = route(self._question(), view, policy, now_s=self._now_s())
            return isinstance(found, Destination)
        is_still_idle = self._saved.is_still_idle
        self.note_idle()
        return is_still_idle and self._is_unread()

    def note_idle(self) -> None:
        if self._tracker.is_idle:
            self._saved.note_idle(self._context.clock.now_s())

    async def upkeep(self) -> bool:
        """Reconnect, or read the state if that is needed. Return whether a reading was begun."""
        is_reading = self._server is not None
        if is_reading and not self._is_unread():
            return False
        await self._until_upkeep_is_done()
        return is_reading

    async def release(self) -> None:
        """Leave the server ahead of an announced switchover, if idle and affected by it.

        That affects the sessions on the primary and on the target, or all if no target is named.
        """
        found, target = self._destination, self._context.view().announced_target
        is_concerned = found and (found.epoch is not None or target in (None, found.node))
        if is_concerned and self._is_attached and self._is_quiet():
            self._is_released = True
            await self._until_upkeep_is_done()

    async def describe(self) -> SessionReport:
        """Report the session as it is, with what a switchover would do to it."""
        self.note_idle()
        is_being_read = self._upkeep is not None and self._is_quiet()
        if self._is_attached and (is_being_read or self._is_unread()):
            with suppress(TimeoutError):
                async with asyncio.timeout(AUXILIARY_S):
                    await self._until_upkeep_is_done()
        obstacle = None if self._can_move else decisions.replication_obstacle()
        # None means that the outcome is not known, which `_foresee` reports as False.
        would_move: bool | None = False
        try:
            would_move = False if obstacle else await self._foresee() or None
        except Unmovable as error:
            obstacle = error
        state: SessionState = "in-transaction" if self._tracker.is_waiting else "active"
        return structs.replace(
            self._report(
                "moving" if not self._is_attached else "idle" if self._tracker.is_idle else state
            ),
            would_move=would_move,
            reason=obstacle.reason.value if obstacle else "",
            detail=str(obstacle or ""),
        )

    @property
    def _client_name(self) -> str:
        host, port = self._arrival.ends.client
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def comes_from(self, client: str) -> bool:
        """Whether `client` is its address, with or without the port."""
        return client in (self._client_name, self._arrival.ends.client[0])

    def _report(self, state: SessionState) -> SessionReport:
        who, found = self._identity(), self._destination if self._is_attached else None
        return SessionReport(
            user=who.user,
            database=who.database,
            client=self._client_name,
            port=self.intent.value,
            server=found.node if found else None,
            process=who.process if found else None,
            application=who.application,
            state=state,
            would_move=None,
        )

    async def end(self) -> SessionReport:
        """End the session for an operator, and stop the statement that it is running."""
        report, found = self._report("ended"), self._destination
        is_running = self._is_attached and not self._tracker.is_waiting
        if is_running or self._client.has_unsent:
            self._client.abort()
        else:
            self._client.write(self._ending_error("primacy: an operator has ended this session"))
            self._client.close()
        if is_running and found is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(AUXILIARY_S / 2):
                    await self._interrupt(found)
        return report

    async def _until_upkeep_is_done(self) -> None:
        """Ask the session's task for upkeep, and wait until it has finished."""
        if self in self._mode.sessions:
            self._upkeep = self._upkeep or asyncio.Event()
            self.wake()
            await self._upkeep.wait()

    def _is_quiet(self) -> bool:
        """Whether the session can move, and has sent nothing since `note_idle`."""
        is_idle = self._saved.is_still_idle and self._tracker.is_idle
        return is_idle and self._can_move and not self._client.buffer

    def _is_unread(self) -> bool:
        """Whether the state can be read now, and no reading was tried since the last request."""
        return self.reads_idle_state and not self._saved.was_tried and self._is_quiet()

    # ---- the session's task

    async def run(self) -> Outcome:
        try:
            if not await self._greet():
                return Outcome()
            if refused := self._reason_not_to_wait() or await self._reach():
                text = f"primacy: no database for {self._context.hold_s:.1f} s: {refused}"
                self._client.write(self._context.encode_refusal(Refusal.NO_DATABASE, text))
                return Outcome(refused=refused)
            self._mode.sessions.add(self)
            while self._client.is_open:
                self._woken.clear()
                await self._step()
            return Outcome()
        except Unmovable as obstacle:
            return self._end(obstacle)
        finally:
            self._mode.sessions.discard(self)
            self._finish_upkeep()
            self._detach()
            self._client.close()

    async def _step(self) -> None:
        self._check_history()
        server, tracker = self._server, self._tracker
        action, _ = decisions.next_action(
            decisions.Situation(
                phase=self._phase,
                has_request=bool(self._client.buffer),
                has_upkeep=self._upkeep is not None,
                is_server_lost=server is None or not self._is_sound(server),
                is_draining=self._is_leaving and not self._is_admitted,
                is_idle=tracker.is_idle,
                can_move=self._can_move,
            )
        )
        if action is Action.CONNECT:
            await self._move()
        elif action is Action.WAIT or server is None:
            await self._woken.wait()
        elif action is Action.HANDLE_LOSS:
            await self._after_loss(server)
        elif action is Action.LEAVE:
            await self._leave(server)
        elif action is Action.DO_UPKEEP:
            await self._do_upkeep(server)
        elif action is Action.FORWARD:
            if not await self._serve(server):
                await self._woken.wait()
        else:
            assert_never(action)

    async def _do_upkeep(self, server: Link) -> None:
        if self._is_released and self._is_quiet():
            await self._leave_early(server)
        elif self._is_unread():
            await self._read_state(server)
        self._finish_upkeep()

    def _finish_upkeep(self) -> None:
        self._is_released = False
        if self._upkeep is not None:
            self._upkeep.set()
            self._upkeep = None

    async def _serve(self, server: Link) -> bool:
        """Forward what may pass. Return whether the router has done work of its own."""
        self._forward(server)
        if not self._client.buffer or not self._is_sound(server):
            return False
        try:
            return await self._assist(server)
        except ConnectionError, Corrupt:
            _give_up(server)
            return True

    def _forward(self, server: Link) -> None:
        """Send what has been held, and let further bytes pass without waking the task."""
        client = self._client
        if client.other is not server:
            client.pair(server)
            server.receiver = self._from_server
            self._from_server(server.take())
        if self._tracker.alarm:
            return
        if client.buffer:
            self._from_client(bytes(client.buffer), is_held=True)
        client.receiver = None if self._is_leaving or client.buffer else self._from_client

    def _from_client(self, data: bytes, *, is_held: bool = False) -> None:
        """Send the server what the tracker permits of `data`, and keep the rest in the buffer.

        With `is_held`, `data` is a copy of the buffer. Otherwise it has just come from the socket.
        """
        tracker = self._tracker
        is_draining = is_held and self._is_leaving and not self._is_admitted
        try:
            request = tracker.from_client(data, is_draining=is_draining)
        except Corrupt:
            self._client.abort()
            return
        if is_held:
            self._client.take(len(data) - tracker.held_bytes)
        elif tracker.held_bytes:
            self._client.receiver = None
            self._client.buffer += data[-tracker.held_bytes :]
            self._woken.set()
        if request and self._server is not None:
            self._saved.position += 1
            self._server.write(request)
        if tracker.alarm is not None:
            self._woken.set()

    def _from_server(self, data: bytes) -> None:
        tracker, client = self._tracker, self._client
        if tracker.alarm is None:
            client.write(tracker.from_server(data))
        if tracker.alarm is not None or self._is_leaving or client.buffer:
            client.receiver = None
            self._woken.set()

    def _on_server_change(self) -> None:
        if self._server is not None and self._server.is_gone:
            self._client.receiver = None
        self.wake()

    def _borrow(self, server: Link) -> None:
        """Keep the server's answers for the router, and hold the client's requests meanwhile."""
        self._client.receiver = server.receiver = None
        self._client.pair(None)

    # ---- leaving a server

    async def _read_state(self, server: Link) -> None:
        self._borrow(server)
        try:
            if await self._save(self._saved.begin_reading(self._context.clock.now_s())):
                self._saved.note_read()
        except Unmovable as obstacle:
            self._saved.note_read(obstacle.with_traceback(None))
        except ConnectionError, Corrupt:
            _give_up(server)

    @property
    def _drain_left_s(self) -> float:
        """For how much longer the session may stay on the server that is being drained."""
        return self._drain[1] - self._now_s()

    async def _leave(self, server: Link) -> None:
        """Take one step towards leaving a drained server. `_step` repeats this until it has left.

        The session stays if it has a reason to, or if the drain has paused. Otherwise it reads its
        state, and disconnects once that has succeeded or its time is up. `_step` handles a
        connection that is lost meanwhile.
        """
        self._finish_upkeep()
        if await self._stay(server):
            return
        await self._read_state(server)
        if self.reads_idle_state and self._client.buffer and not self._is_leaving:
            return  # The drain has paused, which lets the request through.
        if not self._saved.is_current and server.is_open:  # A late cancel may have hit it.
            await self._read_state(server)
        if not self._is_sound(server) or (self.reads_idle_state and await self._stay(server)):
            return
        if self._saved.is_current or self._drain_left_s <= 0:
            self._say_goodbye(server)
            self._detach_as_planned()
        else:
            await self._context.clock.sleep(POLL_S)

    async def _stay(self, server: Link) -> bool:
        """Serve an idle session for a moment longer, if it has a reason and the drain has time."""
        if self._drain_left_s <= 0 or not await self._stays_for_next_request():
            return False
        if not await self._serve(server):
            await self._wait_for_wake(asyncio.get_running_loop().time() + self._drain_left_s)
        return True

    async def _leave_early(self, server: Link) -> None:
        """Leave before a switchover pauses writes. A session that cannot move stays for now."""
        if not await self._may_leave_early() or not self._is_quiet() or not self._is_sound(server):
            return
        await self._read_state(server)
        if self.reads_idle_state:
            is_movable = self._saved.is_current and self._saved.obstacle is None
            if not is_movable or await self._stays_for_next_request():
                return
        if self._is_sound(server):
            self._say_goodbye(server)
            with suppress(ConnectionError, TimeoutError):  # Waiting paces the departures.
                async with asyncio.timeout(UPKEEP_S):
                    await server.read(1)
            self._detach_as_planned()

    def _is_sound(self, server: Link) -> bool:
        return server.is_open and not self._cut and self._tracker.alarm is None

    def _detach_as_planned(self) -> None:
        self._is_leaving = True  # The drain may have paused meanwhile.
        self._detach()
        self._saved.check()

    async def _after_loss(self, server: Link) -> None:
        """Detach from a server connection that has ended or may no longer be used.

        There are three outcomes. The client is closed if it is done, or if the server has ended
        only this session; it then gets the server's last message, the *farewell*. `Unmovable` is
        raised if the session cannot continue elsewhere. Otherwise it moves with its saved state.
        """
        tracker, found = self._tracker, self._destination
        # The router itself has ended the connection, or has dropped data that was not to pass.
        is_fenced = bool(self._cut) or server.is_withheld
        if self.announces_end and server.buffer and not is_fenced:
            self._from_server(server.take())  # It has arrived while the connection was borrowed.
        if tracker.alarm is Alarm.CANCELLED_COMMIT or (is_fenced and self._client.has_unsent):
            self._client.abort()
        loss = Loss(
            alarm=tracker.alarm,
            is_expected=is_fenced or self._is_leaving,
            is_silent=not self.announces_end and tracker.is_waiting,
            has_quit=tracker.has_quit,
            is_over=tracker.is_over,
            is_idle=tracker.is_idle and self._client.is_open,
            can_move=self._can_move,
        )
        if is_fenced:
            server.abort()
        is_lost = not self._is_leaving and tracker.alarm is not Alarm.LEFT_BEHIND
        if found is not None and found.epoch is not None and is_lost:
            self._mode.note_loss(found.epoch, self._now_s())
        self._detach()
        fate, _ = decisions.fate_after(loss)
        if fate is Fate.ASK_SERVER and found is not None and await self._is_accepting(found):
            self._client.write(tracker.farewell)
            fate = Fate.CLOSE
        if fate is Fate.CLOSE:
            return self._client.close()
        if obstacle := decisions.obstacle_after(loss):
            raise (self._left_behind() if loss.alarm is Alarm.LEFT_BEHIND else None) or obstacle
        if not self._saved.is_current and self._recall():
            self._saved.note_read()
        return self._saved.check()

    def _has_lost_writes(self) -> bool:
        return self._is_started and self._context.view().has_writes_of(self._epoch) is False

    def _check_history(self) -> bool:
        """Raise `Unmovable` if writes that the session has seen may have been lost.

        Return True if they are known to have survived up to the current epoch, and False if that is
        not known yet.
        """
        view = self._context.view()
        if self._has_lost_writes():
            raise Unmovable(Ended.LOST_WRITES, "writes that it has seen may have been lost")
        if not view.has_writes_of(self._epoch):
            return False
        self._epoch = max(self._epoch, view.recorded_epoch)
        return True

    def _detach(self) -> None:
        server, self._server = self._server, None
        if self._is_attached and self._destination is not None:
            self._left = Departure(self._destination, self._is_leaving)
            self._phase = Phase.MOVING
        self._client.receiver = self._destination = self._cut = None
        self._is_leaving, self._admitted_at = False, -1
        self._client.pair(None)
        if server is not None:
            server.receiver = None
            server.close()

    def _end(self, obstacle: Unmovable) -> Outcome:
        """End a session that cannot move, and tell the client why if it can be told.

        A client that waits for an answer gets a reset, because its request's outcome is unknown.
        """
        tracker = self._tracker
        if tracker.is_waiting or tracker.alarm is Alarm.LEFT_BEHIND:
            text = f"primacy: the session cannot be moved to another server because {obstacle}"
            self._client.write(self._ending_error(text))
        elif not tracker.is_over:
            self._client.abort()
        self._mode.count(obstacle.reason)
        return Outcome(cut=f"{obstacle.reason.value}: {obstacle}")

    # ---- reaching a server

    async def _move(self) -> None:
        had_request = bool(self._client.buffer)
        if self._tracker.is_goodbye(self._client.buffer):
            return self._client.close()
        self._avoid.clear()
        self.is_passing = False
        problem = await self._reach()
        self.is_passing = True
        self._finish_upkeep()
        if problem and had_request and self._client.buffer:
            raise Unmovable(Ended.NO_DATABASE, f"none accepted it in time: {problem}")
        return None

    def _hold_until_s(self, deadline_s: float) -> float:
        """An established session waits for as long as a planned pause lasts, and then anew."""
        if not self._is_started:
            return deadline_s
        self._check_history()
        was_paused, self._is_paused = self._is_paused, self._is_switching()
        if not (was_paused or self._is_paused):
            return deadline_s
        return asyncio.get_running_loop().time() + max(self._context.hold_s, AFTER_PAUSE_S)

    async def _try(self, found: Destination, deadline_s: float) -> bool:
        """Make one attempt to log in on `found`, and to complete any move.

        Return False if another attempt should follow, and True if the session is attached or its
        client is gone.
        """
        self._destination = found
        self._server = server = Link(self._on_server_change, self.may_pass)
        server.gate = self._gate_for(found)
        # The drain has paused, or there would be no route. Let the held request through.
        if self._is_started and self._client.buffer and found.epoch and self._is_switching():
            self._admitted_at = self._saved.position
        try:
            async with self._called_in_turn(server, found, deadline_s, is_new=not self._is_started):
                if not self._is_started:
                    self._epoch = self._context.view().recorded_epoch
                await self._log_in(found)
            if self._left is not None:
                await self._complete_move(server, self._left, found)
        except (OSError, Corrupt) as error:
            self._last_problem = self._cut or f"{found.node}: {str(error) or 'it does not answer'}"
            server.abort()
            self._detach()
            if self._phase is Phase.BOUND:
                self._client.close()
            if found.epoch is None:
                self._avoid.add(found.node)
            return not self._client.is_open
        self._phase, self.is_passing = Phase.ATTACHED, True
        if not self.reads_idle_state:
            self._saved.forget()
        self.review()
        return True

    async def _complete_move(self, server: Link, left: Departure, found: Destination) -> None:
        """Check that the new server has the session's writes, and count the move.

        A new primary records whether it may have lost writes just after it opens, so this may wait.
        """
        async with asyncio.timeout(AUXILIARY_S):
            while not self._check_history() and server.is_open:
                self._woken.clear()
                await self._woken.wait()
        if not server.is_open:  # Another attempt can still use the saved state.
            raise ConnectionResetError("the connection was closed")
        if succession := decisions.succession(left, found, self._context.view()):
            self._check_writes(succession)
        self._tracker.on_new_server()
        if reason := decisions.reason_for_move(left, found):
            self._mode.count(reason)
