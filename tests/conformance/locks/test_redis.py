"""Redis with its default settings gives a lock one holder, and other settings are refused."""

import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from unittest.mock import AsyncMock

import pytest
from tests.conformance.locks.support import WITHIN_S
from tests.coordination_services import ACCEPT, HOST, DefaultRedis
from tests.polling import until
from tests.ports import free_ports
from tests.servers import program

import primacy
from primacy.errors import LeaseLost, Rejected, Unavailable

pytestmark = [pytest.mark.integration, pytest.mark.servers]

TTL_MAX_S = 4


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a server, and returns it with a client."""
    from redis import Redis

    def start(name="primary", *options):
        server = DefaultRedis(tmp_path / name)
        server.command += options
        stack.callback(server.close)
        server.start()
        return server, stack.enter_context(Redis(HOST, server.port, socket_timeout=60))

    with ExitStack() as stack:
        yield start


def token_of(url):
    with primacy.lock(url, "job", 60, WITHIN_S) as lock:
        return lock.token


@pytest.mark.parametrize("saved", ["nothing", pytest.param("earlier", marks=pytest.mark.soak)])
def test_holder_that_a_crash_forgets_has_ended_before_the_next_begins(start, monkeypatch, saved):
    """The first holder asks for a longer TTL than its successor, and may never hear from Redis."""
    monkeypatch.setattr("primacy.coordination.backends.redis.TTL_MAX_S", TTL_MAX_S)
    server, client = start()
    if saved == "earlier":
        token_of(server.url)
        client.save()
    with suppress(LeaseLost), primacy.lock(server.url, "job", 600, WITHIN_S) as first:
        server.kill()
        deadline_s = first.deadline_boottime_s
        server.start()
        with primacy.lock(server.url, "job", TTL_MAX_S // 2, WITHIN_S) as second:
            began_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    assert began_s > deadline_s
    assert second.token > first.token


@pytest.mark.soak
def test_holder_keeps_its_lock_through_a_shutdown_that_saves_it(start):
    server, _ = start()
    with primacy.lock(server.url, "job", 60, WITHIN_S) as first:
        server.shut_down()
        server.start()
        assert not first.lost.wait(first.ttl_s)
    assert token_of(server.url) > first.token


def test_wait_after_a_start_is_explained_and_can_be_declined(start):
    server, client = start()
    with pytest.raises(Unavailable, match="has just started"):
        primacy.lock(server.url, "job", timeout_s=2).__enter__()
    before = token_of(f"{server.url}?{ACCEPT}")
    client.flushall()
    assert token_of(f"{server.url}?{ACCEPT}") > before


def test_token_rises_although_the_clock_is_behind_the_counter(start):
    server, client = start()
    client.set("primacy:token:job", 2**52)
    assert token_of(f"{server.url}?{ACCEPT}") == 2**52 + 1


def test_server_that_can_evict_is_refused(start, monkeypatch):
    monkeypatch.setattr("primacy.coordination.backends.redis.TTL_MAX_S", TTL_MAX_S)
    server, client = start()
    client.config_set("maxmemory", "100mb")
    for policy in ("allkeys-lru", "volatile-ttl"):
        client.config_set("maxmemory-policy", policy)
        with pytest.raises(Rejected, match="maxmemory-policy to noeviction"):
            token_of(server.url)
    assert token_of(f"{server.url}?{ACCEPT}")
    client.config_set("maxmemory-policy", "noeviction")
    assert token_of(server.url)


def test_primary_and_replica_are_refused_before_and_after_a_failover(start):
    (primary, to_primary), (replica, to_replica) = start(), start("replica")
    to_primary.config_set("repl-diskless-sync-delay", 0)
    to_replica.config_set("replica-read-only", "no")
    to_replica.replicaof(HOST, primary.port)
    until(lambda: to_replica.info()["master_link_status"] == "up")
    for server in (primary, replica):
        with pytest.raises(Rejected, match="a failover can lose a lock"):
            token_of(server.url)
    before = token_of(f"{primary.url}?{ACCEPT}")
    primary.kill()
    to_replica.replicaof("NO", "ONE")
    with pytest.raises(Rejected, match=r"was promoted.*restart this server.*an hour"):
        token_of(replica.url)
    assert token_of(f"{replica.url}?{ACCEPT}") > before
    replica.shut_down()
    replica.start()
    with pytest.raises(Unavailable, match="has just started"):
        primacy.lock(replica.url, "job", timeout_s=2).__enter__()


def test_holder_that_is_evicted_has_ended_before_the_next_begins(start, monkeypatch):
    monkeypatch.setattr("primacy.coordination.backends.redis.TTL_MAX_S", TTL_MAX_S)
    server, client = start()
    with suppress(LeaseLost), primacy.lock(server.url, "job", 600, WITHIN_S) as first:
        for _ in range(2):  # The second eviction must start the wait again.
            client.set("cached", "", ex=600)
            client.config_set("maxmemory-policy", "volatile-ttl")
            client.config_set("maxmemory", 1)
            until(lambda: not client.exists("job", "cached"))
            evicted_s = time.clock_gettime(time.CLOCK_BOOTTIME)
            client.config_set("maxmemory", 0)
            with pytest.raises(Unavailable, match="has evicted keys"):
                primacy.lock(server.url, "job", timeout_s=2).__enter__()
        with primacy.lock(server.url, "job", 60, WITHIN_S):
            began_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    assert began_s > evicted_s + first.ttl_s
    with primacy.lock(server.url, "other", timeout_s=0) as later:
        assert later.is_held


def test_backup_is_no_replica_and_no_promotion(start, monkeypatch, tmp_path):
    monkeypatch.setattr("primacy.coordination.backends.redis.TTL_MAX_S", 2)
    server, client = start("primary", "--repl-diskless-sync-delay", "600")
    command = [program("redis", "redis-cli"), "-h", HOST, "-p", str(server.port)]
    with subprocess.Popen([*command, "--rdb", tmp_path / "backup.rdb"]) as backup:
        try:
            until(lambda: client.info()["connected_slaves"])
            before = token_of(server.url)
        finally:
            client.config_set("repl-diskless-sync-delay", 0)
    assert backup.returncode == 0
    server.shut_down()
    server.start()
    assert client.info()["second_repl_offset"] != -1
    assert token_of(server.url) > before


def test_waiter_outlasts_a_refusal(start, monkeypatch, caplog):
    monkeypatch.setattr("primacy.coordination.backends.redis.TTL_MAX_S", 2)
    server, client = start()
    token_of(server.url)
    client.set("job", "another holder")
    client.config_resetstat()
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(token_of, server.url)
        until(lambda: evals(client))
        client.config_set("maxmemory-policy", "allkeys-lru")
        client.config_set("maxmemory", "100mb")
        client.delete("job")
        client.config_resetstat()
        until(lambda: waiter.done() or evals(client) > 2)
        assert not waiter.done()
        client.config_set("maxmemory", 0)
        assert waiter.result()
    assert caplog.text.count("maxmemory-policy to noeviction") == 1


def evals(client):
    return client.info("commandstats").get("cmdstat_eval", {"calls": 0})["calls"]


def test_redis_cluster_is_called_unsupported(start, monkeypatch):
    monkeypatch.setattr(DefaultRedis, "_probe", AsyncMock())  # The probe would be refused too.
    (port,) = free_ports(1)
    server, client = start("node", "--cluster-enabled", "yes", "--cluster-port", str(port))
    client.execute_command("CLUSTER ADDSLOTSRANGE 0 16383")
    for url in (server.url, server.url.removesuffix("0") + "1"):
        with pytest.raises(Rejected, match="Redis Cluster, which is not supported"):
            token_of(url)


@pytest.mark.parametrize("command", ["eval", "set", "incr"])
def test_user_without_a_command_is_told_which_are_needed(start, command):
    server, client = start()
    client.execute_command(f"ACL SETUSER app on >secret ~* +@all -{command}")
    url = server.url.replace("//", "//app:secret@") + f"?{ACCEPT}"
    with pytest.raises(Rejected, match=f"Allow .*{command.upper()}"):
        token_of(url)


def test_release_that_is_refused_is_logged(start, caplog):
    server, client = start()
    client.execute_command("ACL SETUSER app on >secret ~* +@all -del")
    token_of(f"{server.url.replace('//', '//app:secret@')}?{ACCEPT}")
    assert re.search("job was not released.*Allow .*DEL", caplog.text)
