"""The table of operator requests.

Each `Operation` is defined once, here. The HTTP routes, the OpenAPI document and the command line's
access through the store and through the API all derive from it. To add a request, define its input
in `bodies`, its answer in `answers`, and its row below.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from primacy.cluster.control import (
    answers,
    bodies,
    diverged,
    durability,
    history,
    requests,
    rolling_restart,
    tasks,
)
from primacy.cluster.control.answers import DoneAnswer, PolicyAnswer, done_answer
from primacy.cluster.control.requests import ControlContext, Report, ignore_progress
from primacy.cluster.control.rolling_restart import Progress
from primacy.cluster.control.status_reader import read_answer
from primacy.cluster.features import require_current
from primacy.engines.api import Capabilities
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId

RESTART_STEPS_MAX = 50
"""A whole rolling restart may take at most this many times the timeout of one step."""


@dataclass(frozen=True, slots=True)
class Call:
    """What one run of an operation has to work with, apart from its input."""

    context: ControlContext
    capabilities: Capabilities
    report: Report = ignore_progress
    progress: Progress = field(default_factory=Progress)
    """Collects the nodes that a restart has completed."""
    served_by: NodeId | None = None
    """The node whose agent serves the request. None if a command uses the store directly."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation[BodyT: msgspec.Struct, AnswerT: msgspec.Struct]:
    """One request that an operator can make."""

    name: str
    """The `operationId` in the OpenAPI document."""
    method: Literal["GET", "POST"]
    path: str
    summary: str
    body: type[BodyT]
    """The input: the JSON body of a POST, or the query parameters of a GET."""
    answer: type[AnswerT]
    answer_description: str = ""
    run: Callable[[Call, BodyT], Awaitable[AnswerT]]
    parameters: tuple[bodies.Parameter, ...] = ()
    """For a GET, how each field of `body` is written in the query."""
    returns_user_data: bool = False
    may_be_missing: bool = False
    """Whether a GET answers 404 if its subject does not exist."""
    duration_max_s: Callable[[BodyT], float] | None = None
    """For a request that waits for the cluster, the longest that it can take."""
    is_withdrawn_on_disconnect: bool = False
    """Whether it is cancelled when its HTTP client disconnects."""

    @property
    def needs_token(self) -> bool:
        """Whether a client must be authorized even if the cluster's state is open to all."""
        return self.method == "POST" or self.returns_user_data


# ---- Cluster state


async def _decisions(call: Call, query: bodies.DecisionsQuery) -> answers.DecisionsAnswer:
    store = call.context.store
    roster = call.context.roster
    decisions = await history.read_decisions(store, roster, last=query.last, node=query.node)
    return history.decisions_answer(decisions)


STATUS = Operation(
    name="status",
    method="GET",
    path="/status",
    summary="Get the status of the cluster.",
    body=bodies.EmptyQuery,
    answer=answers.ClusterAnswer,
    run=lambda call, _: read_answer(call.context),
)
HISTORY = Operation(
    name="history",
    method="GET",
    path="/history",
    summary="List the changes of primary, oldest first.",
    body=bodies.HistoryQuery,
    answer=answers.HistoryAnswer,
    run=lambda call, query: history.read_history(call.context.store, limit=query.limit),
    parameters=(bodies.Count("limit", "Number of recent epochs.", default=20, maximum=1000),),
)
DECISIONS = Operation(
    name="decisions",
    method="GET",
    path="/decisions",
    summary="List each node's latest decisions and their reasons.",
    body=bodies.DecisionsQuery,
    answer=answers.DecisionsAnswer,
    run=_decisions,
    parameters=(
        bodies.Count("last", "Decisions of each node.", default=1, maximum=200),
        bodies.Text("node", "Only this node.", length_max=bodies.NAME_MAX),
    ),
    may_be_missing=True,
)


# ---- Changes of primary


