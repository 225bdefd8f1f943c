"""Links between SQLite sites.

A link is a `Receiver` with two ordinary client connections, one to the peer's primary and one to
this site's. The links of a site take turns to apply their changes. `SiteEngine` describes the
methods.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from primacy.clock import SystemClock
from primacy.config import Config
from primacy.driver.connection import Connection, connect
from primacy.driver.feed import read_page
from primacy.engines.api import ProgressSink
from primacy.engines.sqlite.export import check_target, export_database
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId
from primacy.multiprimary.api import Fingerprint, LinkRun, Summary
from primacy.multiprimary.receiver import Receiver, check_peer_state, state_of
from primacy.multiprimary.records import RecentConflict, SiteRecord
from primacy.multiprimary.site import Site
from primacy.node.adapter import adapter_for
from primacy.node.adapters.sqlite import export_settings
from primacy.runtime.files import replace_file
from primacy.sqlwire.feed import BLOCKED_FILE, LINEAGE_FILE, NOW, Request

RECENT_CONFLICTS = 10
PEER_TIMEOUTS_S = {"connect_timeout_s": 4.0, "timeout_s": 8.0}
"""After this long a peer counts as unreachable, unless its URL says otherwise."""


class SqliteSite:
    """Implements `SiteEngine`."""

    def __init__(self, config: Callable[[], Config], url: str) -> None:
        self._config = config
        self.url = url or adapter_for(config()).url(config(), user="", is_read=False)
        self._lacks_login = not url and config().users_path and not config().admin_tls()
        self._lock = threading.Lock()
        self._summary = Summary()

    def join(self, name: str, lineage: str, number: int | None, _peer_url: str) -> bool:
        if self._lacks_login:
            raise Rejected(
                f"site {name} has SQL users but no TLS, so its links cannot log in to it",
                hint="Give its URL, with a user that may write, as --own-url. Or enable TLS.",
            )
        with _site(self.url) as site:
            is_new = site.state() is None
            site.enable(name, origin=number, lineage=lineage)
            return is_new

    def leave(self) -> None:
        with _site(self.url) as site:
            site.disable()

    def check_peer(self, name: str, url: str) -> None:
        with _site(self.url) as own, _connection(url) as peer:
            read_page(peer, Request(NOW))  # Its user needs that right.
            if (state := Site(peer).state()) is not None:
                check_peer_state(state_of(own), state, name)

    def configure(self, node: NodeId, site: SiteRecord | None) -> None:
        """Write the names of the sites to which this node must send nothing."""
        directory = self._config().state_dir(node)
        if site is None:
            (directory / BLOCKED_FILE).unlink(missing_ok=True)
            (directory / LINEAGE_FILE).unlink(missing_ok=True)
        else:
            replace_file(directory / BLOCKED_FILE, ["\n".join(site.blocked).encode()], mode=0o644)

    def begin_epoch(self, name: str, lineage: str) -> None:
        """Record the lineage, which changes whenever the cluster may have lost writes."""
        with _site(self.url) as site:
            if state_of(site).lineage != lineage:
                site.enable(name, lineage=lineage)

    def run_link(self, run: LinkRun, node: NodeId) -> None:
        config = self._config()
        # Apply the default of each timeout that the URL's query does not set.
        timeouts = {
            key: value
            for key, value in PEER_TIMEOUTS_S.items()
            if f"&{key}=" not in run.url.replace("?", "&")
        }
        with _connection(run.url, **timeouts) as peer, _connection(self.url) as own:
            rules = config.conflicts
            site = Site(
                own,
                callbacks=rules.callbacks,
                directory=config.directory,
                max_skew_s=rules.max_clock_skew_s,
            )
            scratch = config.state_dir(node)
            Receiver(run, site, peer, turn=self._lock, scratch=scratch, clock=SystemClock()).run()

    def resolve(self, urls: Mapping[str, str], keep: str) -> str:
        """Accept the drops and rebuilds of the site `keep`. Rules settle all other conflicts."""
        peers = []
        for name, url in urls.items():
            with suppress(PrimacyError), _site(url) as peer:  # Its link shows why it has failed.
                peers.append(state_of(peer, f"site {name}"))
        with _site(self.url) as site:
            site.accept_drops(keep, peers)
        return (
            f"writes to the tables that site {keep} has dropped or rebuilt so far now go to"
            " `primacy conflicts list`; if another site has stopped, run this there too"
        )

    def summary(self) -> Summary:
        with _site(self.url) as site:
            state = state_of(site)
            withheld = site.withheld_count()
            before = self._summary
            # List the recent conflicts again only if the site's id or a count has changed.
            if (state.origin, state.conflicts, withheld) != (*before[:2], before.withheld):
                found = site.conflicts(limit=RECENT_CONFLICTS)
                recent = tuple(RecentConflict(it.time_s, it.table[:200], it.kind) for it in found)
                self._summary = Summary(state.origin, state.conflicts, recent, withheld)
        return self._summary

    def positions(self, url: str) -> Mapping[int, int]:
        with _site(url) as site:
            return state_of(site, "it").positions

    def fingerprint(self, url: str) -> Fingerprint:
        with _site(url) as site:
            return site.fingerprint()

    async def copy(self, donor: NodeId, target: Path, progress: ProgressSink) -> None:
        check_target(target, may_replace=True)
        settings = export_settings(self._config())
        await export_database(settings, donor, target, progress, keep_site=True)


def _connection(url: str, **options: Any) -> closing[Connection]:
    return closing(connect(url, isolation_level=None, target="primary", local="", **options))


@contextmanager
def _site(url: str) -> Iterator[Site]:
    with _connection(url) as connection:
        yield Site(connection)
