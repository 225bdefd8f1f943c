"""One session for each shard of a database, and threads to use them in parallel."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Any

from primacy.errors import OutcomeUnknown, PrimacyError, Unavailable
from primacy.runtime.features import NEWEST_LEVEL
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import ShardSession, open_session
from primacy.sharding.sessions.errors import StaleMap
from primacy.sharding.sessions.results import Parameters

THREADS_MAX = 32


class SessionGroup(dict[str, ShardSession]):
    """Maps a shard's name to its session, which is created when it is first looked up."""

    def __init__(self, url: ShardedUrl, shard_map: ShardMap, timeout_s: float) -> None:
        self.url = url
        self.map = shard_map
        self.timeout_s = timeout_s
        self.settings: list[tuple[str, Parameters]] = []
        """The statements that set up a connection. All sessions share it, so edit it in place."""
        self.counts_matched_rows = True
        """On MariaDB and MySQL, whether `rowcount` includes matched rows that did not change."""
        self.feature_level: Callable[[], int] = lambda: NEWEST_LEVEL
        self.fixed_time: Callable[[], str] = str
        self.first_login: dict[str, Any] | None = None
        self.opener: Callable[[str, str], ShardSession] = lambda _, shard_url: open_session(
            shard_url, timeout_s=timeout_s
        )
        """Creates a session from a shard's name and URL."""
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="primacy-shard")

    def __missing__(self, name: str) -> ShardSession:
        session = self[name] = self.open(name)
        return session

    def open(self, name: str) -> ShardSession:
        """Return a further session, which the caller has to close."""
        session = self.opener(name, self.url.shard_url(self.map.shard(name)))
        session.settings = self.settings
        session.counts_matched_rows = self.counts_matched_rows
        session.fixed_time = self.fixed_time
        session.first_login = self.first_login
        session.feature_level = self.feature_level
        return session

    def adopt(self, shard_map: ShardMap) -> None:
        """Use another map, and close the sessions of shards that it has changed or removed."""
        for name in list(self):
            if shard_map.shards.get(name) != self.map.shards[name]:
                self.pop(name).close()
        self.map = shard_map

    def change_password(self, password: str) -> None:
        """Use a new password for later connections."""
        self.url = replace(self.url, secret=password)
        for name, session in self.items():
            session.change_login(self.url.shard_url(self.map.shard(name)))

    def in_parallel[A, T](self, work: Callable[[A], T], items: Sequence[A]) -> list[T]:
        """Call `work` for items that use different sessions. All calls end before it raises."""
        if len(items) < 2:
            return [work(item) for item in items]
        others = [self._threads.submit(work, item) for item in items[1:]]
        try:
            return [work(items[0]), *(each.result() for each in others)]
        except BaseException as error:
            # After a KeyboardInterrupt or the like, stop the other calls instead of waiting long.
            if not isinstance(error, Exception):
                self.interrupt()
            wait(others)
            raise

    def interrupt(self) -> None:
        for session in list(self.values()):
            session.interrupt()

    def close(self) -> None:
        for session in self.values():
            session.close()
        self._threads.shutdown(wait=False)


def name_shard(error: PrimacyError, shard: str) -> None:
    """Add to an error which shard it came from, unless it is the statement's own fault."""
    if isinstance(error, StaleMap):
        error.shard = shard
    elif isinstance(error, Unavailable | OutcomeUnknown):
        error.what = f"shard {shard}: {error.what}"
        error.args = (f"{error.what}. {error.hint}",)
