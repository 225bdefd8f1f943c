"""Runs and watches one link on MariaDB's own replication.

A *link* brings another site's changes to this one. The server does that itself, through a named
replication connection, the *channel*. Each round of this loop looks for conflicts that the server
has applied without an error, creates the channel if it is missing, and reads its state. Removing
the channel is also the way to retry, since the next round creates it again.

An open conflict stops the link until an operator resolves it. A *standby* link has no channel.

A `LinkRun` has the link's settings and the state that this loop reports. A site's *origin* is its
name, its GTID domain and its auto-increment number. *Positions* map each domain to its last applied
sequence. `channels.exclusive` is a lock on the server that keeps commands from changing links
meanwhile.
"""

import re
from functools import cache, partial

from pymysql.constants import ER

from primacy.clock import Clock
from primacy.engines.mariadb.connection import Connection, Row
from primacy.engines.mariadb.errors import DEADLOCK, LOCK_WAIT_TIMEOUT, LOG_REFUSED
from primacy.engines.mariadb.observe import upstream_of
from primacy.engines.mariadb.sites import (
    catalog,
    channels,
    conflicts,
    detection,
    recovery,
    resolution,
)
from primacy.engines.mariadb.sites.log_stream import Server
from primacy.errors import Unavailable
from primacy.multiprimary.api import LinkRun, LinkStopped, PausedByPeer
from primacy.multiprimary.identity import SiteIdentity, check_identities

POLL_S = 0.25
CHECK_EVERY_S = 1.0
FOLLOW_EVERY_S = 3.0
RESOLVE_HINT = "Choose the site whose version wins, and run `primacy link resolve --keep SITE`."
ACCESS_DENIED = (1045, 1698)
AFTER_INTERRUPTION = (1594, 1950)
"""The errors of an applier that gives up a part of a transaction, and that gets it again."""


def check_servers(own: Connection, peer: Connection, name: str) -> None:
    """Raise `LinkStopped` unless the two servers can exchange changes."""
    ours = catalog.local_origin(own)
    theirs = catalog.local_origin(peer)
    if ours is None or theirs is None:
        what = f"site {name} has no links" if ours else "this site has no links"
        raise Unavailable(what, hint="Run `primacy link add` there.")
    check_identities(
        SiteIdentity(ours.name, ours.domain, catalog.baseline(own)),
        SiteIdentity(theirs.name, theirs.domain, catalog.baseline(peer)),
        name,
    )
    if ours.number == theirs.number:
        what = f"sites {ours.name} and {name} have the same auto-increment offset"
        raise LinkStopped("identity", what, hint="Run `primacy link add` again to get another.")


