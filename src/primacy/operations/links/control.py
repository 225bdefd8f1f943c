"""The operations of `primacy link` on one site, for any engine.

A *site* is a cluster that exchanges writes with other clusters, and a *link* receives the changes
of one other site, its *peer*. A command edits the `SiteRecord` in the store. The side process in
`service.py` then starts or stops the links, and publishes a `Report` on them.

The record's *topology* says which links are used. In a mesh all are, and in a star only those to
and from the *hub*.
"""

import asyncio
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.cluster.features import require_current
from primacy.config import Config
from primacy.coordination.api import Delete, Op, Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.engines.api import ProgressSink
from primacy.errors import (
    AlreadyDone,
    NotFound,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)
from primacy.multiprimary.api import LinkStopped
from primacy.multiprimary.lineage import current_lineage
from primacy.multiprimary.records import (
    CREDENTIALS_PREFIX,
    REPORT_KEY,
    Link,
    Report,
    SiteRecord,
    Topology,
)
from primacy.multiprimary.topology import sources
from primacy.multiprimary.verify import Comparison, verify
from primacy.node.store.access import configured_durability, store_of
from primacy.operations.links.credentials import Credentials, credentials_of, stored_url
from primacy.operations.links.engines import check_engine, site_engine
from primacy.replication.records import (
    NODES_PREFIX,
    POLICY_KEY,
    PRIMARY_KEY,
    SITE_KEY,
    DurabilityPolicy,
    NodeStatus,
    PrimaryRecord,
    encoded,
)
from primacy.security.records import Records
lazy from primacy.engines.mariadb.gtid import parse_list
lazy from primacy.engines.mariadb.sites.identity import SERVER_ID_BASE

LINKS_MAX = 31
EFFECT_WITHIN_S = 60.0
POLL_S = 0.1


def check_name(name: str) -> str:
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,30}", name):
        raise Rejected(
            f"{name.partition('://')[0][:50]!r} is not a site name",
            hint="Use up to 31 lower-case letters, digits, - and _, starting with a letter.",
        )
    return name


def _check_database(config: Config) -> None:
    check_engine(config.cluster.engine)
    if not config.data_nodes:
        raise Rejected("a site needs a database", hint="Use a cluster that has data nodes.")


def check_site(config: Config, policy: DurabilityPolicy | None = None) -> None:
    """Raise `Rejected` if a cluster with these settings cannot be a site."""
    _check_database(config)
    if config.engine.links_use_binlog:
        if len(config.data_nodes) > 1:
            raise Rejected(
                "a MariaDB site must have exactly one data node: its links also read transactions"
                " that a failover would discard",
                hint="Use one node per site, or the SQLite engine.",
            )
        if config.mariadb.binlog_format != "row":
            raise Rejected('links need mariadb.binlog_format = "row"', hint="Change it first.")
    if len(config.active_nodes) > 1 and (policy or configured_durability(config)).acks == 0:
        raise Rejected(
            "a site with replicas needs acks >= 1: a failover must not lose changes that other"
            " sites have received",
            hint="Set durability.acks, or run `primacy durability set --acks 1`.",
        )


async def is_site(store: Store, config: Config) -> bool:
    """Whether the cluster has links, or is a MariaDB copy that already writes like a site."""
    if config.engine.links_use_binlog:
        node, _ = await read(store, NODES_PREFIX + config.data_nodes[0], NodeStatus)
        # A site writes under a server id above `SERVER_ID_BASE`, which no ordinary node has.
        latest = parse_list(node.position_text if node else "")
        if any(not each.domain and each.server_id > SERVER_ID_BASE for each in latest):
            return True
    return bool((await store.range(SITE_KEY)).items)


@asynccontextmanager
async def site_control(
    config: Config, own: Credentials | None = None
) -> AsyncIterator[SiteControl]:
    """Yield the control of the cluster's site, with its record loaded.

    `own` is how the site logs in to its own database, if it cannot do so by default.
    """
    _check_database(config)
    with tempfile.TemporaryDirectory(prefix="primacy-link-") as scratch:
        async with store_of(config) as store:
            control = SiteControl(config, store, Path(scratch), own)
            await control.load()
            yield control


