"""The gate of a shard: a lock that holds back its commits.

A transaction on several shards is decided when its *commit row* is committed on one of them, and
the shard makes every such row pass the gate. The commit of a single shard is sent through it by the
session, or on SQLite by the server. The shard releases the gate if its holder is silent too long.

`barrier.py` locks all gates to get a moment without commits, in which snapshots or log positions of
all shards can be taken that agree. A `Gate` has one engine's SQL for the lock and for those.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from primacy.driver.exceptions import Error
from primacy.sharding.sessions import Branch, ShardSession
from primacy.sharding.sessions.base import ID_PATTERN
from primacy.sqlwire.shards import FENCE_TABLE

MARKER = "0" * 32
"""The id of an abort row that belongs to no transaction. Writing it waits for the replicas."""

_NAME = re.compile(rf"(?:primacy:)?({ID_PATTERN}):([\w-]+)(?::\d+)?")
"""The name of a prepared transaction on any engine. It captures the id and the decider."""


class Reading(NamedTuple):
    """What a shard reports at its gate. `fence` is the lowest map version that it serves."""

    fence: int
    stamp: int | None = None
    """It changes, for good, before a further commit is visible. Not every engine has one."""


class Gate(ABC):
    """It has no state. `lock` and `unlock` need a session that is used for nothing else."""

    fence_query = f"SELECT version FROM {FENCE_TABLE} WHERE id = 1"
    """A harmless query with which a transaction takes its snapshot. It locks no schema fence."""
    writes_take_snapshot = True
    """Whether any statement fixes a transaction's snapshot, or only a query without locks."""
    has_stamps = False
    """Whether its readings have a `stamp`."""
    clock = ""
    """Without stamps, SQL for the Unix time with its fraction."""
    shows_rewrites = False
    """Whether a table that is truncated or rewritten looks empty to older snapshots."""
    install_hint = "The agents of the cluster that holds the map create it within seconds."
    privileges_hint = "Add reads=per_shard to the URL to read without the barrier."

    @abstractmethod
    def is_installed(self, session: ShardSession) -> bool: ...

    @abstractmethod
    def install(self, session: ShardSession) -> None:
        """Safe to repeat. It needs the user with which the shard was registered."""

    @abstractmethod
    def lock(self, session: ShardSession) -> None:
        """Wait for the commits in progress and hold back new ones, or raise `LockTimeout`."""

    @abstractmethod
    def unlock(self, session: ShardSession) -> Reading:
        """Raises `Unavailable` unless the lock was held until the reading was taken."""

    def peek(self, session: ShardSession) -> Reading:
        """Take a reading without the lock. Only a gate that has stamps needs to."""
        raise NotImplementedError

    def tick(self, session: ShardSession) -> int:
        """Without stamps, advance a counter that commits of one shard advance too, and read it."""
        raise NotImplementedError

    def watch_snapshot(self, session: ShardSession) -> Callable[[], bool]:
        """Call it before the request with which a transaction may take its snapshot.

        The result tests, once, whether that may lack a commit of this shard alone, or a transaction
        that was prepared then. Only an engine without `writes_take_snapshot` needs this.
        """
        raise NotImplementedError

    @abstractmethod
    def open_snapshot(self, session: ShardSession, *, is_block: bool, pin: bool) -> list[Branch]:
        """Begin a transaction, and return the prepared ones whose changes its snapshot may lack.

        It serves one statement, or with `is_block` several that must not write. With `pin`, the
        fence cannot be raised until it ends.
        """

    def close_snapshot(self, session: ShardSession) -> bool:
        """End the transaction. Returns False if a schema change has falsified its results."""
        with suppress(Error):  # Rows that have not arrived yet report a lost connection themselves.
            session.commit()
        return True

    def has_read_rewritten(self, session: ShardSession) -> bool:
        """With `shows_rewrites`, whether the snapshot has used such a table."""
        raise NotImplementedError

    def is_outdated(self, error: Error) -> bool:  # noqa: ARG002 - for subclasses.
        """Whether a query failed because a table is newer than its snapshot."""
        return False

    def default_isolation(self, session: ShardSession) -> str:  # noqa: ARG002 - for subclasses.
        """The level of a transaction that names none, such as `READ COMMITTED`."""
        return "SERIALIZABLE"

    @abstractmethod
    def log_position(self, session: ShardSession) -> int:
        """A sequence in the shard's log that follows all visible commits and is acknowledged."""


def branches_named(names: Iterable[str | bytes]) -> list[Branch]:
    """Parse the names of prepared transactions, and leave out those of other programs."""
    texts = (each if isinstance(each, str) else each.decode("latin-1") for each in names)
    return [Branch(*each.groups()) for each in map(_NAME.fullmatch, texts) if each]
