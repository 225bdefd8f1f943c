"""A guard started by the launcher obeys the agent as usual and stops with the launcher's unit."""

from pathlib import Path

import pytest
import uvloop
from tests.integration.guard.deadlines import in_s
from tests.integration.runtime.launching import launcher

from primacy.engines.guard.child import GuardSpec
from primacy.engines.guard.supervisor import attach, start_guard
from primacy.errors import Rejected
from primacy.model import Epoch
from primacy.runtime.page import PageReader, PageState
from primacy.runtime.processes import children, family

pytestmark = pytest.mark.integration


def test_guard_is_child_of_launcher_and_obeys_agent(
    stubborn_spec: GuardSpec, tmp_path: Path
) -> None:
    path = tmp_path / "launcher.sock"

    async def scenario(launcher_pid: int) -> None:
        guarded = await start_guard(stubborn_spec, launcher=path)
        assert guarded.guard.name in children(launcher_pid)
        await guarded.arm(Epoch(1), in_s(60))
        guarded.detach()  # The agent's unit is stopped,
        again = await attach(stubborn_spec.status_path.parent)  # and started.
        assert again is not None
        assert (await again.status()).state == "armed"
        await again.kill()
        assert family(again.database.name) == []
        again.detach()

    with launcher(path) as process:
        uvloop.run(scenario(process.pid))


def test_stopping_launcher_closes_page_and_kills_database(
    stubborn_spec: GuardSpec, tmp_path: Path
) -> None:
    path = tmp_path / "launcher.sock"

    async def scenario() -> None:
        guarded = await start_guard(stubborn_spec, launcher=path)
        await guarded.arm(Epoch(1), in_s(60))
        await guarded.open(Epoch(1))
        process.terminate()
        await guarded.gone()
        assert PageReader(guarded.page_path).read().state is PageState.CLOSED
        assert family(guarded.database.name) == []
        guarded.detach()

    with launcher(path) as process:
        uvloop.run(scenario())


def test_guard_start_failure_is_reported_through_launcher(
    stubborn_spec: GuardSpec, tmp_path: Path
) -> None:
    path = tmp_path / "launcher.sock"
    spec = GuardSpec(
        argv=("/no/such/server",),
        page_path=stubborn_spec.page_path,
        socket_path=stubborn_spec.socket_path,
        status_path=stubborn_spec.status_path,
        log_path=stubborn_spec.log_path,
    )

    async def scenario() -> None:
        with pytest.raises(Rejected, match="cannot execute"):
            await start_guard(spec, launcher=path)

    with launcher(path):
        uvloop.run(scenario())
