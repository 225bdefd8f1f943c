"""Redis with its default settings gives a lock one holder, and other settings are refused."""

import time
from contextlib import ExitStack, suppress

import pytest
from tests.conformance.locks.support import WITHIN_S
from tests.coordination_services import ACCEPT, HOST, DefaultRedis
from tests.polling import until

import primacy
from primacy.errors import LeaseLost, Rejected, Unavailable

pytestmark = [pytest.mark.integration, pytest.mark.servers]

TTL_MAX_S = 4


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a server, and returns it with a client."""
    from redis import Redis

    def start(name="primary"):
        server = DefaultRedis(tmp_path / name)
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
    with pytest.raises(Rejected, match="a failover can lose a lock"):
        token_of(replica.url)
    assert token_of(f"{replica.url}?{ACCEPT}") > before
