"""The guard and its supervisor in the agent, with real processes and signals."""

import asyncio
import fcntl
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import pytest
import uvloop
from tests.integration.guard.deadlines import CLOCK, in_s
from tests.polling import eventually

from primacy.engines.guard.child import GuardSpec
from primacy.engines.guard.client import Client, GuardState, confirmed_state
from primacy.engines.guard.supervisor import GuardSupervisor, attach, start_guard
from primacy.engines.process import ServerProcess
from primacy.errors import Conflict, OutcomeUnknown, Rejected
from primacy.model import Epoch
from primacy.runtime.page import PageReader, PageState
from primacy.runtime.processes import family

pytestmark = pytest.mark.integration
WITHIN_S = 20.0
SOON_S = 2.0
"""A deadline that should expire, but not before a slow machine has done the earlier steps."""
E1, E2 = Epoch(1), Epoch(2)


async def freeze(guarded: GuardSupervisor) -> None:
    """Stop the guard while it waits in poll(), and not in the middle of an iteration."""
    stat = Path(f"/proc/{guarded.guard.name.pid}/stat")

    def state() -> bytes:
        return stat.read_bytes().rpartition(b")")[2].split()[0]

    await eventually(lambda: state() == b"S")
    guarded.guard.kill(signal.SIGSTOP)
    await eventually(lambda: state() == b"T")


@asynccontextmanager
async def started(spec: GuardSpec) -> AsyncIterator[GuardSupervisor]:
    """Start a guard and wait for its database to fork a child. Stop them all on exit."""
    guarded = await start_guard(spec)
    database = guarded.database.name
    try:
        await eventually(lambda: len(family(database)) == 2)
        yield guarded
    finally:
        if not guarded.exited.is_set():
            os.kill(guarded.guard.name.pid, signal.SIGCONT)
        async with asyncio.timeout(WITHIN_S):
            await guarded.kill()
        assert family(database) == []
        guarded.detach()


