"""The side process that runs a site's links.

A *site* is a cluster that exchanges writes with others, and a *link* receives the changes of one of
them. The process starts on each data node when the cluster becomes a site, and runs the links while
its node is the primary. Two processes may overlap during a failover; the positions in the database
make that harmless.

The `SiteRecord` in the store lists the links and the *topology*, which decides which of them run.
In a ring, the spare ones are on *standby*: connected, but applying nothing. A `LinkRun` is the
state that a link's thread shares with the supervisor.
"""

import asyncio
import threading
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from primacy.config import Config, ConfigRejected, load
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.errors import PrimacyError, Rejected
from primacy.model import Revision
from primacy.multiprimary.api import LinkRun, LinkStopped, PausedByPeer, SiteEngine, Summary
from primacy.multiprimary.lineage import current_lineage
from primacy.multiprimary.records import (
    REPORT_EVERY_S,
    REPORT_KEY,
    Link,
    LinkStatus,
    Report,
    SiteRecord,
    State,
)
from primacy.multiprimary.topology import sources
from primacy.node.components import Components, store_client
from primacy.operations.links.control import check_site
from primacy.operations.links.credentials import stored_url
from primacy.operations.links.engines import site_engine
from primacy.replication.records import (
    POLICY_KEY,
    PRIMARY_KEY,
    SITE_KEY,
    DurabilityPolicy,
    PrimaryRecord,
    encoded,
)
from primacy.security.records import Records
from primacy.telemetry import Event

CHECK_EVERY_S = 0.5
RETRY_S = 1.0
RETRY_STOPPED_S = 3.0
ERROR_CHARS_MAX = 1000


async def serve(parts: Components, _listener: None) -> None:
    async with store_client(parts.config, parts.clock, near=parts.node) as store:
        await LinkSupervisor(parts, store).run()


