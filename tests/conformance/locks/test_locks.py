"""What `primacy.lock` promises on every backend. CI runs the quick tests on the quick servers."""

import asyncio
import json
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest
from tests.conformance.locks.native_clients import NATIVE_CLIENTS
from tests.conformance.locks.support import WITHIN_S, on
from tests.coordination_services import HOST, LEAKY_CLIENTS, SERVICES

import primacy
from primacy.cli.main import exit_code_of
from primacy.coordination.connect import open_locks
from primacy.coordination.lock_backend import Holder, LockGuarantee
from primacy.errors import Conflict, LeaseLost, Rejected, Unavailable

pytestmark = [pytest.mark.integration, LEAKY_CLIENTS]

LONG_S = 60
DURABLE = [name for name, kind in SERVICES.items() if kind.is_durable]

HOLDER = """
import sys, primacy
with primacy.lock(sys.argv[1], sys.argv[2], ttl_s=4) as lock:
    print(lock.token, lock.deadline_boottime_s, flush=True)
    input()
    print(lock.is_held, lock.lost.wait(60), flush=True)
"""


@contextmanager
def holder_process(url, name):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", HOLDER, url, name], text=True, **pipes) as process:
        try:
            token, deadline_s = process.stdout.readline().split()
            yield process, int(token), float(deadline_s)
        finally:
            process.kill()


@on(SERVICES)
def test_contenders_hold_one_at_a_time_with_increasing_tokens(service, name):
    entered, left = [], []

    async def contend():
        for _ in range(2):
            async with primacy.lock(service.url, name, LONG_S, WITHIN_S) as lock:
                assert entered == left
                entered.append(lock.token)
                await asyncio.sleep(0.05)
                left.append(lock.token)

    async def scenario():
        await asyncio.gather(*(contend() for _ in range(3)))

    asyncio.run(scenario())
    assert len(left) == 6
    assert left == sorted(set(left))


