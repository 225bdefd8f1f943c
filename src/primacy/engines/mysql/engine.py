"""The MySQL engine: `BinlogEngine` with GTID sets and the clone plugin.

Most differences from MariaDB are in the parts that `components` names. This class adds a check
after a crash (`xa_check.py`), and a warning about *foreign* GTIDs, which no server of the cluster
has written, so that positions do not count them (`gtids.py`).
"""

from collections.abc import Sequence

from primacy.clock import Clock
from primacy.coordination.api import Store
from primacy.engines.api import Branch, Diverged, Observation, ProgressSink
from primacy.engines.capabilities import MYSQL
from primacy.engines.mariadb.base_engine import BinlogEngine
from primacy.engines.mariadb.clone import download
from primacy.engines.mariadb.components import Components
from primacy.engines.mariadb.diverged import Remembered
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.clone import UNPACK, MySqlCloneServer
from primacy.engines.mysql.directory import MySqlDirectory
from primacy.engines.mysql.diverged import NO_REWIND, save_diverged
from primacy.engines.mysql.gtids import parse_set, sequence_of, written_by
from primacy.engines.mysql.harmless_writes import MySqlHarmlessWrites
from primacy.engines.mysql.logs import logged_set
from primacy.engines.mysql.replica import MySqlFollower, MySqlReceiver
from primacy.engines.mysql.server import MySqlLifecycle, MySqlServer
from primacy.engines.mysql.source import MySqlSource
from primacy.engines.mysql.upgrader import MySqlUpgrader
from primacy.engines.mysql.xa_check import XaCheck
from primacy.errors import Conflict
from primacy.model import Epoch, NodeId
from primacy.replication.gtid import GtidSet
from primacy.telemetry import Sink


class MySqlEngine(BinlogEngine):
    """Manages one MySQL server on this host."""

    capabilities = MYSQL
    components = Components(
        directory=MySqlDirectory,
        server=MySqlServer,
        lifecycle=MySqlLifecycle,
        receiver=MySqlReceiver,
        follower=MySqlFollower,
        source=MySqlSource,
        clone_server=MySqlCloneServer,
        harmless_writes=MySqlHarmlessWrites,
        upgrader=MySqlUpgrader,
    )

    _foreign: tuple[int, GtidSet] | None = None
    """The server's count of starts and its foreign GTIDs, at the last health check."""

    def __init__(
        self, settings: MariaDbSettings, clock: Clock, events: Sink, store: Store | None = None
    ) -> None:
        super().__init__(settings, clock, events, store)
        self._xa_check = XaCheck(settings, self._seals, self.damage, self._notices)
        self._lifecycle.before_launch = self._xa_check.before_launch

    async def start(self, *, as_primary: bool) -> None:
        await super().start(as_primary=as_primary)
        await self._xa_check.run()

    def _has_unchecked_crash(self) -> bool:
        return self._xa_check.is_due

    async def observe(self) -> Observation:
        self._xa_check.report_finding()
        return await super().observe()

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        await self._complete_start()
        return await super().begin_epoch(epoch, primary)

    async def _health(self) -> tuple[Status, bool]:
        status, is_undecided = await super()._health()
        logged = parse_set(status.logged_text)
        starts = self._seals.notes.starts
        foreign = logged - written_by(logged)
        before, self._foreign = self._foreign, (starts, foreign)
        if before and before[0] == starts and (added := foreign - before[1]):
            self._notices.add_event(
                "foreign-gtids-added",
                f"GTIDs of another server appeared ({added.sources[0]}). A failover can lose such"
                " transactions, and if they came from a dump made without --set-gtid-purged=OFF,"
                " no replica has its data",
                remedy="If it was a dump, copy each replica again with primacy reinit.",
                check="writers",
            )
        return status, is_undecided

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        del found, primary, epoch
        raise Conflict(NO_REWIND, hint="Clone the node.")

    async def _save_diverged(self, branches: Sequence[Branch], known: Remembered) -> Diverged:
        has_led = self._seals.notes.led_epoch > 0
        return await save_diverged(self._settings, branches, known, has_led=has_led)

    async def _fetch(self, donor: NodeId, progress: ProgressSink) -> str:
        has_data = self._directory.mark() is not None
        incoming, _ = await download(self._settings, self._directory, donor, progress, UNPACK)
        if has_data:  # The clone plugin checks no pages. A damaged copy is better than none.
            await self.damage.check_copy(incoming, donor)
        return "unknown"  # The server reports the copy's position after its first start.

    def _sequence_of_copy(self, position: str) -> int:
        """Return a lower bound for a new clone, whose real position is not known yet.

        It has at least one epoch row. At 0, the planner would take it for empty.
        """
        return 1 if position else 0

    async def _log_end(self) -> tuple[int, str]:
        logged = await logged_set(self._settings)
        return sequence_of(logged), str(logged)
