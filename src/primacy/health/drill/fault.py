"""The primary's side of a drill: its agent causes the requested failure, at most once.

A drill is a deliberate failover. For the fault `crash`, the agent kills its database. For `host`,
it also stops itself, and stays away until another node has had time to take over.
"""

import threading
from contextlib import suppress
from functools import partial

import msgspec

from primacy.cluster.diagnostics import DRILL_REQUEST_KEY, DrillRequest
from primacy.config import Config
from primacy.coordination.api import Delete, Store, Txn, unchanged
from primacy.coordination.recipes.operations import next_change
from primacy.engines.layout import Layout
from primacy.errors import PrimacyError
from primacy.model import Revision
from primacy.node.components import Components
from primacy.node.lifecycle import ProcessLifecycle
from primacy.replication.records import PRIMARY_KEY, decoded
from primacy.runtime.process_tree import kill_together
from primacy.runtime.processes import ProcessName, family
from primacy.telemetry import Event

RETRY_S = 1.0


class _GuardStatus(msgspec.Struct, frozen=True):
    """The part of the guard's status file that identifies the database's process."""

    database: ProcessName


def absence_s(config: Config) -> float:
    """How long the agent stays away in a host drill: long enough to be replaced."""
    return 2 * config.lease_ttl_s + config.durability.wait_s


async def serve_drills(parts: Components, lifecycle: ProcessLifecycle, store: Store) -> None:
    """Run until cancelled."""
    while True:
        try:
            request = await _take_request(parts, store)
        except PrimacyError, msgspec.DecodeError:
            await parts.clock.sleep(RETRY_S)
            continue
        parts.events(Event("drill-started", {"fault": request.fault}))
        if request.fault == "host":
            lifecycle.before_restart = partial(_simulate_dead_host, parts)
            lifecycle.restart()
        else:
            _kill_database(parts)


async def _take_request(parts: Components, store: Store) -> DrillRequest:
    """Wait for a request to this node, and delete it, provided that the primary is unchanged."""
    while True:
        requests = await store.range(DRILL_REQUEST_KEY)
        for item in requests.items:
            request = decoded(DrillRequest, item.value)
            is_primary = unchanged(PRIMARY_KEY, Revision(request.primary_mod))
            delete_request = Txn((unchanged(item.key, item.mod), is_primary), (Delete(item.key),))
            if request.node == parts.node and (await store.txn(delete_request)).is_success:
                return request
        await next_change(store, DRILL_REQUEST_KEY, requests.revision)


def _simulate_dead_host(parts: Components) -> None:
    """Runs after the agent and its store member have stopped without releasing the lease."""
    _kill_database(parts)
    threading.Event().wait(absence_s(parts.config))


def _kill_database(parts: Components) -> None:
    path = Layout(parts.config.state_dir(parts.node)).guard / "guard.json"
    with suppress(OSError, msgspec.DecodeError):  # The drill then reports that nothing happened.
        name = msgspec.json.decode(path.read_bytes(), type=_GuardStatus).database
        kill_together(lambda: family(name))