async def _switchover(call: Call, body: bodies.SwitchoverBody) -> DoneAnswer:
    outcome = await requests.switchover(
        call.context, to=body.to, timeout_s=body.timeout_s, report=call.report, force=body.force
    )
    return done_answer(outcome)


async def _failover(call: Call, body: bodies.FailoverBody) -> DoneAnswer:
    outcome = await requests.failover(
        call.context,
        nodes=body.nodes,
        is_loss_accepted=body.accept_loss,
        timeout_s=body.timeout_s,
        report=call.report,
    )
    return done_answer(outcome)


async def _pause(call: Call, body: bodies.PauseBody) -> DoneAnswer:
    detail = await requests.pause(call.context, reason=body.reason)
    return DoneAnswer(is_done=True, detail=detail, is_changed=detail == requests.PAUSED)


async def _resume(call: Call, _body: bodies.ResumeBody) -> DoneAnswer:
    detail = await requests.resume(call.context)
    return DoneAnswer(is_done=True, detail=detail, is_changed=detail == requests.RESUMED)


SWITCHOVER = Operation(
    name="switchover",
    method="POST",
    path="/switchover",
    summary="Move the primary to another node.",
    body=bodies.SwitchoverBody,
    answer=DoneAnswer,
    run=_switchover,
    duration_max_s=lambda body: body.timeout_s,
    is_withdrawn_on_disconnect=True,
)
FAILOVER = Operation(
    name="failover",
    method="POST",
    path="/failover",
    summary="Promote although acknowledged writes may be lost.",
    body=bodies.FailoverBody,
    answer=DoneAnswer,
    run=_failover,
    duration_max_s=lambda body: body.timeout_s,
    is_withdrawn_on_disconnect=True,
)
PAUSE = Operation(
    name="pause",
    method="POST",
    path="/pause",
    summary="Suspend failovers and rejoins.",
    body=bodies.PauseBody,
    answer=DoneAnswer,
    run=_pause,
)
RESUME = Operation(
    name="resume",
    method="POST",
    path="/resume",
    summary="Resume failovers and rejoins.",
    body=bodies.ResumeBody,
    answer=DoneAnswer,
    run=_resume,
)


# ---- Durability


async def _set_policy(call: Call, body: bodies.DurabilityBody) -> PolicyAnswer:
    change = durability.PolicyChange(
        acks=body.acks,
        ack_on=body.ack_on,
        on_timeout=body.on_timeout,
        timeout_s=body.timeout_s,
        degrade_failover=body.degrade_failover,
    )
    return await durability.set_policy(
        call.context, change, call.capabilities, within_s=body.within_s, report=call.report
    )


async def _reset_policy(call: Call, body: bodies.DurabilityResetBody) -> PolicyAnswer:
    return await durability.reset_policy(call.context, within_s=body.within_s, report=call.report)


POLICY = Operation(
    name="policy",
    method="GET",
    path="/durability",
    summary="Get the durability policy.",
    body=bodies.EmptyQuery,
    answer=PolicyAnswer,
    run=lambda call, _: durability.show(call.context),
)
SET_POLICY = Operation(
    name="set_policy",
    method="POST",
    path="/durability/set",
    summary="Change the durability policy and wait for it to take effect.",
    body=bodies.DurabilityBody,
    answer=PolicyAnswer,
    run=_set_policy,
    duration_max_s=lambda body: body.within_s,
)
RESET_POLICY = Operation(
    name="reset_policy",
    method="POST",
    path="/durability/reset",
    summary="Restore the configured policy and wait for it to take effect.",
    body=bodies.DurabilityResetBody,
    answer=PolicyAnswer,
    run=_reset_policy,
    duration_max_s=lambda body: body.within_s,
)


# ---- Diverged transactions


async def _diverged_text(call: Call, query: bodies.DivergedQuery) -> answers.DivergedTextAnswer:
    entry = await diverged.find_diverged(call.context.store, query.id)
    return await asyncio.to_thread(diverged.read_text, entry)


DIVERGED = Operation(
    name="diverged",
    method="GET",
    path="/diverged",
    summary="List saved unreplicated transactions.",
    body=bodies.EmptyQuery,
    answer=answers.DivergedListAnswer,
    run=lambda call, _: diverged.list_diverged(call.context.store),
)
DIVERGED_TEXT = Operation(
    name="diverged_text",
    method="GET",
    path="/diverged/show",
    summary="Show diverged transactions. Send this to the node that saved them.",
    body=bodies.DivergedQuery,
    answer=answers.DivergedTextAnswer,
    answer_description="The entry and its statements.",
    run=_diverged_text,
    parameters=(
        bodies.Text(
            "id",
            "As /diverged lists it.",
            length_max=bodies.IDENT_MAX,
            hint_if_missing="Add ?id= with an id from /diverged.",
        ),
    ),
    returns_user_data=True,
    may_be_missing=True,
)
DISMISS_DIVERGED = Operation(
    name="dismiss_diverged",
    method="POST",
    path="/diverged/dismiss",
    summary="Mark diverged transactions as handled.",
    body=bodies.DismissBody,
    answer=answers.DivergedListAnswer,
    run=lambda call, body: diverged.dismiss(call.context, body.id),
)


# ---- Node maintenance


async def _reinit(call: Call, body: bodies.ReinitBody) -> DoneAnswer:
    outcome = await tasks.reinit(
        call.context,
        body.node,
        is_data_given_up=body.give_up_data,
        timeout_s=body.timeout_s,
        report=call.report,
    )
    return done_answer(outcome)


async def _restart(call: Call, body: bodies.RestartBody) -> answers.RestartAnswer:
    only = None if body.node is None else call.context.roster.node(body.node)
    is_http = call.served_by is not None
    if is_http and body.agents and only in (None, call.served_by):
        raise Rejected(
            f"the agent of {call.served_by} cannot restart itself while it serves this request",
            hint="Run the command without --api, or restart each agent through another node.",
        )
    await require_current(call.context.store)  # The restarted node would serve nothing.
    try:
        await rolling_restart.restart(
            call.context,
            parts=rolling_restart.parts_of(databases=body.databases, agents=body.agents),
            only=only,
            progress=call.progress,
            force=body.force,
            timeout_s=body.timeout_s,
            report=call.report,
        )
    except PrimacyError as error:
        if is_http and call.progress.done:  # An HTTP client has seen no progress messages.
            names = ", ".join(each.node for each in call.progress.done)
            error.hint += f" Already restarted: {names}."
        raise
    return call.progress.answer(is_done=True, detail=rolling_restart.ALL_HEALTHY)


REINIT = Operation(
    name="reinit",
    method="POST",
    path="/reinit",
    summary="Replace a replica's data with a new copy.",
    body=bodies.ReinitBody,
    answer=DoneAnswer,
    run=_reinit,
    duration_max_s=lambda body: body.timeout_s,
    is_withdrawn_on_disconnect=True,
)
RESTART = Operation(
    name="restart",
    method="POST",
    path="/restart",
    summary="Restart one node, or all nodes in turn.",
    body=bodies.RestartBody,
    answer=answers.RestartAnswer,
    run=_restart,
    duration_max_s=lambda body: body.timeout_s * RESTART_STEPS_MAX,
    is_withdrawn_on_disconnect=True,
)

OPERATIONS: tuple[Operation[Any, Any], ...] = (
    STATUS,
    HISTORY,
    DECISIONS,
    POLICY,
    DIVERGED,
    SWITCHOVER,
    FAILOVER,
    PAUSE,
    RESUME,
    SET_POLICY,
    RESET_POLICY,
    DIVERGED_TEXT,
    DISMISS_DIVERGED,
    REINIT,
    RESTART,
)
"""In the order of the OpenAPI document. `sharding.operations` adds one for sharded databases."""
