"""However a server is killed, none of its children runs on to notice that it has died."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from tests import servers
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.engines.guard.child import GuardSpec
from primacy.engines.guard.supervisor import GuardSupervisor, start_guard
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.processes import is_running
from primacy.model import Epoch
from primacy.runtime.processes import children, family

pytestmark = pytest.mark.integration
CLOCK = SystemClock()
CHILDREN = 8
POSTMASTER = f"""
import os, select, signal, sys
reader, writer = os.pipe()
os.set_blocking(reader, False)
if os.fork() == 0:
    os.fork()  # An orphan that exits, as an asynchronous archive_command leaves behind.
    os._exit(0)
os.wait()
for _ in range({CHILDREN}):
    if os.fork() == 0:
        os.setsid()
        os.close(writer)
        print("waiting", flush=True)
        select.select([reader], [], [])
        print("noticed", flush=True)
        break
signal.pause()
"""


def watchdog(guarded: GuardSupervisor) -> int:
    (only,) = children(guarded.guard.name.pid)
    return only.pid


async def fence(guarded: GuardSupervisor, how: str) -> None:
    match how:
        case "deadline":
            await guarded.close(Epoch(1))
            await guarded.arm(Epoch(2), CLOCK.boottime_s() + 1)
        case "request":
            await guarded.kill()
        case "guard terminated":
            guarded.guard.kill(signal.SIGTERM)
        case "guard killed":
            guarded.guard.kill()
        case "guard and watchdog frozen":
            os.kill(watchdog(guarded), signal.SIGSTOP)
            guarded.guard.kill(signal.SIGSTOP)
            await guarded.kill()
        case "watchdog killed":
            os.kill(watchdog(guarded), signal.SIGKILL)
        case "server killed":
            guarded.database.kill()


@pytest.mark.parametrize(
    "how",
    [
        pytest.param("deadline", marks=pytest.mark.soak),
        "request",
        "guard terminated",
        "guard killed",
        "guard and watchdog frozen",
        "watchdog killed",
        "server killed",
    ],
)
def test_no_child_notices_the_death_of_the_server(stubborn_spec: GuardSpec, how: str) -> None:
    argv = (sys.executable, "-S", "-c", POSTMASTER)
    spec = replace(stubborn_spec, argv=argv, user=None, has_death_pipe=True)

    async def scenario() -> None:
        async with await start_guard(spec) as guarded:
            try:
                await eventually(lambda: spec.log_path.read_text().count("waiting") == CHILDREN)
                await guarded.arm(Epoch(1), CLOCK.boottime_s() + 60)
                await eventually(lambda: child_count(watchdog(guarded)) == 1)
                processes = family(guarded.guard.name)
                await fence(guarded, how)
                await eventually(lambda: not any(map(is_running, processes)))  # Without the agent.
            finally:
                await guarded.kill()

    asyncio.run(scenario())
    assert "noticed" not in spec.log_path.read_text()


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize("how", ["request", "guard killed", "watchdog killed", "server killed"])
def test_postgresql_commit_is_not_released_from_its_wait(
    stubborn_spec: GuardSpec, how: str
) -> None:
    servers.directory("postgresql")
    programs, folder = find_bin_dir(), stubborn_spec.page_path.parent
    shutil.chown(folder, "nobody")
    data = str(folder / "data")
    subprocess.run([programs / "initdb", "-NU", "app", data], user="nobody", cwd="/", check=True)
    settings = ("-k", str(folder), "-h", "", "-c", "synchronous_standby_names=absent")
    argv = (str(programs / "postgres"), "-D", data, *settings)
    spec = replace(stubborn_spec, argv=argv, has_death_pipe=True)
    login = f"host={folder} port=5432 user=app dbname=postgres"

    async def scenario() -> None:
        async with await start_guard(spec) as guarded:
            try:
                await eventually(lambda: "ready to accept" in spec.log_path.read_text())
                await guarded.arm(Epoch(1), CLOCK.boottime_s() + 60)
                with psycopg.connect(login, autocommit=True) as observer:
                    writer = psycopg.connect(login)
                    writer.pgconn.send_query(b"BEGIN; CREATE TABLE t (); COMMIT; SELECT 1 / 0")
                    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                    await eventually(lambda: observer.execute(waiting).fetchone())
                    await fence(guarded, how)
                    await guarded.gone()
                    writer.close()
            finally:
                await guarded.kill()

    asyncio.run(scenario())
    assert spec.log_path.read_text().rstrip().endswith("ready to accept connections")


def child_count(pid: int) -> int:
    """Count the children of a process, including zombies."""
    parents = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parents.append(int(stat.read_bytes().rpartition(b")")[2].split()[1]))
    return parents.count(pid)
