"""The faults and planned operations that strike while an action is in effect."""

import signal
from collections.abc import Callable
from contextlib import suppress

from tests.integration.administrator.administrator import Administrator, becomes_true

from primacy.errors import Unavailable
from primacy.model import NodeId

AWAY_S = 25
"""The longest absence of a node: more than two leases."""


def crash(admin: Administrator) -> None:
    _kill_database(admin, admin.cluster.primary)


def replica_crash(admin: Administrator) -> None:
    _kill_database(admin, admin.any_replica())


def host(admin: Administrator) -> None:
    node = admin.cluster.kill()
    _wait_for_successor(admin)
    admin.cluster.start(node, wait=False)


def freeze(admin: Administrator) -> None:
    admin.cluster.freeze()
    _wait_for_successor(admin)
    admin.cluster.heal(wait=False)


def power(admin: Administrator) -> None:
    for node in admin.cluster.nodes:
        admin.cluster.kill(node)
    admin.cluster.start(wait=False)


def stop_and_start(admin: Administrator) -> None:
    for node in [*admin.cluster.replicas, admin.cluster.primary]:
        admin.cluster.stop(node)
    admin.cluster.start(wait=False)


def switchover(admin: Administrator) -> None:
    _request(admin, "switchover")


def rolling_restart(admin: Administrator) -> None:
    _request(admin, "restart", "--rolling", "--databases", "--timeout", "60")


def _kill_database(admin: Administrator, node: str) -> None:
    with suppress(Unavailable):  # The action may have stopped it already.
        admin.cluster.processes.signal_part(NodeId(node), "database", signal.SIGKILL)
    admin.cluster._changed()  # noqa: SLF001 - a status from before the crash must not count.


def _wait_for_successor(admin: Administrator) -> None:
    before = len(admin.ledger.acknowledged) + len(admin.cluster.nodes)
    becomes_true(lambda: len(admin.ledger.acknowledged) > before, AWAY_S)


def _request(admin: Administrator, *arguments: str) -> None:
    """The action may be a good reason to refuse, so a refusal is shown but is no failure."""
    done = admin.primacy(*arguments)
    if done.returncode:
        print(f"    {arguments[0]} was refused: {' '.join(done.stderr.split())[-400:]}")  # noqa: T201 - the timeline.


FAULTS: dict[str, Callable[[Administrator], None]] = {
    each.__name__.replace("_", "-"): each
    for each in (
        crash,
        replica_crash,
        host,
        freeze,
        power,
        stop_and_start,
        switchover,
        rolling_restart,
    )
}
