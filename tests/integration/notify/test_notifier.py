"""Notifiers on a real cluster, first with a clock that the test advances and then as processes."""

import asyncio
import subprocess

import pytest
import tomlkit
from tests.integration.backup.clusters import command, run

import primacy
from primacy.clock import SystemClock
from primacy.config.changes import digest
from primacy.health.notify.notifier import Notifier
from primacy.node.components import Components
from primacy.node.store.access import store_of
from primacy.operations.config_apply import ConfigChange, distribute
from primacy.operations.config_sync import parsed, replace_config

pytestmark = pytest.mark.integration

DEAD = "its agent does not answer"
ROUNDS_MAX = 40


class SteppedClock(SystemClock):
    time_s = 0.0

    def now_s(self):
        return self.time_s


async def report_dead_replica(cluster, config, receiver):
    clock, (dead, other) = SteppedClock(), cluster.replicas

    async def rounds_until(condition, *notifiers):
        for _ in range(ROUNDS_MAX):
            clock.time_s += 30
            for notifier in notifiers:
                await notifier.run_round()
            if condition():
                return
        raise AssertionError(receiver.messages())

    async with store_of(config) as store:
        first, second = (
            Notifier(Components(config, cluster.config_path, node, clock, lambda _: None), store)
            for node in (dead, other)
        )
        await rounds_until(lambda: receiver.heartbeats_s, first)
        await asyncio.to_thread(cluster.kill, dead)
        receiver.status = 503
        receiver.requests.clear()
        await rounds_until(lambda: "webhook" in str(receiver.requests), first)
        receiver.status = 200
        await rounds_until(lambda: receiver.events(DEAD), second)
        await asyncio.to_thread(cluster.start, dead)
        await rounds_until(lambda: "resolved" in receiver.events(DEAD), second)
    assert receiver.events(DEAD) == ["problem", "resolved"]
    assert {(each["node"], each["sender"]) for each in receiver.messages(DEAD)} == {(dead, other)}


async def turn_on(cluster, text):
    """Do what `primacy deploy` does on the hosts."""
    config, base = cluster.config, digest(cluster.config_path.read_text())
    replace_config(cluster.config_path, text)
    async with store_of(config) as store:
        await distribute(store, config.members, ConfigChange(text, base), SystemClock())


def test_message_outlives_its_sender_and_a_running_cluster_begins_to_send(receiver, tmp_path):
    settings = {"cluster": {"lease_ttl_s": 8.0}}
    with primacy.local_cluster(settings=settings, partitions=False) as cluster:
        section = tomlkit.dumps({"notify": receiver.settings(tmp_path)})
        text = f"{cluster.config_path.read_text()}\n{section}"
        config, _ = parsed(text, cluster.config.directory)
        asyncio.run(report_dead_replica(cluster, config, receiver))

        asyncio.run(turn_on(cluster, text))
        assert [each["ok"] for each in run(cluster, "notify", "test")["results"]] == [True] * 6
        assert sorted(each["sender"] for each in receiver.messages("can send")) == cluster.nodes
        receiver.status = 404
        failed = subprocess.run(command(cluster, "notify", "test"), capture_output=True, text=True)
        assert (failed.returncode, failed.stdout.count("answered 404")) == (1, 6)
