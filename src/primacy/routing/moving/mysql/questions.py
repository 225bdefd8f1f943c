"""What one router may ask another about MySQL sessions, on a connection to its peer port.

A router must know a session's state to move it, but the client's account may not see all of that
state. The router on the server's own node can. Each question has one kind of answer:

- `FindConnection`: `Whereabouts`
- `ReadInventory`: `Inventory`
- `CountTemporaryTables`, `CountLocks` and `CountCertifiedAccounts`: `Count`
- `ReadIsolation`: `Text`, which is empty if the level is unknown
- `ListVariables`: `Variables`
- `CheckServer`, `EndConnection` and `RecordUnlogged`: `Running`, which only confirms success

The names of the classes are sent as tags, so they cannot change.
"""

import msgspec

from primacy.model import NodeId
from primacy.routing.moving.mysql.stored_code import Inventory


class FindConnection(msgspec.Struct, frozen=True, tag=True):
    """Asks what an ID that `user` wants to kill means at this router."""

    wanted: int
    user: bytes


class Whereabouts(msgspec.Struct, frozen=True, tag=True):
    node: NodeId | None = None
    connection_id: int = 0
    """Where the session that was given the ID at its login is now."""
    is_outdated: bool = False
    """It was the CONNECTION_ID() of a session that has moved since."""


class ReadInventory(msgspec.Struct, frozen=True, tag=True):
    """Asks for the server's stored code, and what it can do to a session."""


class CountTemporaryTables(msgspec.Struct, frozen=True, tag=True):
    connection_id: int


class CountLocks(msgspec.Struct, frozen=True, tag=True):
    """Asks how many locks of GET_LOCK a connection holds."""

    connection_id: int
    names: tuple[bytes, ...]
    """The names to try on a server that cannot list its locks."""


class Count(msgspec.Struct, frozen=True, tag=True):
    at_least: int
    is_exact: bool


class ReadIsolation(msgspec.Struct, frozen=True, tag=True):
    """Asks for the isolation level of a connection's open transaction."""

    connection_id: int


class CountCertifiedAccounts(msgspec.Struct, frozen=True, tag=True):
    """Asks how many accounts require a client certificate."""


class Text(msgspec.Struct, frozen=True, tag=True):
    value: bytes


class ListVariables(msgspec.Struct, frozen=True, tag=True):
    connection_id: int


class Variables(msgspec.Struct, frozen=True, tag=True):
    names: tuple[bytes, ...] | None
    """None if the performance schema does not know the connection."""


class ReadGuardedNames(msgspec.Struct, frozen=True, tag=True):
    """Asks which names the server's shards refuse. It needs level 10."""


class GuardedNames(msgspec.Struct, frozen=True, tag=True):
    by_database: dict[bytes, dict[bytes, tuple[bool, str]]]
    """For each shard, by folded name: whether queries may use it, and the error."""


class CheckServer(msgspec.Struct, frozen=True, tag=True):
    """It is answered only if the node's server accepts a login."""


class EndConnection(msgspec.Struct, frozen=True, tag=True):
    """Asks the router to end a session in its node's server. It needs level 10."""

    connection_id: int


class Running(msgspec.Struct, frozen=True, tag=True):
    pass


class RecordUnlogged(msgspec.Struct, frozen=True, tag=True):
    """Asks the router to record a write to its node under `sql_log_bin = 0`."""

    detail: str


ServerQuestion = (
    ListVariables
    | CheckServer
    | EndConnection
    | ReadGuardedNames
    | ReadInventory
    | CountTemporaryTables
    | CountLocks
    | ReadIsolation
    | CountCertifiedAccounts
)
"""The router answers these from its node's server, in `inspector.py`."""
Question = FindConnection | RecordUnlogged | ServerQuestion
Answer = Whereabouts | Variables | Running | Inventory | Count | Text | GuardedNames

QUESTIONS: msgspec.msgpack.Decoder[Question] = msgspec.msgpack.Decoder(Question)
ANSWERS: msgspec.msgpack.Decoder[Answer] = msgspec.msgpack.Decoder(Answer)
