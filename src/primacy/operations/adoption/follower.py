"""The agent's part of an adoption: follow the source until the cutover is committed.

An adoption moves a running server, the *source*, into a new cluster. The node's copy of it obeys
the requests of `cutover.py`: `catch-up` to reach a position, `finish` to stop there, and `commit`
to become the node's data.

The node publishes no status meanwhile. A new cluster waits for the status of every data node, so
no primary can be elected before all of them have installed their copies.
"""

import math
from contextlib import suppress

import msgspec

from primacy.coordination.api import Put, Store, Txn
from primacy.engines.directory import MARK_NAME
from primacy.engines.layout import Layout
from primacy.engines.node_state import NodeStateFile
from primacy.engines.seals import Seals
from primacy.errors import Conflict, PrimacyError
from primacy.model import ORIGIN, Epoch
from primacy.node.components import Components
from primacy.operations.adoption.api import Replica, replica_class
from primacy.operations.adoption.records import (
    REPORTS_PREFIX,
    Copy,
    NodeReport,
    Request,
    read_copy,
    read_request,
    state_file,
)
from primacy.runtime.files import sync_directory
from primacy.telemetry import Event

IDLE_POLL_S = 1.0
CUTOVER_POLL_S = 0.05


async def follow_source(parts: Components, store: Store) -> None:
    """Return when the node's copy has become its data. Failures are reported and retried."""
    config = parts.config
    node = parts.node
    clock = parts.clock
    copy = read_copy(config, node)
    layout = Layout(config.state_dir(node))
    if copy is None:
        return
    replica = replica_class(copy.url.engine)(copy.url, config, node, clock, parts.launcher)
    parts.events(Event("adoption-following", {"node": node, "source": str(copy.url)}))
    published = NodeReport()
    published_s = -math.inf
    while not (layout.data / MARK_NAME).exists():  # Every installed data directory has this file.
        pause_s = IDLE_POLL_S
        try:
            request = await read_request(store)
            await replica.start()
            if request is not None:
                pause_s = CUTOVER_POLL_S
                if copy.id in request.copies:  # Only a commit lists copies.
                    await _install(replica, layout)
                    break
            report = await _advance(replica, copy, request)
        except (PrimacyError, OSError) as error:
            reason = error.what if isinstance(error, PrimacyError) else str(error)
            report = NodeReport(copy=copy.id, position=published.position, error=reason)
        is_due = (
            report.fulfilled != published.fulfilled or clock.now_s() - published_s >= IDLE_POLL_S
        )
        if report != published and is_due:
            with suppress(PrimacyError):
                await store.txn(Txn((), (Put(REPORTS_PREFIX + node, msgspec.json.encode(report)),)))
                if report.error:
                    parts.events(Event("adoption-waiting", {"node": node, "reason": report.error}))
                published = report
                published_s = clock.now_s()
        await clock.sleep(pause_s)
    state_file(config, node).unlink()
    sync_directory(layout.root)
    parts.events(Event("adoption-finished", {"node": node}))


async def _advance(replica: Replica, copy: Copy, request: Request | None) -> NodeReport:
    """Follow the source or stop following it, as `request` asks, and report the position.

    A finished copy must not move, even after a restart, or the nodes could end up different.
    """
    if request and (request.phase == "commit" or request.source_identity != copy.source_identity):
        raise Conflict("its copy belongs to another source or adoption", hint="Copy it again.")
    fulfilled = ""
    if request and request.phase == "finish" and await replica.finish(request.position):
        fulfilled = request.id
    else:
        await replica.follow()
        if request and request.phase == "catch-up" and await replica.has_reached(request.position):
            fulfilled = request.id
    return NodeReport(copy=copy.id, position=await replica.position(), fulfilled=fulfilled)


async def _install(replica: Replica, layout: Layout) -> None:
    """Make the copy the node's data, and seal it with the first epoch.

    A seal is a node's durable promise to accept nothing from earlier epochs. This one tells the
    planner that the data is not blank, so it is not replaced by a clone.
    """
    incarnation = await replica.install()
    seals = Seals(NodeStateFile(layout.notes))
    seals.bind(incarnation, current_position=ORIGIN)
    seals.seal(Epoch(1))