@pytest.fixture(autouse=True)
def agent_loop() -> Iterator[asyncio.Runner]:
    """The kind of event loop that the agent uses."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield runner


async def test_an_epoch_is_armed_opened_closed_and_never_opened_again(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        reader = PageReader(guarded.page_path)
        with pytest.raises(Conflict, match="not armed"):
            await guarded.open(E1)
        await guarded.arm(E1, in_s(60))
        assert not reader.permits(E1)
        await guarded.open(E1)
        assert reader.permits(E1)
        assert not reader.permits(E2)
        with pytest.raises(Conflict, match="is open"):
            await guarded.arm(E2, in_s(60))
        await guarded.close(E1)
        assert not reader.permits(E1)
        for attempt in (guarded.arm(E1, in_s(60)), guarded.open(E1), guarded.extend(E1, 1e6)):
            with pytest.raises(Conflict, match="closed is final"):
                await attempt
        await guarded.arm(E2, in_s(60))
        await guarded.open(E2)
        assert reader.permits(E2)
        assert not reader.permits(E1)
        reader.close()


async def test_extension_only_raises_deadline_of_armed_epoch(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as guarded:
        first = await guarded.arm(E1, in_s(60))
        lower = await guarded.extend(E1, in_s(30))
        assert lower.deadline_ns == first.deadline_ns
        higher = await guarded.extend(E1, in_s(90))
        assert higher.deadline_ns > first.deadline_ns
        with pytest.raises(Conflict, match="not armed"):
            await guarded.extend(E2, in_s(90))


async def test_at_the_deadline_the_database_is_killed_and_the_page_closed(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        reader = PageReader(guarded.page_path)
        await guarded.arm(E1, in_s(SOON_S))
        await guarded.open(E1)
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()
            await guarded.gone()
        assert reader.read().state is PageState.CLOSED
        assert not reader.permits(E1)
        assert family(guarded.database.name) == []
        assert "deadline of epoch 1 passed" in stubborn_spec.status_path.read_text()
        reader.close()


async def test_a_closed_epoch_lets_the_database_live_unless_its_deadline_is_kept(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        await guarded.arm(E1, in_s(60))
        kept = await guarded.close(E1, keep_deadline=True)
        assert (kept.state, kept.deadline_ns > 0) == ("closed", True)
        lifted = await guarded.close(E1)
        assert lifted.deadline_ns == 0
        await guarded.arm(E2, in_s(SOON_S))
        await guarded.close(E2, keep_deadline=True)
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()


async def test_kill_returns_when_guard_database_and_its_child_are_gone(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        await guarded.arm(E1, in_s(60))
        await guarded.open(E1)
        reader = PageReader(guarded.page_path)
        await guarded.kill()
        assert not reader.permits(E1)
        assert guarded.guard.has_exited()
        assert guarded.database.has_exited()
        assert family(guarded.database.name) == []
        reader.close()


async def test_kill_works_on_a_frozen_guard(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as guarded:
        await guarded.arm(E1, in_s(60))
        await guarded.open(E1)
        reader = PageReader(guarded.page_path)
        await freeze(guarded)
        with pytest.raises(Conflict, match="is running"):
            guarded.close_page_of_dead_guard()
        async with asyncio.timeout(WITHIN_S):
            await guarded.kill()
        assert not reader.permits(E1)
        assert family(guarded.database.name) == []
        reader.close()


async def test_database_exit_is_reported_and_closes_page(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as guarded:
        await guarded.arm(E1, in_s(60))
        await guarded.open(E1)
        reader = PageReader(guarded.page_path)
        guarded.database.kill()
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()
            assert guarded.exit_reason == "the database exited"
            await guarded.gone()
        assert reader.read().state is PageState.CLOSED
        assert family(guarded.database.name) == []
        reader.close()


async def test_agent_closes_page_and_kills_remaining_processes_after_guard_dies(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        await guarded.arm(E1, in_s(60))
        await guarded.open(E1)
        reader = PageReader(guarded.page_path)
        guarded.guard.kill()
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()
            await guarded.gone()
        assert reader.read().state is PageState.CLOSED
        assert guarded.database.has_exited()
        assert family(guarded.database.name) == []
        with pytest.raises(OutcomeUnknown):
            await guarded.extend(E1, in_s(60))
        reader.close()


async def test_a_frozen_guard_lets_nothing_pass_and_kills_when_it_thaws(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        reader = PageReader(guarded.page_path)
        await guarded.arm(E1, in_s(SOON_S))
        await guarded.open(E1)
        await freeze(guarded)
        await eventually(lambda: not reader.permits(E1))
        page = reader.read()
        assert page.state is PageState.OPEN  # Only the expired deadline blocks writes.
        assert not guarded.exited.is_set()
        guarded.guard.kill(signal.SIGCONT)
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()
            await guarded.gone()
        assert reader.read().state is PageState.CLOSED
        reader.close()


async def test_pending_extension_is_read_before_deadline_check(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as guarded:
        deadline_s = in_s(SOON_S)
        await guarded.arm(E1, deadline_s)
        await guarded.open(E1)
        await freeze(guarded)
        answer = asyncio.ensure_future(guarded.extend(E1, in_s(60)))
        await eventually(lambda: CLOCK.boottime_s() > deadline_s)
        guarded.guard.kill(signal.SIGCONT)
        async with asyncio.timeout(WITHIN_S):
            await answer
        assert (await guarded.status()).state == "open"
        assert not guarded.exited.is_set()


async def test_new_agent_disconnects_earlier_agents(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as old:
        await old.arm(E1, in_s(60))
        onlooker = await Client.connect(stubborn_spec.socket_path)
        with pytest.raises(Conflict, match="hello"):
            await confirmed_state(onlooker.send("close", {"epoch": 1}))
        await freeze(old)
        pending = asyncio.ensure_future(old.extend(E1, in_s(900)))
        await asyncio.sleep(0)  # Let the task send the request.
        with socket.socket(socket.AF_UNIX) as successor:
            successor.connect(str(stubborn_spec.socket_path))
            successor.sendall(b'{"op": "hello", "pid": 1}\n')
            old.guard.kill(signal.SIGCONT)
            with pytest.raises(OutcomeUnknown):
                await pending
        new = await attach(stubborn_spec.status_path.parent)
        assert new is not None
        with pytest.raises(OutcomeUnknown):
            await old.extend(E1, in_s(60))
        guard_state = await new.extend(E1, in_s(120))
        assert guard_state.deadline_ns < in_s(800) * 1e9
        assert guard_state.agent_pid == os.getpid()
        new.detach()


AGENT = """
import asyncio, sys
from pathlib import Path
from primacy.clock import SystemClock
from primacy.engines.guard.child import read_spec
from primacy.engines.guard.supervisor import start_guard
from primacy.model import Epoch

