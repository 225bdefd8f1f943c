"""Tracks completed work: committed heartbeats, replicas' positions and lasting starts. No I/O.

A server can answer health checks and still get nothing done. The planner uses the resulting
`ProgressView` to recognise a primary whose writes fail, a replica that the log does not reach, and
a *crash loop*, in which the server exits soon after each start.
"""

import errno
import os

from primacy.cluster import actions as do
from primacy.cluster.backoff import NOT_FAILING, ActionBackoff
from primacy.cluster.view import ProgressView, StoreView
from primacy.engines.api import Observation, ServerState
from primacy.model import NodeId
from primacy.runtime.files import DISK_ERRORS

EARLY_EXIT_S = 30.0
"""A server that exits by itself this soon after its start has exited early."""
CRASH_LOOP_EXITS = 3
"""From this many early exits in a row, each counts as a failed start."""

_MAY_STOP_THE_SERVER = (
    do.Kill, do.GiveUp, do.Demote, do.StopDatabase, do.Seal, do.Rewind, do.SwitchPrograms,
    do.StopAtEnd,
)  # fmt: skip
"""An exit after one of these actions is intended, and so is not an early exit."""
_ENDS_A_CRASH_LOOP = (do.Clone, do.Reseed, do.Relink, do.Open)
"""These actions reset the count of early exits, because they replace the data or enable writes.

The crashes of a primary cause failovers, which have their own back-off.
"""

ERROR_CHARS_MAX = 300
_HOST_ERRORS = (
    "no space",
    *(os.strerror(code).lower() for code in (*DISK_ERRORS, errno.EMFILE, errno.EFBIG)),
)
"""The texts by which an error is recognised as one of this host. Every engine quotes them.

A heartbeat that fails otherwise, for example because of a lock or a timeout, would probably fail on
another primary too.
"""


class ProgressTracker:
    """Remembers when this node's server and its replicas last completed their work."""

    def __init__(self, now_s: float) -> None:
        self._heartbeat = 0
        self._heartbeat_at_s = now_s
        # The last heartbeat's error, and the same again if it is one of `_HOST_ERRORS`.
        self._heartbeat_error = self._write_error = ""
        self._write_error_since_s = now_s
        self._positions: dict[NodeId, tuple[object, float]] = {}
        """Each node's state, and since when it has been the same. The state is the pair of its
        position and whether that is behind this node's.
        """
        # When the server was started, or None if its next exit would not count as early.
        self._started_at_s: float | None = None
        # The early exits in a row, with the last reason and the time of the next attempt.
        self._early_exits = NOT_FAILING

    def note_heartbeat(self, error: str, now_s: float) -> None:
        """Record the result of a heartbeat. `error` is empty if it succeeded."""
        self._heartbeat_error = error[:ERROR_CHARS_MAX]
        if not self._write_error:
            self._write_error_since_s = now_s
        is_of_the_host = any(text in error.lower() for text in _HOST_ERRORS)
        self._write_error = error if is_of_the_host else ""

    def note_action(self, action: do.Action) -> None:
        """Record that an action begins."""
        if isinstance(action, _MAY_STOP_THE_SERVER + _ENDS_A_CRASH_LOOP):
            self._started_at_s = None
        if isinstance(action, _ENDS_A_CRASH_LOOP):
            self._early_exits = NOT_FAILING

    def note_start(self, now_s: float) -> None:
        self._started_at_s = now_s

    def observe(self, seen: Observation, asked_at_s: float) -> ActionBackoff | None:
        """Record an observation. If it shows a crash loop, return the next start's back-off."""
        if seen.heartbeat and seen.heartbeat != self._heartbeat:
            self._heartbeat = seen.heartbeat
            self._heartbeat_at_s = asked_at_s
        if seen.is_read_only:
            self._heartbeat_error = self._write_error = ""
        # An observation that was requested before the start says nothing about it.
        if self._started_at_s is None or asked_at_s < self._started_at_s:
            return None
        if asked_at_s - self._started_at_s >= EARLY_EXIT_S:
            self._early_exits = NOT_FAILING
        elif seen.state is ServerState.STOPPED:
            self._started_at_s = None
            self._early_exits = self._early_exits.again(seen.detail, asked_at_s)
            if self._early_exits.count >= CRASH_LOOP_EXITS:
                return self._early_exits
        return None

    def view(self, store: StoreView, seen: Observation, now_s: float) -> ProgressView:
        """Return the planner's summary, after noting which nodes' positions have moved."""
        previous_positions, self._positions = self._positions, {}
        for node, status in store.nodes.items():
            state = (status.received, status.received < seen.received)
            previous_state, since_s = previous_positions.get(node, (None, now_s))
            self._positions[node] = (state, since_s if previous_state == state else now_s)
        return ProgressView(
            heartbeat_age_s=now_s - self._heartbeat_at_s,
            heartbeat_error=self._heartbeat_error,
            write_error=self._write_error,
            write_error_for_s=now_s - self._write_error_since_s if self._write_error else 0.0,
            unmoved_for_s={node: now_s - at_s for node, (_, at_s) in self._positions.items()},
            early_exits=self._early_exits.count,
            exit_error=self._early_exits.why,
        )
