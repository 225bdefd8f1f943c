"""Decides what a movable session does next, and why. No I/O.

`next_action` drives the session's loop. When the server connection ends, `fate_after` says whether
to try a move, and `obstacle_after` whether the moment rules that out. `succession` then says what
the new server can be trusted to have. *Upkeep* is work that the router asks of an idle session,
such as reading its state.

A server is *drained* before a planned stop: transactions may finish, and idle sessions leave. An
`Alarm` is something that the session has noticed in its traffic and must not pass on.

A session is *movable* if the router can connect it to another server and restore its state there.
`Unmovable` is the reason for which one has to end instead. A `Destination` is a server, and has an
epoch only if it is the primary.
"""

from dataclasses import dataclass
from enum import Enum, auto

from primacy.model import Epoch
from primacy.routing.moving.reasons import Alarm, Ended, Moved, Unmovable
from primacy.routing.route import Destination
from primacy.routing.view import RouterView


class Phase(Enum):
    """Where a session is in its life. It alternates between the last two."""

    ARRIVING = auto()
    """The client is logging in, and any server can still be tried."""
    BOUND = auto()
    """The client's login can continue only on the current server."""
    ATTACHED = auto()
    """The server connection has the session's state."""
    MOVING = auto()
    """The session has no server, or its state is being restored on one."""


class Action(Enum):
    WAIT = auto()
    CONNECT = auto()
    HANDLE_LOSS = auto()
    LEAVE = auto()
    DO_UPKEEP = auto()
    FORWARD = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What the choice of an established session's next action depends on.

    `is_idle` means that no request or transaction is open. `can_move` is false only for a
    replication connection.
    """

    phase: Phase
    has_request: bool
    has_upkeep: bool
    is_server_lost: bool
    """The connection has ended, or nothing more may pass on it."""
    is_draining: bool
    is_idle: bool
    can_move: bool


def next_action(now: Situation) -> tuple[Action, str]:
    if now.phase is not Phase.ATTACHED:
        if now.has_request or now.has_upkeep:
            return Action.CONNECT, "it needs a server"
        return Action.WAIT, "it reconnects with its next request"
    if now.is_server_lost:
        return Action.HANDLE_LOSS, "its server connection cannot be used any more"
    if now.is_draining and now.can_move and now.is_idle:
        return Action.LEAVE, "its server is being drained"
    if now.has_upkeep:
        return Action.DO_UPKEEP, "the router has asked for its state"
    return Action.FORWARD, "it has a server"


class Fate(Enum):
    CLOSE = auto()
    """The client or the server has ended the session, as either could without a router."""
    ASK_SERVER = auto()
    """A server that still accepts sessions has ended this one on purpose."""
    MOVE = auto()
    """The session continues, unless `obstacle_after` or its state prevents that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    """How a session lost its server connection.

    `is_over` means that the client has quit or has been sent a fatal error. `is_idle` and
    `can_move` are as in `Situation`.
    """

    alarm: Alarm | None
    is_expected: bool
    """The server was being drained, or the router has cut the connection."""
    is_silent: bool
    """The session had no request, and its kind of server never says why it closes one."""
    has_quit: bool
    is_over: bool
    is_idle: bool
    can_move: bool


def fate_after(loss: Loss) -> tuple[Fate, str]:
    """Decide what follows the loss of a server connection, and give the reason.

    If the server may have ended the session on purpose, it has to be asked first.
    """
    is_unexplained = loss.is_silent and loss.alarm is None
    if (loss.alarm is Alarm.SHUTDOWN or is_unexplained) and not loss.is_expected:
        return Fate.ASK_SERVER, "an administrator or a timeout may have ended it"
    if loss.has_quit:
        return Fate.CLOSE, "the client has quit"
    if loss.is_over and not loss.is_expected:
        return Fate.CLOSE, "the client has been sent a fatal error"
    return Fate.MOVE, "its server has gone"


def obstacle_after(loss: Loss) -> Unmovable | None:
    """Return why the session cannot continue, whatever its state is."""
    if loss.alarm is Alarm.CANCELLED_COMMIT:
        detail = "a commit stopped waiting for replicas, so its outcome is unknown"
        return Unmovable(Ended.TRANSACTION, detail)
    if loss.alarm is Alarm.LEFT_BEHIND:
        detail = "it asks for a value that only its former server could have"
        return Unmovable(Ended.OTHER_STATE, detail)
    if not loss.can_move:
        return replication_obstacle()
    if not loss.is_idle:
        return Unmovable(Ended.TRANSACTION, "its server went away during a transaction")
    return None


def replication_obstacle() -> Unmovable:
    return Unmovable(Ended.REPLICATION, "it is a replication connection")


@dataclass(frozen=True, slots=True)
class Departure:
    """The server that a session left last, and whether it left as planned."""

    server: Destination
    was_planned: bool


def reason_for_move(left: Departure, reached: Destination) -> Moved | None:
    """Return the reason under which a move is counted.

    The result is None if the session has returned to the same server during a pause in a drain.
    """
    is_same = left.server == reached
    if is_same:
        return None if left.was_planned else Moved.CONNECTION
    # Only a destination on the primary has an epoch.
    if left.server.epoch is None:
        return Moved.REPLICA
    return Moved.SWITCHOVER if left.was_planned else Moved.FAILOVER


@dataclass(frozen=True, slots=True, kw_only=True)
class Succession:
    """What has survived of the primary that a session left, beyond its acknowledged writes."""

    keeps_commits: bool
    """No crash lies between, so even commits that did not wait for a replica are there."""
    keeps_local_data: bool
    """It is the same server without a crash, so even data that is not replicated is there."""


def succession(left: Departure, reached: Destination, view: RouterView) -> Succession | None:
    """Return what the server that a session has reached has kept of the primary that it left.

    The result is None if the session has left a replica, or is back on the same primary in the same
    epoch.
    """
    if left.server.epoch is None or left.server == reached:
        return None
    epochs = range(left.server.epoch + 1, view.recorded_epoch + 1)
    records = [record for each in epochs if (record := view.history.get(Epoch(each)))]
    # `unopened_epochs` counts the elections just before this one whose winner never began to write.
    has_crashed = any(each.kind == "failover" or each.unopened_epochs for each in records)
    is_orderly = left.was_planned and not has_crashed
    nodes = {reached.node, *(each.node for each in records)}
    return Succession(
        keeps_commits=is_orderly or not epochs,
        keeps_local_data=is_orderly and nodes == {left.server.node},
    )
