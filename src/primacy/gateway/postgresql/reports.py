"""Collects what the shards report beside their results: notices, parameters and command tags."""

import threading
from collections.abc import Callable

from primacy.gateway.postgresql.shard import WireSession
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.messages import BackendType

NOTICES_MAX = 1000
"""How many of a statement's notices are remembered, to drop other shards' copies of them."""


class Reports:
    """`on_message` may be called by the threads of several shards at once."""

    def __init__(self, send_notice: Callable[[bytes], None]) -> None:
        self.send_notice = send_notice
        self.reporter: WireSession | None = None
        """The session that has last reported a changed parameter."""
        self.tags: dict[bytes, bytes] = {}
        """The command tags that the shards have sent for the planner, by their first words."""
        self._senders: dict[bytes, str] = {}
        """For each notice of the current statement, the shard that has sent it first."""
        self._lock = threading.Lock()

    def on_message(self, session: WireSession, kind: int, body: bytes) -> None:
        """Record a tag or a changed parameter, or pass a notice on unless another shard has."""
        if kind == BackendType.COMMAND_COMPLETE:
            self.tags[body[:-1].partition(b" ")[0]] = body[:-1]
        elif kind == BackendType.PARAMETER_STATUS:
            self.reporter = session
        else:
            with self._lock:
                if len(self._senders) < NOTICES_MAX:
                    self._senders.setdefault(body, session.name)
                if self._senders.get(body, session.name) == session.name:
                    self.send_notice(messages.message(b"N", body))

    def end_statement(self) -> None:
        self._senders.clear()