async def main():
    clock = SystemClock()
    guarded = await start_guard(read_spec(Path(sys.argv[1])))
    await guarded.arm(Epoch(1), clock.boottime_s() + float(sys.argv[2]))
    await guarded.open(Epoch(1))
    print("open", flush=True)
    await clock.sleep(1000)

asyncio.run(main())
"""


async def agent_that_dies(spec: GuardSpec, *, deadline_s: float) -> None:
    """Run an agent process and kill it once its epoch is open."""
    spec_file = spec.status_path.parent / "asked.json"
    spec_file.write_bytes(spec.encode())
    agent = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        AGENT,
        str(spec_file),
        str(deadline_s),
        stdout=asyncio.subprocess.PIPE,
        env={"PYTHONPATH": "src"},
    )
    assert agent.stdout is not None
    async with asyncio.timeout(WITHIN_S):
        assert await agent.stdout.readline() == b"open\n"
        agent.kill()
        await agent.wait()


async def test_the_database_outlives_its_agent_and_is_adopted_with_its_deadline(
    stubborn_spec: GuardSpec,
) -> None:
    await agent_that_dies(stubborn_spec, deadline_s=60)
    guarded = await attach(stubborn_spec.status_path.parent)
    assert guarded is not None
    guard_state: GuardState = await guarded.status()
    assert (guard_state.state, guard_state.epoch) == ("open", 1)
    assert guard_state.deadline_ns > CLOCK.boottime_s() * 1e9
    await guarded.extend(E1, in_s(90))
    await guarded.kill()
    assert family(guarded.database.name) == []
    guarded.detach()
    assert await attach(stubborn_spec.status_path.parent) is None


async def test_without_an_agent_the_deadline_still_kills(stubborn_spec: GuardSpec) -> None:
    await agent_that_dies(stubborn_spec, deadline_s=SOON_S)
    reader = PageReader(stubborn_spec.page_path)
    await eventually(lambda: reader.read().state is PageState.CLOSED)
    await eventually(lambda: '"exited"' in stubborn_spec.status_path.read_text())
    assert await attach(stubborn_spec.status_path.parent) is None
    reader.close()


async def test_a_guard_that_died_unattended_leaves_a_page_that_attach_closes(
    stubborn_spec: GuardSpec,
) -> None:
    await agent_that_dies(stubborn_spec, deadline_s=600)
    reader = PageReader(stubborn_spec.page_path)
    page = reader.read()
    os.kill(page.guard.pid, signal.SIGKILL)
    await eventually(lambda: not Path(f"/proc/{page.guard.pid}/exe").exists())
    assert await attach(stubborn_spec.status_path.parent) is None
    assert reader.read().state is PageState.CLOSED
    async with started(stubborn_spec) as again:
        with pytest.raises(Conflict, match="closed is final"):
            await again.arm(E1, in_s(60))
    reader.close()


async def test_page_locked_by_child_of_dying_guard_is_waited_for(
    stubborn_spec: GuardSpec,
) -> None:
    await agent_that_dies(stubborn_spec, deadline_s=600)
    reader = PageReader(stubborn_spec.page_path)
    os.kill(reader.read().guard.pid, signal.SIGKILL)
    with stubborn_spec.page_path.open("r+b") as held:
        await eventually(lambda: _locks(held))
        finding = asyncio.create_task(attach(stubborn_spec.status_path.parent))
        done, _ = await asyncio.wait([finding], timeout=0.1)
        assert not done
    assert await finding is None
    assert reader.read().state is PageState.CLOSED
    reader.close()


def _locks(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


async def test_guard_specification_is_synced_to_disk(
    stubborn_spec: GuardSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A specification torn by a power loss would prevent the node from ever starting again."""
    synced: list[str] = []

    def fsync(fd: int) -> None:
        synced.append(Path(f"/proc/self/fd/{fd}").readlink().name)

    monkeypatch.setattr(os, "fsync", fsync)

    async with started(stubborn_spec):
        assert synced[0].startswith("guard-spec.")
    (stubborn_spec.status_path.parent / "guard-spec.json").write_bytes(b"")
    with pytest.raises(Rejected, match="not a guard specification"):
        await attach(stubborn_spec.status_path.parent)


