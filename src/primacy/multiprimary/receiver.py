"""Copies changes from another SQLite site's feed into this site.

An *origin* is one site's unbroken history of writes, and a *stamp* is a change's logical time. The
peer also passes on the changes of other origins. Each round downloads whole transactions into a
temporary file, the *spool*, and merges those that this site has not seen.

Each origin's position decides what is applied, and is stored with the changes. The position in the
peer's log is only a shortcut: when it is missing or invalid, the log is read from its beginning.

The *goal* is what the peer had at some moment. A site that already has all of it can skip that part
of the log. One that still lacks some of it at the log's end has missed changes that the peer has
discarded, and the link stops as expired.

`Positions` have the latest stamp of each origin that a site has seen. `run` is the state that the
link shares with its supervisor. A link *stands by* if it is a spare one of a ring, and then applies
nothing. A batch `is_whole` unless it ends inside a transaction, and `is_newest` at the end of the
peer's log.
"""

import math
import struct
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO

from primacy.clock import Clock
from primacy.driver.connection import Connection
from primacy.driver.feed import PositionLost, PositionPurged, ask_feed, read_page
from primacy.engines.sqlite.storage.merge.stamps import Positions, has_seen
from primacy.errors import Unavailable
from primacy.multiprimary.api import LinkRun, LinkStopped, PausedByPeer
from primacy.multiprimary.identity import SiteIdentity, check_identities
from primacy.multiprimary.site import MergeStopped, Site, SiteState
from primacy.sqlwire.feed import NOW, OLDEST, Batch, Request
from primacy.sqlwire.protocol import INTEGER_MAX

WAIT_S = 1.0
GATHER_S = 0.05
"""A link that has caught up pauses this long, so that it applies many changes in one commit."""
BUSY_GATHER_S, BUSY_MESSAGES = 0.2, 20
"""The pause after a batch of at least this many messages. Each request slows the peer's writer."""
SAVE_EVERY_S = 60.0
"""How often the position in the peer's log is stored when there is nothing to apply."""
CLOCK_TRUSTED_S = 10.0
"""How long one look at the peer's clock is good for."""
SPOOL_BYTES = 4 << 20

_ENTRY = struct.Struct("<QI")
"""What precedes each message in the spool: its stamp and its length."""


def check_peer_state(own: SiteState, peer: SiteState, name: str) -> None:
    """Raise `LinkStopped` unless the two databases can exchange changes."""
    ours, theirs = (SiteIdentity(state.name, state.origin, state.baseline) for state in (own, peer))
    check_identities(ours, theirs, name)


def state_of(site: Site, what: str = "this site") -> SiteState:
    if (state := site.state()) is None:
        raise Unavailable(f"{what} has no links", hint="Run `primacy link add` there.")
    return state