class NativeLink:
    """One attempt to run a link."""

    def __init__(self, run: LinkRun, own: Server, peer: resolution.Peer, clock: Clock) -> None:
        self._run = run
        self._server = own
        self._source = peer
        self._clock = clock
        self._own_sql = own.sql
        self._peer_sql = peer.server.sql
        self._goal = clock.wall_s(), catalog.positions(self._peer_sql)
        self._last_applied_count = 0
        """The channel's count of applied transactions when it was last read."""
        self._is_emptied = cache(partial(channels.is_emptied, self._own_sql))
        self._check_at_s = self._follow_at_s = clock.now_s()

    def run(self) -> None:
        """Run rounds until `run.stop` is set or an error occurs, then remove the channel."""
        run, own = self._run, self._own_sql
        check_servers(own, self._peer_sql, run.peer)
        try:
            while not run.stop.is_set():
                with channels.exclusive(own):
                    self._step()
                self._measure_lag()
                run.stop.wait(POLL_S)
        finally:
            if own.open:
                with channels.exclusive(own):
                    # Keep a channel that is in the middle of CREATE OR REPLACE TABLE ... SELECT. It
                    # reconnects by itself, whereas stopping it would log an empty table.
                    if run.stop.is_set() or not recovery.is_replacing(own, run.peer):
                        channels.remove(own, run.peer)

    def _step(self) -> None:
        """Keep a standby idle, stop at a conflict, or else create or watch the channel."""
        run, own = self._run, self._own_sql
        if run.is_standby:
            channels.remove(own, run.peer)
            if self._check_for_conflicts():
                # Nothing is left to check for this link, so forget how far its checks had come.
                detection.end(own, run.peer)
            run.state = "standby"
            run.error = None
            return
        self._check_for_conflicts()
        if run.state == "stopped":
            self._follow_repair()
        if what := conflicts.describe_open(own):
            channels.remove(own, run.peer)
            hint = f"`primacy conflicts list` has the details. {RESOLVE_HINT}"
            run.state, run.error = "stopped", LinkStopped("conflict", what, hint=hint)
        elif (channel := channels.channels(own).get(run.peer)) is None:
            self._last_applied_count = 0
            self._source.start()
        else:
            self._act_on_channel(channel)

    def _check_for_conflicts(self) -> bool:
        """Look for conflicts if it is time to. Return whether everything has been checked."""
        is_due = self._clock.now_s() >= self._check_at_s
        if is_due and detection.check(self._server, self._source.server, self._run.peer):
            self._check_at_s = self._clock.now_s() + CHECK_EVERY_S
            return True
        return False

    def _follow_repair(self) -> None:
        """If the other site has resolved a conflict meanwhile, catch up with its resolution."""
        is_due = self._clock.now_s() >= self._follow_at_s
        if is_due and resolution.has_new_repair(self._own_sql, self._peer_sql):
            resolution.catch_up(self._server, self._source)
            self._follow_at_s = self._clock.now_s() + FOLLOW_EVERY_S

    def _act_on_channel(self, channel: Row) -> None:
        """Act on the channel's state.

        A table that an interrupted transaction has left is dropped. Any other lasting error of the
        applier is a conflict, and an error of the receiver is raised. After a deadlock, a lock
        timeout or a stop, the channel is removed for a retry.
        """
        run = self._run
        # The status of the channel's receiver, the I/O thread, and of its applier, the SQL thread.
        upstream = upstream_of(channel)
        is_in_the_way = upstream.is_sql_stopped and upstream.sql_error_code == ER.TABLE_EXISTS_ERROR
        has_lasting_error = upstream.sql_error_code not in (0, DEADLOCK, LOCK_WAIT_TIMEOUT)
        if is_in_the_way and recovery.drop_unfinished_table(self._own_sql, run.peer):
            channels.remove(self._own_sql, run.peer)
        elif upstream.is_sql_stopped and has_lasting_error:
            self._hold_at_conflict(channel, upstream.sql_error)
        elif upstream.io_error_code:
            raise self._receiver_error(upstream.io_error_code, upstream.io_error)
        elif upstream.is_io_stopped or upstream.is_sql_stopped:
            channels.remove(self._own_sql, run.peer)
        elif upstream.io_running == "Yes":
            run.state = "running"
            run.error = None
            # MariaDB counts applied transactions, or event groups, in one column for each kind.
            count = sum(int(str(each)) for key, each in channel.items() if key.endswith("_Groups"))
            run.applied += max(0, count - self._last_applied_count)
            self._last_applied_count = count

    def _hold_at_conflict(self, channel: Row, error: str) -> None:
        """Report the failed transaction, and keep the channel for `primacy link resolve`."""
        run = self._run
        gtid = channels.failed_transaction(self._own_sql, channel)
        if gtid is None:
            channels.remove(self._own_sql, run.peer)
            return
        channels.stop_receiving(self._own_sql, run.peer)
        # The text goes to the store, whose readers need not be SQL users. Values and a failed
        # statement, which may hold a password, are therefore cut off.
        error = re.sub(r"(?s)Duplicate entry '.*' for key", "Duplicate entry for key", error)
        cause = re.split(r"; handler error|\. Default database", error)[0]
        origin = catalog.origin_name(self._own_sql, gtid.domain)
        what = f"transaction {gtid} of site {origin} conflicts: {cause[:600]}"
        hint = RESOLVE_HINT
        if channel["Last_SQL_Errno"] in AFTER_INTERRUPTION and self._is_emptied(gtid):
            what = f"transaction {gtid} of site {origin} was interrupted, and left a table empty"
            hint = (
                "Run `primacy link resolve --keep SITE` with this site's name to go on. Then find"
                f" the table with `primacy link verify`, and fill a new one from it at {origin}."
            )
        run.state, run.error = "stopped", LinkStopped("conflict", what, hint=hint)

    def _receiver_error(self, code: int, error: str) -> Exception:
        """Return the exception for an error of the receiver: paused, expired or unreachable."""
        peer = self._run.peer
        if code in ACCESS_DENIED:
            what = f"site {peer} has paused this link, or has not added it"
            return PausedByPeer(what, hint="See `primacy link status` there.")
        if code in LOG_REFUSED:
            return LinkStopped(
                "expired",
                f"this site was away for too long, or {peer} has lost part of its log: {error}",
                hint="Unless another link supplies the changes, replace this site by one that"
                " starts from `primacy link copy`.",
            )
        return Unavailable(error, hint="Check the network and the other site.")

    def _measure_lag(self) -> None:
        """Update the lag. Asking the peer every time also notices when it is gone.

        The *goal* is the peer's positions at some earlier time. Once this site has reached them, it
        is complete up to that time, and the peer's present positions become the next goal.
        """
        latest = self._clock.wall_s(), catalog.positions(self._peer_sql)
        applied, (goal_s, goal_positions) = catalog.positions(self._own_sql), self._goal
        self._run.is_caught_up = all(
            applied.get(domain, 0) >= last for domain, last in goal_positions.items()
        )
        if self._run.is_caught_up or self._run.complete_until_s is None:
            self._run.complete_until_s = goal_s
        if self._run.is_caught_up:
            self._goal = latest