@pytest.mark.parametrize(("old", "new"), [(b"{", b"\0"), (b"/", b"."), (b"guard.sock", b"x")])
async def test_a_guard_is_found_despite_a_damaged_specification(
    stubborn_spec: GuardSpec, old: bytes, new: bytes
) -> None:
    path = stubborn_spec.status_path.with_name("guard-spec.json")
    async with started(stubborn_spec) as guarded:
        path.write_bytes(path.read_bytes().replace(old, new))
        found = await attach(path.parent, stubborn_spec.page_path)
        assert found is not None
        async with found:
            assert found.database.name == guarded.database.name
            await found.kill()
    assert await attach(path.parent, stubborn_spec.page_path) is None


async def test_a_second_guard_for_the_same_page_is_refused(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as guarded:
        with pytest.raises(Conflict, match="another guard holds"):
            await start_guard(stubborn_spec)
        assert (await guarded.status()).ok


async def test_start_kills_orphans_of_earlier_start(stubborn_spec: GuardSpec) -> None:
    """This happens if the launcher is killed after starting the guard but before replying."""

    folder = stubborn_spec.status_path.parent
    stray = await start_guard(stubborn_spec)
    process = ServerProcess(folder, page=stubborn_spec.page_path, port=1, launcher=None)
    with pytest.raises(Conflict, match="another guard"):
        await process.start(stubborn_spec.argv)
    async with asyncio.timeout(WITHIN_S):
        await stray.gone()
    stray.detach()
    await process.start(stubborn_spec.argv)
    assert process.is_alive()
    await process.kill()


async def test_a_program_that_cannot_be_executed_is_refused_with_the_reason(
    stubborn_spec: GuardSpec,
) -> None:
    missing = replace(stubborn_spec, argv=("/nonexistent/mariadbd",))
    with pytest.raises(Rejected, match="cannot execute /nonexistent/mariadbd"):
        await start_guard(missing)
    nobody_like_this = replace(stubborn_spec, user="no-such-user")
    with pytest.raises(Rejected, match="no user"):
        await start_guard(nobody_like_this)
    assert await attach(stubborn_spec.status_path.parent) is None


async def test_hangup_and_interrupt_are_ignored_and_sigterm_kills(stubborn_spec: GuardSpec) -> None:
    async with started(stubborn_spec) as guarded:
        guarded.guard.kill(signal.SIGHUP)
        guarded.guard.kill(signal.SIGINT)
        assert (await guarded.status()).ok
        guarded.guard.kill(signal.SIGTERM)
        async with asyncio.timeout(WITHIN_S):
            await guarded.exited.wait()
            await guarded.gone()
        assert "SIGTERM" in stubborn_spec.status_path.read_text()


async def test_gone_can_be_called_again_after_successor_takes_page(
    stubborn_spec: GuardSpec,
) -> None:
    async with started(stubborn_spec) as first:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(first.gone())
            tasks.create_task(first.kill())
            tasks.create_task(first.gone())
        async with started(stubborn_spec) as second:
            await second.arm(E1, in_s(60))
            await second.open(E1)
            await first.gone()
            assert (await second.status()).state == "open"
