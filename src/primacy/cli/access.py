"""Run a command's operator requests through the store or through one node's HTTP API.

Both run the operations of `cluster.control.operations` and give the same results. The store is the
default because it does not depend on one node. `--api` needs neither a configuration file nor
access to the store.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from primacy.cli.current_nodes import current_singles
from primacy.cli.options import loaded, run_to_end
from primacy.clock import SystemClock
from primacy.cluster.control.operations import Call, Operation
from primacy.cluster.control.requests import ControlContext, Report, ignore_progress
from primacy.cluster.control.rolling_restart import Progress
from primacy.config import ENGINES
from primacy.engines.api import Capabilities
from primacy.errors import Rejected
from primacy.health.doctor.checks import examiner
from primacy.node.store.access import roster, store_of
lazy from primacy.cli.remote import ApiClient

REMOTE_SLACK_S = 15.0
"""Extra time for an agent to withdraw a request that timed out, and then respond."""


class ClusterAccess(Protocol):
    async def call[BodyT: msgspec.Struct, AnswerT: msgspec.Struct](
        self,
        operation: Operation[BodyT, AnswerT],
        body: BodyT,
        report: Report = ignore_progress,
        progress: Progress | None = None,
    ) -> AnswerT:
        """Run an operation. Raises the errors of `cluster.control`, or `Unavailable`.

        `progress` collects the nodes that a restart has completed, but only through the store.
        """
        ...


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """Runs operations in this process."""

    context: ControlContext
    capabilities: Capabilities

    async def call[BodyT: msgspec.Struct, AnswerT: msgspec.Struct](
        self,
        operation: Operation[BodyT, AnswerT],
        body: BodyT,
        report: Report = ignore_progress,
        progress: Progress | None = None,
    ) -> AnswerT:
        call = Call(self.context, self.capabilities, report, progress or Progress())
        return await operation.run(call, body)


@dataclass(frozen=True, slots=True)
class HttpAccess:
    """Has an agent run the operations."""

    client: ApiClient

    async def call[BodyT: msgspec.Struct, AnswerT: msgspec.Struct](
        self,
        operation: Operation[BodyT, AnswerT],
        body: BodyT,
        report: Report = ignore_progress,
        progress: Progress | None = None,
    ) -> AnswerT:
        del progress  # After a failure, the agent's error lists the restarted nodes.
        fields = msgspec.to_builtins(body)
        if operation.method == "GET":
            query = {name: str(value) for name, value in fields.items() if value is not None}
            return await asyncio.to_thread(self.client.get, operation.path, query, operation.answer)
        within_s = REMOTE_SLACK_S
        if operation.duration_max_s is not None:
            within_s += operation.duration_max_s(body)
            report(f"sent to {self.client.url}; waiting for the result")
        return await asyncio.to_thread(
            self.client.post, operation.path, fields, operation.answer, within_s
        )


@dataclass(frozen=True, slots=True)
class AccessOptions:
    """The values of `--config`, `--api` and `--token-file`, which choose the kind of access."""

    config: Path | None
    api: str | None
    token_file: Path | None

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[ClusterAccess]:
        """Use `api` if it is given, else the store. Raises `Rejected` for a bad file or URL."""
        if self.api is not None:
            yield HttpAccess(ApiClient.at(self.api, self.token_file, _cluster_ca(self.config)))
            return
        config = loaded(self.config)
        async with current_singles(config) as singles, store_of(config) as store:
            # `singles` has a client for each store member by itself.
            examine = examiner(config, store)
            context = ControlContext(store, roster(config), SystemClock(), singles, examine)
            yield StoreAccess(context, ENGINES[config.cluster.engine])

    def run[BodyT: msgspec.Struct, AnswerT: msgspec.Struct](
        self,
        operation: Operation[BodyT, AnswerT],
        body: BodyT,
        report: Report = ignore_progress,
        progress: Progress | None = None,
    ) -> AnswerT:
        """Connect, run one operation and return its answer. This blocks."""

        async def connect_and_call() -> AnswerT:
            async with self.connect() as access:
                return await access.call(operation, body, report, progress)

        return run_to_end(connect_and_call())


def _cluster_ca(config: Path | None) -> Path | None:
    """The CA of the configuration file, which `--api` uses but does not require."""
    try:
        cluster = loaded(config)
    except Rejected:
        return None
    return None if cluster.tls.mode == "off" else cluster.directory / cluster.tls.ca_file
