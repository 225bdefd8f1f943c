"""Broken replicas, and a switchover as clients see it."""

import asyncio
import shutil
import signal
import threading
from dataclasses import dataclass, field

import pymysql
import pytest
from tests.integration.cluster.conftest import Live, Shared, settings

from primacy.demo.mariadb_client import TABLE
from primacy.model import NodeId

LONG_LEASE = settings(lease_ttl_s=20.0)
"""While a node is down, the store needs both other disks, which a clone can stall for seconds."""


def test_broken_and_wiped_replicas_are_recloned_under_load(
    shared: Shared,
) -> None:
    async def scenario(live: Live) -> None:
        broken, wiped = live.replicas
        epoch = live.epoch
        before = live.observer.view().nodes[broken].incarnation
        await asyncio.to_thread(_break_applier, live, broken)
        await live.until(
            lambda: live.observer.view().nodes[broken].incarnation != before,
            "the broken replica has a new life",
        )
        await live.healed()
        old_life = live.observer.view().nodes[wiped].incarnation
        live.cluster.kill_host(wiped)
        shutil.rmtree(live.cluster.nodes[wiped].state_dir / "data")
        live.cluster.start(wiped)
        await live.until(
            lambda: live.observer.view().nodes[wiped].incarnation not in (old_life, None),
            "the wiped replica has a new life",
        )
        await live.healed()
        assert live.epoch == epoch, (await asyncio.to_thread(live.command, "history")).stdout
        await live.nothing_lost()

    shared.run(scenario, LONG_LEASE)


@pytest.mark.soak
def test_a_replica_that_broke_while_its_primary_died_is_cloned_by_the_next(shared: Shared) -> None:
    """The replica cannot follow any primary, because it cannot apply its own relay log first."""

    async def scenario(live: Live) -> None:
        await asyncio.to_thread(live.command, "verify")  # Earlier clones get their votes.
        broken, epoch = live.replicas[0], live.epoch
        old_life = live.observer.view().nodes[broken].incarnation
        await asyncio.to_thread(_break_applier, live, broken)
        await live.until(
            lambda: live.observer.view().nodes[broken].error is not None, "its applier stops"
        )
        live.cluster.signal_part(live.primary, "database", signal.SIGKILL)
        await live.until(
            lambda: live.observer.view().nodes[broken].incarnation not in (old_life, None),
            "it has a new life",
        )
        await live.healed()
        assert live.epoch > epoch
        await live.nothing_lost()

    shared.run(scenario, LONG_LEASE)


def _break_applier(live: Live, node: NodeId) -> None:
    """Write a row on the replica that will conflict with a client's next rows."""
    newest = max(line.row for line in live.acknowledged() if line.endpoint == "rw")
    values = ", ".join(f"({newest + ahead}, 'x', 0)" for ahead in range(200, 400))
    told = live.sql(node, f"SET sql_log_bin = 0; INSERT INTO {TABLE} VALUES {values}")
    assert "ERROR" not in told, told


@dataclass
class Watcher:
    """Opens a connection every few milliseconds, and also keeps one session open."""

    host: str
    port: int
    password: str
    stop: threading.Event = field(default_factory=threading.Event)
    opened: int = 0
    errors_on_new: list[str] = field(default_factory=list)
    errors_in_session: list[str] = field(default_factory=list)

    def connect(self) -> pymysql.connections.Connection:
        return pymysql.connect(
            host=self.host,
            port=self.port,
            user="demo",
            password=self.password,
            autocommit=True,
            connect_timeout=12,
            read_timeout=15,
            ssl_disabled=True,
        )

    def open_new(self) -> None:
        while not self.stop.wait(0.01):
            try:
                with self.connect() as connection, connection.cursor() as cursor:
                    cursor.execute(f"SELECT COUNT(*) FROM {TABLE}")
                self.opened += 1
            except pymysql.err.Error as error:
                self.errors_on_new.append(str(error))

    def stay(self) -> None:
        session = self.connect()
        row = 1 << 60
        while not self.stop.wait(0.005):
            row += 1
            try:
                with session.cursor() as cursor:
                    cursor.execute(f"INSERT INTO {TABLE} VALUES ({row}, 'session', 0)")
            except pymysql.err.Error as error:
                self.errors_in_session.append(str(error))
                session = self.connect()
        session.close()


def test_a_switchover_costs_new_connections_nothing_and_a_session_one_error(shared: Shared) -> None:
    async def scenario(live: Live) -> None:
        epoch, target = live.epoch, live.replicas[0]
        endpoint = live.cluster.nodes[live.replicas[1]].address("rw_port")
        watcher = Watcher(endpoint.host, endpoint.port, live.password)
        threads = [
            threading.Thread(target=watcher.open_new),
            threading.Thread(target=watcher.stay),
        ]
        for thread in threads:
            thread.start()
        try:
            await live.until(lambda: watcher.opened > 10, "connections are made")
            done = await asyncio.to_thread(live.command, "switchover", "--to", target)
            assert done.returncode == 0, done.stderr
            seen = watcher.opened
            await live.until(lambda: watcher.opened > seen + 10, "connections are made again")
            await live.until(lambda: live.observer.primary == target, "the records say so")
        finally:
            watcher.stop.set()
            for thread in threads:
                await asyncio.to_thread(thread.join)
        assert live.epoch == epoch + 1
        assert live.primary == target
        # A connection that was in its handshake when the switchover began counts as an open
        # session, and there is at most one. No new connection is refused.
        assert len(watcher.errors_on_new) <= 1, watcher.errors_on_new
        assert all("2013" in error for error in watcher.errors_on_new), watcher.errors_on_new
        assert len(watcher.errors_in_session) <= 1, watcher.errors_in_session
        await live.nothing_lost()

    shared.run(scenario, LONG_LEASE)