@on(SERVICES)
def test_broken_lock_is_reported_and_its_holder_cannot_release_the_next(service, name, capsys):
    url, reasons = service.fresh_url(), []
    first = primacy.lock(url, name, 16, value="first é", on_lost=reasons.append)
    lock = first.__enter__()
    with pytest.raises(Conflict), primacy.lock(url, name, LONG_S, timeout_s=0):
        pytest.fail("two holders")
    assert exit_code_of(["locks", "list", "--store", url, "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)["locks"]
    assert {"name": name, "value": "first é", "token": lock.token} in listed
    assert exit_code_of(["locks", "break", name, "--store", url]) == 0
    with primacy.lock(url, name, LONG_S, WITHIN_S, value="second") as second:
        assert second.token > lock.token
        assert lock.lost.wait(WITHIN_S)
        with pytest.raises(LeaseLost):
            first.__exit__(None, None, None)
        assert len(reasons) == 1
        assert first.leader() == Holder(name, "second", second.token)
    assert first.leader() is None


@pytest.mark.soak
@on(SERVICES)
def test_renewal_keeps_a_leader_beyond_its_ttl(service, name):
    election = primacy.election(service.url, name, 4, value="a")
    with election as term:
        rival = primacy.election(service.url, name, timeout_s=1.3 * term.ttl_s)
        with pytest.raises(Conflict), rival:
            pytest.fail("two leaders")
        assert election.leader() == Holder(name, "a", term.token)


@pytest.mark.soak
@on(SERVICES)
def test_crashed_and_paused_holders_are_replaced_after_their_deadlines(service, name):
    async def succeed(name, token, deadline_s):
        async with open_locks(service.url) as locks:
            expires = LockGuarantee.SERVER_EXPIRY in locks.guarantees
        # Where waiters expire the lock, even one that does not wait must get past a dead holder.
        await asyncio.sleep(1)
        async with primacy.lock(service.url, name, LONG_S, WITHIN_S if expires else 0) as lock:
            assert time.clock_gettime(time.CLOCK_BOOTTIME) > deadline_s
            assert lock.token > token

    async def scenario():
        await asyncio.gather(succeed(name, *before), succeed(f"{name}-paused", *paused_before))

    with (
        holder_process(service.url, name) as (crashed, *before),
        holder_process(service.url, f"{name}-paused") as (paused, *paused_before),
    ):
        crashed.kill()
        paused.send_signal(signal.SIGSTOP)
        asyncio.run(scenario())
        paused.send_signal(signal.SIGCONT)
        output, errors = paused.communicate("\n", WITHIN_S)
    assert output == "False True\n"
    assert "LeaseLost" in errors


@asynccontextmanager
async def losing_proxy(service, number):
    """Forward TCP, but close the connection instead of delivering the nth reply."""
    replies, handlers = [], []

    async def copy(reader, writer, *, is_reply):
        with suppress(OSError):
            while data := await reader.read(65536):
                if is_reply:
                    replies.append(data)
                    if len(replies) == number:
                        break
                writer.write(data)
        writer.close()

    async def handle(reader, writer):
        handlers.append(asyncio.current_task())
        from_server, to_server = await asyncio.open_connection(HOST, service.port)
        await asyncio.gather(
            copy(reader, to_server, is_reply=False), copy(from_server, writer, is_reply=True)
        )

    async with await asyncio.start_server(handle, HOST, 0) as server:
        address = f"{HOST}:{server.sockets[0].getsockname()[1]}"
        yield service.url.replace(service.address, address), replies
        await asyncio.wait(handlers, timeout=10)


@pytest.mark.soak
@on(SERVICES)
def test_any_one_reply_can_be_lost(service, name):
    async def scenario():
        tokens = []
        for number in range(1, 100):
            # The timeout is below the TTL, so a client that waited for itself would fail.
            async with (
                losing_proxy(service, number) as (url, replies),
                primacy.lock(url, name, LONG_S, LONG_S / 2) as lock,
            ):
                tokens.append(lock.token)
            if len(replies) < number:
                return tokens
        pytest.fail("the exchange never ended")

    tokens = asyncio.run(scenario())
    assert len(tokens) > 2
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("stop", ["kill", pytest.param("shut_down", marks=pytest.mark.soak)])
@on(DURABLE, soak=SERVICES.keys() - {"embedded", "etcd"})
def test_lock_and_token_order_survive_a_crash_and_a_restart(service, name, stop):
    """`test_redis.py` has the same for a Redis server that does not keep every write."""
    with primacy.lock(service.url, name, LONG_S) as before:
        getattr(service, stop)()
        service.start()
        if service.name != "azure":  # Azurite treats every lease as expired after a restart.
            with pytest.raises(Conflict), primacy.lock(service.url, name, timeout_s=0):
                pytest.fail("two holders")
    with primacy.lock(service.url, name, LONG_S, WITHIN_S) as after:
        assert after.token > before.token


@pytest.mark.soak
@on(["embedded", "etcd", "zookeeper"])
def test_waiters_are_served_in_order_of_arrival(service, name):
    order = []

    async def wait(number):
        async with primacy.lock(service.url, name, LONG_S, WITHIN_S):
            order.append(number)

    async def scenario():
        async with asyncio.TaskGroup() as tasks, primacy.lock(service.url, name, LONG_S):
            for number in range(4):
                tasks.create_task(wait(number))
                await asyncio.sleep(1.5)

    asyncio.run(scenario())
    assert order == [0, 1, 2, 3]


@on([n for n in SERVICES if n not in ("embedded", "dynamodb")])
def test_wrong_credentials_are_rejected(service, name, tmp_path):
    (tmp_path / "wrong").write_text("d3Jvbmc0")
    with primacy.lock(service.url, name, LONG_S):
        url = service.url.replace(str(service.secret_file), str(tmp_path / "wrong"))
        with pytest.raises(Rejected) as error, primacy.lock(url, name, timeout_s=0):
            pytest.fail("acquired")
    assert "d3Jvbmc0" not in str(error.value)


@pytest.mark.soak
@on([n for n in SERVICES if n not in ("embedded", "dynamodb")])
def test_untrusted_server_is_not_used(service, name, tmp_path):
    url = service.url.replace(str(service.ca), str(SERVICES["embedded"](tmp_path).ca))
    with pytest.raises((Rejected, Unavailable)), primacy.lock(url, name):
        pytest.fail("acquired")


@on(NATIVE_CLIENTS)
def test_native_client_and_primacy_exclude_each_other(service, name):
    native = NATIVE_CLIENTS[service.name]
    with primacy.lock(service.url, name, LONG_S) as before, native(service, name, 1) as is_held:
        assert not is_held
    with native(service, name, WITHIN_S) as is_held:
        assert is_held
        timeout_s = 5 if service.name in ("kubernetes", "dynamodb") else 0
        with pytest.raises(Conflict), primacy.lock(service.url, name, LONG_S, timeout_s):
            pytest.fail("two holders")
    with primacy.lock(service.url, name, LONG_S, WITHIN_S) as after:
        assert after.token > before.token
