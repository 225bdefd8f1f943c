"""What the helpers of an `Executor` use of it. They cannot import it, because it imports them."""

from collections.abc import Callable, Sequence
from typing import Protocol

from primacy.sharding.query.api import Shards
from primacy.sharding.query.router import Router, Statement
from primacy.sharding.sessions.group import SessionGroup
from primacy.sharding.sessions.results import Parameters, Result, Row
from primacy.sharding.transactions.coordinator import Coordinator


class Connection(Shards, Protocol):
    """`Executor` describes the members."""

    sessions: SessionGroup
    transaction: Coordinator
    router: Router
    begins_at_write: bool

    def run[T](self, work: Callable[[], T]) -> T: ...

    def plan(self, sql: str, parameters: Parameters) -> Statement: ...

    def execute(self, sql: str, parameters: Parameters, *, stream: bool) -> Result: ...

    def run_plan(self, plan: Statement, parameters: Parameters) -> Result: ...

    def on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, write: bool, stream: bool = False
    ) -> Result: ...

    def last_rows(self, shard: str, statements: Sequence[str]) -> list[Row]: ...

    def change_password(self, password: str) -> None: ...