class LinkSupervisor:
    """Keeps one thread running for each link that the topology needs, and reports on them."""

    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._store = store
        self._records = Records(store, parts.config.base_secret(), parts.clock)
        self._scratch = parts.config.state_dir(parts.node) / "links"
        self._engine = site_engine(self._config)
        self._runs: dict[str, LinkRun] = {}
        self._link_ids: dict[str, str] = {}
        """The id of each running link, which reveals one that was removed and added again."""
        self._site_revision = self._primary_revision = Revision(0)
        """The revisions of the site's record as applied, and of this node's record as primary."""
        self._report = Report(revision=0, links=[])
        self._refusal: str | None = None
        """Why the settings do not allow links. Empty if they do, and None before the check."""

    async def run(self) -> None:
        """Return when the cluster is no longer a site."""
        self._scratch.mkdir(mode=0o700, exist_ok=True)
        reported = ""
        while True:
            try:
                site, revision = await read(self._store, SITE_KEY, SiteRecord)
                if site is None:
                    break
                await self._step(site, revision)
                reported = ""
            except PrimacyError as error:
                if str(error) != reported:
                    reported = str(error)
                    fields = {"service": "links", "reason": reported}
                    self._parts.events(Event("service-failed", dict(fields)))
            await self._parts.clock.sleep(CHECK_EVERY_S)
        self._stop_all()
        await asyncio.to_thread(self._engine.configure, self._parts.node, None)

    def _config(self) -> Config:
        """Read the file again, so that a corrected setting reaches a stopped link."""
        try:
            return load(self._parts.path)
        except ConfigRejected:
            return self._parts.config

    def _stop_all(self) -> None:
        while self._runs:
            self._runs.popitem()[1].stop.set()

    async def _check_settings(self) -> None:
        """Commands refuse unsuitable settings, but the file may have been edited by hand."""
        policy, _ = await read(self._store, POLICY_KEY, DurabilityPolicy)
        try:
            check_site(self._parts.config, policy)
        except Rejected as error:
            self._refusal = str(error)
        else:
            self._refusal = ""
            self._site_revision = Revision(0)  # So that `_step` applies the record again.

    async def _step(self, site: SiteRecord, revision: Revision) -> None:
        """Apply the site's record to the database, and on the primary run and report the links.

        An election stops all links. `_primary_revision` advances only if this node has won it, so a
        replica returns early each time.
        """
        parts = self._parts
        # Check until the settings have passed once. While they fail, all links are paused.
        if self._refusal != "":
            await self._check_settings()
        if self._refusal:
            paused = {name: replace(link, is_paused=True) for name, link in site.links.items()}
            site = replace(site, links=paused)
        if revision != self._site_revision:
            own_url = await stored_url(self._records, site.name, self._scratch)
            self._engine.url = site_engine(self._config, own_url).url
            await asyncio.to_thread(self._engine.configure, parts.node, site)
            self._site_revision = revision
        primary, primary_revision = await read(self._store, PRIMARY_KEY, PrimaryRecord)
        if primary_revision != self._primary_revision:
            self._stop_all()
            if primary is None or primary.node != parts.node:
                return
            # The lineage changes whenever the cluster may have lost writes that its peers have.
            lineage = await current_lineage(self._store, parts.config.cluster.id)
            await asyncio.to_thread(self._engine.begin_epoch, site.name, lineage)
            self._primary_revision = primary_revision
        if primary is not None:
            await self._adjust(site)
            await self._publish(site)

    async def _adjust(self, site: SiteRecord) -> None:
        """Start and stop threads to match the topology. A failing link may activate a spare one."""
        failing_links = [name for name, run in self._runs.items() if run.error is not None]
        active_links = sources(site, failing_links)
        # These would be used if all links failed. A ring keeps its spare ones on standby.
        possible_links = sources(site, site.links)
        for name, run in self._runs.items():
            if name not in possible_links or self._link_ids[name] != site.links[name].id:
                run.stop.set()
        for name in possible_links:
            if name not in self._runs or self._runs[name].stop.is_set():
                url = await stored_url(self._records, name, self._scratch)
                run = self._runs[name] = LinkRun(
                    peer=name, url=url, is_standby=name not in active_links
                )
                self._link_ids[name] = site.links[name].id
                work = partial(_keep_running, self._engine, run, self._parts)
                threading.Thread(target=work, name=f"link-{name}", daemon=True).start()
            self._runs[name].is_standby = name not in active_links

    async def _publish(self, site: SiteRecord) -> None:
        """Write the links' report if it has changed or is due, and log each change of state."""
        before = self._report
        wall_s = self._parts.clock.wall_s()
        links = [
            _status(name, link, self._runs.get(name), wall_s)
            for name, link in sorted(site.links.items())
        ]
        if error := self._refusal:
            links = [replace(it, state="stopped", reason="settings", error=error) for it in links]
        report = replace(before, revision=self._site_revision, links=links)
        if report == before and abs(wall_s - before.wall_s) < REPORT_EVERY_S:
            return
        summary = Summary(before.origin, before.conflicts, before.recent_conflicts, before.withheld)
        with suppress(PrimacyError):  # The links show why the database does not answer.
            summary = await asyncio.to_thread(self._engine.summary)
        report = replace(report, wall_s=wall_s, **summary._asdict())
        compares = (
            unchanged(PRIMARY_KEY, self._primary_revision),
            unchanged(SITE_KEY, self._site_revision),
        )
        await self._store.txn(Txn(compares, (Put(REPORT_KEY, encoded(report)),)))
        self._report = report
        old_states = {each.name: each.state for each in before.links}
        for each in links:
            if old_states.get(each.name) != each.state:
                fields = {"link": each.name, "state": each.state, "reason": each.error}
                self._parts.events(Event("link-state", dict(fields)))


def _keep_running(engine: SiteEngine, run: LinkRun, parts: Components) -> None:
    """Run a link in this thread until it is stopped, retrying after each failure."""
    while not run.stop.is_set():
        try:
            engine.run_link(run, parts.node)
        except PausedByPeer as error:
            run.state = "paused"
            run.error = error
        except (LinkStopped, Rejected) as error:
            run.state = "stopped"
            run.error = error
        except PrimacyError as error:
            run.state = "unreachable"
            run.error = error
        except Exception as error:  # noqa: BLE001 - a dead thread would look like a healthy link.
            run.state = "stopped"
            run.error = RuntimeError(f"{type(error).__name__}: {error}")
        run.is_caught_up = False
        run.stop.wait(RETRY_STOPPED_S if run.state == "stopped" else RETRY_S)


def _status(name: str, link: Link, run: LinkRun | None, wall_s: float) -> LinkStatus:
    state: State = "paused" if link.is_paused else "standby"
    status = LinkStatus(name=name, address=link.address, state=state)
    if run is None or run.is_standby or (run.stop.is_set() and not link.is_paused):
        return status
    status = replace(status, applied=run.applied)
    if run.complete_until_s is not None:
        age_s = max(0.0, wall_s - run.complete_until_s)
        is_current = run.is_caught_up and not link.is_paused and age_s < REPORT_EVERY_S
        status = replace(status, lag_s=0.0 if is_current else round(age_s, 1))
    if link.is_paused:
        return status
    error = run.error
    return replace(
        status,
        state="connecting" if run.state == "standby" else run.state,
        reason=error.reason if isinstance(error, LinkStopped) else "",
        error=str(error or "")[:ERROR_CHARS_MAX],
    )
