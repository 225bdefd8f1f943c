"""Why a session moved or was ended. The values are the labels in metrics and `primacy history`."""

from enum import Enum, auto


class Moved(Enum):
    SWITCHOVER = "switchover"
    FAILOVER = "failover"
    REPLICA = "replica-change"
    CONNECTION = "connection-lost"


class Ended(Enum):
    TRANSACTION = "open-transaction"
    UNKNOWN_STATE = "unknown-state"
    TEMPORARY = "temporary-object"
    LISTEN = "listen"
    CURSOR = "held-cursor"
    LOCK = "advisory-lock"
    SETTING = "unknown-setting"
    STATEMENT = "prepared-statement"
    OTHER_STATE = "other-state"
    REPLICATION = "replication"
    LOGIN = "login-refused"
    STATE_REFUSED = "state-refused"
    LOST_WRITES = "lost-writes"
    NO_DATABASE = "no-database"


class Alarm(Enum):
    """An event in a session's traffic after which nothing more may be passed on."""

    CANCELLED_COMMIT = auto()
    """A commit has stopped waiting for replicas, so its success must not be reported."""
    LEFT_BEHIND = auto()
    """A request needs something that stayed on the former server, such as a sequence's value."""
    SHUTDOWN = auto()
    """The server is ending an idle session."""


class Unmovable(Exception):
    """A session has to end. The message completes "the session cannot be moved because"."""

    def __init__(self, reason: Ended, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason
