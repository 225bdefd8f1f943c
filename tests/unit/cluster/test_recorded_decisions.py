"""Which of the planner's decisions the agent logs, and which failures it remembers."""

from unittest.mock import AsyncMock, Mock

from tests.unit.cluster.situations import POLICY, B, replica, seen

from primacy.clock import SystemClock
from primacy.cluster.actions import EndTask, RestartAgent, SwitchPrograms, act
from primacy.cluster.agent import Agent
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import PageView
from primacy.coordination.memory import MemoryStore
from primacy.engines.api import ServerState
from primacy.errors import Unavailable


def agent_of(events, engine=None):
    clock = SystemClock()
    return Agent(
        node=B,
        store=MemoryStore(clock),
        engine=engine,
        lease=Mock(**{"view.return_value": None}),
        policy=POLICY,
        clock=clock,
        read_page=PageView,
        events=events.append,
    )


async def test_kill_is_logged_although_the_wait_before_it_had_the_same_words():
    agent = agent_of(events := [])
    for hung_s in (9.98, 10.01, 10.02):
        view = replica(engine=seen(B, state=ServerState.HUNG), state_for_s=hung_s)
        agent._record_decision(plan(view, POLICY), view)  # noqa: SLF001 - needs exact times.
    waiting, killing = (each.fields for each in events)
    assert waiting["reason"] == killing["reason"]
    assert (killing["action"], killing["code"]) == ("Kill", "replica-hung")


async def test_end_of_a_task_forgets_its_failures_so_that_the_next_task_gets_an_attempt():
    agent, view = agent_of([], engine=AsyncMock(**{"observe.return_value": seen(B)})), replica()
    agent._executor.perform = AsyncMock()  # noqa: SLF001 - the store has no task to end.
    error = Unavailable("it failed", hint="Try again.")
    for action in (RestartAgent(reason=""), SwitchPrograms(bin_dir="", reason="")):
        agent._record_failure(action, error, 0)  # noqa: SLF001 - as above.
    failures = agent._view().why_failed  # noqa: SLF001 - as above.
    assert failures.keys() == {"RestartAgent", "SwitchPrograms"}
    ending = EndTask(node=B, mod=1, request_id="r", is_done=False, reason="it failed")
    await agent._act(act(ending), view)  # noqa: SLF001 - as above.
    assert not agent._view().why_failed  # noqa: SLF001 - as above.
