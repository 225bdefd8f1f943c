"""Notices that a server's position no longer describes its data.

`RESET MASTER` (on MySQL, `RESET BINARY LOGS AND GTIDS`) takes the position back, and a replication
filter advances it without the data. Such a node must never be promoted, and is copied anew. A
primary without synchronous replicas has the only complete copy, so it goes on beyond its former
position instead.

`notes` is the node's durable state. Its `led_epoch` is nonzero on a primary, and `is_torn` marks
data that only a new copy can repair. *Errant* transactions are those written directly on a replica.
"""

from collections.abc import Awaitable, Callable

from primacy.engines.mariadb.accounts import is_own_account
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.source import Source
from primacy.engines.seals import Seals


class Continuity:
    """Compares each health check with the previous ones."""

    def __init__(
        self,
        settings: MariaDbSettings,
        seals: Seals,
        source: Source,
        notices: Notices,
        kill: Callable[[], Awaitable[None]],
    ) -> None:
        self._settings = settings
        self._seals = seals
        self._source = source
        self._notices = notices
        self._kill = kill
        self._last_believed: Status | None = None
        """The last reading that was believed."""
        self._run: tuple[object, ...] = ()
        """Identifies the data, the server's start and its role. Readings are compared with each
        other only while this stays the same."""
        self._has_gone_back_once = False

    @property
    def log_end(self) -> int:
        return 0 if self._last_believed is None else self._last_believed.applied_sequence

    async def check(self, status: Status) -> bool:
        """Return whether the reading can be believed. If not, the server may have been killed.

        - Data that is already marked as torn, and so awaits a copy, is not examined.
        - With a replication filter, the data is marked as torn and the server is killed.
        - A position that has not gone back is believed.
        - The first reading that has gone back is only ignored.
        - After a second, a primary without synchronous replicas skips past its former position. Any
          other node is treated as for a filter.
        """
        notes = self._seals.notes
        run = notes.incarnation, notes.starts, notes.led_epoch, notes.following_epoch
        # In each of these cases the agent itself may be taking the log back, so comparing restarts.
        if run != self._run or notes.is_torn or status.errant or not notes.sealed_epoch:
            self._run = run
            self._last_believed = None
        if notes.is_torn:
            return True
        if filters := self._filters(status):
            await self._give_up(f"a replication filter was set ({filters}), so it may lack writes")
            return False
        previous = self._last_believed
        if previous is None or status.applied_sequence >= previous.applied_sequence:
            self._last_believed = status
            self._has_gone_back_once = False
            return True
        if not self._has_gone_back_once:  # Health checks that overlap can finish out of order.
            self._has_gone_back_once = True
        elif notes.led_epoch and not previous.sends_semi_sync and not previous.is_read_only:
            await self._source.skip_past(previous)
            self._notices.add_event(
                "log-reset",
                "its binary log was reset. The replicas are copied again",
                remedy="Take a new backup. To free space, use PURGE BINARY LOGS instead.",
            )
        else:
            await self._give_up("its binary log was reset, so its position is unknown")
        return False

    def _filters(self, status: Status) -> str:
        """Name the filters of the cluster's running applier, except those that primacy sets."""
        upstream = status.upstream
        if upstream is None or upstream.is_sql_stopped or not is_own_account(upstream.user):
            return ""
        return ", ".join(sorted(upstream.filters.difference(self._settings.dialect.local_tables)))

    async def _give_up(self, reason: str) -> None:
        self._seals.note(is_torn=True)
        await self._kill()
        self._notices.add_event(
            "data-distrusted",
            f"{reason}. The node is copied again",
            remedy="Leave the binary log and the replication settings to the agent.",
        )
