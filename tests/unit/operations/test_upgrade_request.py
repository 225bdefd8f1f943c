"""An upgrade waits for a replica that is rejoining, and names one that does not recover."""

import asyncio

from tests.polling import eventually
from tests.unit.cluster.control.played_cluster import B, Played
from tests.unit.configs import config

from primacy.coordination.api import Put
from primacy.coordination.jobs import Jobs
from primacy.operations.upgrade import request
from primacy.replication.records import PAUSE_KEY, Pause, encoded

PAUSED = "failover is paused. Run `primacy resume`."


async def blockers(played, report):
    """The pause ends the checks before any node is asked."""
    await played.publish(Put(PAUSE_KEY, encoded(Pause())))
    jobs = Jobs(played.store, played.context.clock)
    return (await request.propose(config(), jobs, "/opt/new/bin", report)).blockers


async def test_rejoining_replica_is_awaited():
    played, lines = Played(), []
    played.quiet = {B}
    checking = asyncio.create_task(blockers(played, lines.append))
    assert "b does not acknowledge yet" in (await eventually(lambda: lines))[0]
    played.quiet = set()
    await played.publish()
    assert await checking == [PAUSED]


async def test_replica_that_does_not_recover_blocks_the_upgrade(monkeypatch):
    monkeypatch.setattr(request, "REJOINED_WITHIN_S", 0.1)
    played = Played()
    played.quiet = {B}
    assert "b does not acknowledge yet" in (await blockers(played, [].append))[1]
