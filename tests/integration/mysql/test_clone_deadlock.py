"""The clone plugin waits for commits that only the cloned replica could acknowledge."""

import os
import signal
from contextlib import closing

import pytest
from tests import servers
from tests.integration.cluster.conftest import live_cluster

from primacy.demo.mysql import MySqlDemo

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SETTINGS = f"""
[cluster]
name = "test"
engine = "mysql"
lease_ttl_s = 5.0
{MySqlDemo.settings}
"""


async def test_writes_resume_when_one_replica_is_down_and_the_other_needs_a_copy(monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory("mysql") / "bin"), prepend=os.pathsep)
    async with live_cluster(SETTINGS, database_of=MySqlDemo) as live:
        epoch, (down, errant) = live.epoch, live.replicas
        incarnation = live.observer.view().nodes[errant].incarnation
        with closing(live.database.keep_down(down)):
            live.cluster.signal_part(down, "database", signal.SIGKILL)
            errant_write = "SET GLOBAL super_read_only = 0; CREATE DATABASE mistake"
            assert live.sql(errant, errant_write) == ""
            await live.until(
                lambda: live.observer.view().nodes[errant].incarnation not in (incarnation, None),
                "the replica is cloned",
            )
            await live.written_after(live.clock.wall_s())
            assert live.epoch > epoch
        await live.healed()
        await live.nothing_lost()