class Receiver:
    """One attempt to run a link.

    `turn` is shared by all links of the site, and `scratch` is the node's state directory.
    """

    def __init__(
        self,
        run: LinkRun,
        site: Site,
        peer: Connection,
        *,
        turn: threading.Lock,
        scratch: Path,
        clock: Clock,
    ) -> None:
        self._run = run
        self._site = site
        self._peer = peer
        self._turn = turn
        self._scratch = scratch
        self._clock = clock
        self._own = state_of(site)
        self._position = self._own.cursors.get(run.peer, OLDEST)
        self._saved_s = clock.now_s()
        self._trusts_clock_until_s = -math.inf
        self._goal: tuple[str, Positions] | None = None
        """A position in the peer's log, and origin positions that include everything before it."""

    def run(self) -> None:
        self._set_goal()
        while not self._run.stop.is_set():
            if self._run.is_standby:
                self._stand_by()
                continue
            try:
                self._receive()
            except PositionLost, PositionPurged:
                self._position = OLDEST
                self._set_goal()
            except MergeStopped as error:
                # A change has arrived without one that precedes it.
                if error.reason == "gap":
                    raise self._expired() from error
                raise LinkStopped(error.reason, error.what, hint=error.hint) from error

    def _set_goal(self) -> None:
        """Take the peer's present state as the goal, and skip to it if this site has all of it."""
        # Read the log position first, so that the origin positions cover everything before it.
        position = read_page(self._peer, Request(NOW)).position
        peer = state_of(Site(self._peer), f"site {self._run.peer}")
        check_peer_state(self._own, peer, self._run.peer)
        self._goal = position, peer.positions
        self._skip_to_goal()

    def _has_reached(self, positions: Positions) -> bool:
        self._own = state_of(self._site)
        return all(has_seen(self._own.positions, stamp) for stamp in positions.values())

    def _skip_to_goal(self) -> None:
        if self._goal is not None and self._has_reached(self._goal[1]):
            self._position, self._goal = self._goal[0], None

    def _stand_by(self) -> None:
        """Keep the position recent, so that a repaired ring need not read the whole log."""
        self._run.state = "standby"
        self._run.error = None
        self._run.is_caught_up = False
        if self._is_save_due():
            self._skip_to_goal()
            self._set_goal()
            # Applying no messages still stores the position.
            self._apply(iter(()))
        self._run.stop.wait(WAIT_S / 4)

    def _receive(self) -> None:
        """Download whole transactions first, so that the network never holds up local writers."""
        run = self._run
        with SpooledTemporaryFile(SPOOL_BYTES, dir=str(self._scratch)) as spool:
            batch = self._fetch(spool)
            while not batch.is_whole and not run.stop.is_set():
                batch = self._fetch(spool)
            if run.stop.is_set():
                return
            if spool.tell() or self._is_save_due():
                self._apply_spool(spool)
        if batch.is_newest and self._goal is not None:
            if not self._has_reached(self._goal[1]):
                raise self._expired()
            self._goal = None
        # An empty batch from the middle of the log does not show that a stopped link works again.
        if batch.is_newest or batch.messages or not isinstance(run.error, LinkStopped):
            run.state = "running"
            run.error = None
        run.is_caught_up = batch.is_newest
        run.complete_until_s = self._clock.wall_s() if batch.is_newest else batch.time_us / 1e6
        if batch.is_newest:
            run.stop.wait(BUSY_GATHER_S if len(batch.messages) >= BUSY_MESSAGES else GATHER_S)

    def _apply_spool(self, spool: IO[bytes]) -> None:
        """Merge the spool. Stamps too far in the future are accepted if the peer's clock is right.

        The limit on skew keeps a site from winning every conflict while its clock is ahead. After
        the clock has been corrected, waiting for the stamps' time would only keep the sites apart.
        """
        is_trusted = self._clock.now_s() < self._trusts_clock_until_s
        try:
            with self._turn, self._site.ignoring_skew() if is_trusted else nullcontext():
                self._own = state_of(self._site)
                self._apply(_unseen(spool, self._own.positions))
        except MergeStopped as error:
            if error.reason != "skew" or not self._site.agrees_on_time(Site(self._peer)):
                raise
            self._trusts_clock_until_s = self._clock.now_s() + CLOCK_TRUSTED_S
            self._apply_spool(spool)

    def _fetch(self, spool: IO[bytes]) -> Batch:
        request = Request(
            self._position,
            WAIT_S if self._run.is_caught_up else 0.0,
            self._own.name,
            # The highest position keeps the peer from sending this site's own changes back.
            self._own.positions | {self._own.origin: INTEGER_MAX},
        )
        batch = ask_feed(self._peer, request)
        if not isinstance(batch, Batch):
            raise PausedByPeer(
                f"site {self._run.peer} has paused or removed this link",
                hint="See `primacy link status` there.",
            )
        for stamp, message in batch.messages:
            spool.write(_ENTRY.pack(stamp, len(message)) + message)
        self._position = batch.position
        return batch

    def _is_save_due(self) -> bool:
        return self._clock.now_s() - self._saved_s > SAVE_EVERY_S

    def _apply(self, messages: Iterator[bytes]) -> None:
        self._run.applied += self._site.apply(messages, cursor=(self._run.peer, self._position))
        self._saved_s = self._clock.now_s()

    def _expired(self) -> LinkStopped:
        return LinkStopped(
            "expired",
            f"site {self._own.name} was away for too long: it lacks changes that are no longer in"
            f" the log of {self._run.peer}",
            hint="Unless another link supplies them, replace this site by one that starts from"
            " `primacy link copy`. To allow longer outages, raise sqlite.log_keep_mb.",
        )


def _unseen(spool: IO[bytes], positions: Positions) -> Iterator[bytes]:
    spool.seek(0)
    while head := spool.read(_ENTRY.size):
        stamp, size = _ENTRY.unpack(head)
        message = spool.read(size)
        if not has_seen(positions, stamp):
            yield message