class SiteControl:
    """Changes a site's record. Call `wait_for_effect` to wait until the primary acts on it."""

    def __init__(
        self, config: Config, store: Store, scratch: Path, own: Credentials | None
    ) -> None:
        self.config = config
        self.store = store
        self.site: SiteRecord | None = None
        self.engine = site_engine(lambda: config, own.url() if own else "")
        self._scratch = scratch
        self._own = own
        self._clock = SystemClock()
        self._records = Records(store, config.base_secret(), self._clock)
        # The store's revision of the site's record, as last read or written.
        self._revision = 0

    async def load(self) -> None:
        self.site, self._revision = await read(self.store, SITE_KEY, SiteRecord)
        if self.site is not None and self._own is None:
            url = await stored_url(self._records, self.site.name, self._scratch)
            self.engine = site_engine(lambda: self.config, url)

    @property
    def record(self) -> SiteRecord:
        if self.site is None:
            raise NotFound("this cluster has no links", hint="Add one with `primacy link add`.")
        return self.site

    @property
    def credentials(self) -> Credentials:
        """What another site needs in order to connect to this one as its administrator."""
        return credentials_of(self.engine.url)

    def own_name(self, given: str = "") -> str:
        """Return the site's name: the recorded one, or else `given`, or else the cluster's."""
        if self.site is not None and given not in ("", self.site.name):
            what = f"the site is already named {self.site.name}, not {check_name(given)}"
            raise Rejected(what, hint="Use that name.")
        return self.site.name if self.site else check_name(given or self.config.cluster.name)

    @asynccontextmanager
    async def joining(
        self, name: str = "", number: int | None = None, peer: Credentials | None = None
    ) -> AsyncIterator[None]:
        """Make the cluster a site, unless the block fails."""
        name = self.own_name(name)
        check_site(self.config, (await read(self.store, POLICY_KEY, DurabilityPolicy))[0])
        await require_current(self.store)
        # The lineage changes whenever the cluster may have lost writes that its peers have.
        lineage = await current_lineage(self.store, self.config.cluster.id)
        peer_url = peer.url() if peer else ""
        is_new = await asyncio.to_thread(self.engine.join, name, lineage, number, peer_url)
        try:
            yield
        except Exception:
            with suppress(PrimacyError):
                if is_new:
                    await asyncio.to_thread(self.engine.leave)
            raise
        self.site = self.site or SiteRecord(name=name)
        own = [self._records.put(CREDENTIALS_PREFIX + name, self._own)] if self._own else []
        await self._change(lambda site: site, own)

    async def check_peer(self, name: str, peer: Credentials) -> None:
        try:
            await asyncio.to_thread(self.engine.check_peer, name, peer.url())
        except LinkStopped as error:
            raise Rejected(error.what, hint=error.hint) from None

    async def resolve(self, name: str | None, keep: str, progress: Callable[[str], None]) -> str:
        """Settle the conflicts, and restart the links so that the next report is current.

        `name` selects one link, and `keep` says in whose favour to settle. Returns what was done.
        """
        site = self.record
        # Without a name, take every link that the topology can use. Paused ones are left out.
        names = set([_check_link(site, name)] if name else sources(site, site.links)) - site.blocked
        urls = {it: await stored_url(self._records, it, self._scratch) for it in sorted(names)}
        work = asyncio.get_running_loop().run_in_executor(None, self.engine.resolve, urls, keep)
        while not (await asyncio.wait([work], timeout=1))[0]:
            progress("applying the waiting changes and repairing the conflicting rows")
        done = await work

        def change(site: SiteRecord) -> SiteRecord:
            # A new id makes the side process restart the link.
            links = {each: replace(it, id=secrets.token_hex(4)) for each, it in site.links.items()}
            return replace(site, links=links)

        await self._change(change)
        return done

    async def add(self, name: str, peer: Credentials) -> None:
        """Add a link, or replace the address and credentials of an existing one."""

        def change(site: SiteRecord) -> SiteRecord:
            if len(site.links.keys() | {name}) > LINKS_MAX:
                raise Rejected(f"a site can have {LINKS_MAX} links", hint="Remove one first.")
            is_paused = name in site.links and site.links[name].is_paused
            link = Link(address=peer.address, id=secrets.token_hex(4), is_paused=is_paused)
            return replace(site, links=site.links | {name: link}, removed=site.removed - {name})

        await self._change(change, [self._records.put(CREDENTIALS_PREFIX + name, peer)])

    async def remove(self, name: str) -> None:
        def change(site: SiteRecord) -> SiteRecord:
            if name in site.removed:
                raise AlreadyDone(f"the link {name} has been removed")
            _check_link(site, name)
            links = {each: link for each, link in site.links.items() if each != name}
            if links and name == site.hub:
                hint = "Choose another one with `primacy link topology` first."
                raise Rejected(f"{name} is the hub", hint=hint)
            site = replace(site, topology="mesh", hub="") if name == site.hub else site
            return replace(site, links=links, removed=site.removed | {name})

        await self._change(change, [Delete(CREDENTIALS_PREFIX + name)])

    async def leave(self) -> None:
        """Remove all links, and make the database an ordinary one again."""
        await asyncio.to_thread(self.engine.leave)
        deletes = Delete(SITE_KEY), Delete(REPORT_KEY), Delete(CREDENTIALS_PREFIX, is_prefix=True)
        await self.store.txn(Txn(then=deletes))
        self.site = None

    async def set_paused(self, name: str | None, *, is_paused: bool) -> None:
        """Pause or resume one link, or all of them if `name` is None."""

        def change(site: SiteRecord) -> SiteRecord:
            names = site.links if name is None else [_check_link(site, name)]
            changed = {each: replace(site.links[each], is_paused=is_paused) for each in names}
            if site.links | changed == site.links:
                raise AlreadyDone(f"every such link is {'paused' if is_paused else 'running'}")
            return replace(site, links=site.links | changed)

        await self._change(change)

    async def set_topology(self, topology: Topology, hub: str = "") -> None:
        if (topology == "star") != bool(hub):
            raise Rejected("a star needs a hub, and only a star has one", hint="See --hub.")
        if hub not in ("", self.record.name):
            _check_link(self.record, hub)
        await self._change(lambda site: replace(site, topology=topology, hub=hub))

    async def wait_for_effect(
        self, within_s: float = EFFECT_WITHIN_S, *, states: Sequence[str] = ()
    ) -> None:
        """Wait until the primary reports on the last change, and no link is still connecting.

        If `states` are given, every link must be in one of them instead.
        """
        deadline_s = self._clock.now_s() + within_s
        while self.site is not None:
            report = None
            with suppress(Unavailable):  # The store may be electing a leader.
                report, _ = await read(self.store, REPORT_KEY, Report)
            if report is not None and report.revision >= self._revision:
                reported_states = {each.state for each in report.links}
                if (
                    reported_states <= set(states)
                    if states
                    else "connecting" not in reported_states
                ):
                    return
            if self._clock.now_s() > deadline_s:
                raise OutcomeUnknown(
                    f"the change was saved, but is not in effect after {within_s:g} s",
                    hint="See `primacy link status` and `primacy status`.",
                )
            await self._clock.sleep(POLL_S)

    async def verify(
        self, names: Sequence[str], *, within_s: float, progress: Callable[[str], None]
    ) -> Comparison:
        """Compare this site's data with the named peers, or with all if none is named."""
        site = self.record
        urls = {site.name: self.engine.url}
        for name in [each for each in names or sorted(site.links) if each != site.name]:
            urls[name] = await stored_url(self._records, _check_link(site, name), self._scratch)
        if len(urls) == 1:
            raise Rejected("there is no other site to compare", hint="See `primacy link status`.")
        # If every link is paused, the sites cannot converge, so there is nothing to wait for.
        within_s = 0 if site.blocked >= site.links.keys() else within_s
        return await verify(
            self.engine, urls, within_s=within_s, clock=self._clock, progress=progress
        )

    async def copy(self, target: Path, progress: ProgressSink) -> None:
        """Copy the primary's data to `target`."""
        primary, _ = await read(self.store, PRIMARY_KEY, PrimaryRecord)
        if primary is None:
            raise Unavailable("the cluster has no primary", hint="Try again.")
        await self.engine.copy(primary.node, target, progress)

    async def _change(
        self, change: Callable[[SiteRecord], SiteRecord], also: Sequence[Op] = ()
    ) -> None:
        """Apply `change` to the stored record, together with `also`. Retries after a race."""
        while True:
            stored, revision = await read(self.store, SITE_KEY, SiteRecord)
            site = change(stored or self.record)
            ops = (Put(SITE_KEY, encoded(site)), *also)
            result = await self.store.txn(Txn((unchanged(SITE_KEY, revision),), ops))
            if result.is_success:
                self.site = site
                self._revision = result.revision
                return


def _check_link(site: SiteRecord, name: str) -> str:
    """Return `name`, or raise `NotFound` if the site has no such link."""
    if name not in site.links:
        raise NotFound(
            f"site {site.name} has no link {name[:50]!r}",
            hint=f"Its links are: {', '.join(sorted(site.links)) or 'none'}.",
        )
    return name
