"""What an engine's session has to supply, and may supply, for `MovableSession` to move it.

A session begins with `_greet`, `_call` and `_log_in`. Before a planned stop, `_save` reads its
state and `_say_goodbye` ends its server connection. After a crash, `_recall` may supply the state
instead. On the next server, `_call` and `_log_in` run again, and `_check_writes` follows if the
session's primary has changed. A hook raises `Unmovable` to end the session with a reason.
"""

from abc import ABC, abstractmethod
from typing import NamedTuple

from primacy.routing.link import Link
from primacy.routing.moving.decisions import Succession
from primacy.routing.moving.reasons import Unmovable
from primacy.routing.moving.saved import SavedState
from primacy.routing.route import Destination


class Identity(NamedTuple):
    """The fields of a `SessionReport` that depend on the protocol."""

    user: str
    database: str
    application: str
    process: int


class EngineHooks(ABC):
    """The steps of a session that depend on its database's protocol.

    All but `_foresee`, `_identity` and `_interrupt` are called from the session's own task.
    """

    reads_idle_state = True
    """Whether reading the state leaves the session as it was."""
    announces_end = True
    """Whether the server tells an idle session why it ends it."""

    _saved: SavedState
    """Whether the last reading of the state is still current, and what it found that cannot
    move."""

    @abstractmethod
    async def _greet(self) -> bool:
        """Read the client's opening request. Return False if it does not ask for a session."""

    @abstractmethod
    async def _call(self, server: Link) -> None:
        """Send what makes a new server connection answer."""

    @abstractmethod
    async def _log_in(self, destination: Destination) -> None:
        """Log in, and either tell the client or restore the state and compare it.

        Raises `ConnectionError` if another attempt may succeed, and `Unmovable` if not.
        """

    @abstractmethod
    async def _save(self, idle_since_s: float) -> bool:
        """Read the state. Return False if a later attempt may succeed. Raises `Unmovable`."""

    @abstractmethod
    async def _is_accepting(self, destination: Destination) -> bool:
        """Whether the server that has just ended this session still accepts new ones."""

    @abstractmethod
    def _say_goodbye(self, server: Link) -> None: ...

    @abstractmethod
    def _login_error(self, text: str) -> bytes: ...

    @abstractmethod
    def _ending_error(self, text: str) -> bytes: ...

    @abstractmethod
    def _identity(self) -> Identity: ...

    @abstractmethod
    async def _interrupt(self, found: Destination) -> None:
        """Stop the running statement, unless that would end a commit's wait for replicas."""

    async def _foresee(self) -> bool:
        """Predict a switchover's outcome, for `primacy sessions`.

        Return True if the session would move, and False if that is not known. Raise `Unmovable` if
        it would end.
        """
        if self._saved.is_current:
            self._saved.check()
        return self._saved.is_current

    async def _stays_for_next_request(self) -> bool:
        """Whether an idle session keeps the server that is being drained, as for an open cursor.

        The tracker decides which requests pass. The question is repeated after each request and
        answer, and after `wake`, until the drain is nearly over.
        """
        return False

    async def _assist(self, _server: Link) -> bool:
        """Do the router's own work for a request that the tracker holds. Return whether it did."""
        return False

    async def _may_leave_early(self) -> bool:
        """Whether the state can be read although the switchover may still be refused."""
        return self.reads_idle_state

    def _recall(self) -> bool:
        """Whether the state is known without asking the server. Raises `Unmovable`."""
        return False

    def _check_writes(self, _succession: Succession) -> None:  # noqa: B027 - optional.
        """Raise `Unmovable` if data that the session may have written has not survived."""

    def _left_behind(self) -> Unmovable | None:
        """Explain `Alarm.LEFT_BEHIND`, if there is more to say than that a value is missing."""
        return None
