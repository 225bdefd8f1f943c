"""A database of several shards that exists only for the planner.

It has the tables and declarations of a real one. Its different keys are always on different shards,
so a statement is judged by the worst that its values could bring.
"""

from collections.abc import Sequence
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NoReturn, cast

from msgspec.structs import asdict

from primacy.sharding.client.executor import Executor
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options
from primacy.sharding.map.model import Shard, ShardMap, Table
from primacy.sharding.map.ranges import even_keyspace
from primacy.sharding.query import api
from primacy.sharding.sessions import ShardSession

SHARDS = tuple(f"s{number}" for number in range(1, 9))


class Placeholder:
    """A parameter whose value is not known. As a key, it differs from all others."""

    def __str__(self) -> str:
        return "1"  # For LIMIT and OFFSET.


class WouldRun(Exception):
    """A statement has passed all checks, and would now be sent to a shard."""


class ImaginedMap(ShardMap, frozen=True, kw_only=True):
    """A real map's tables on the shards `SHARDS`, with keys placed as they are first seen."""

    @classmethod
    def of(cls, real: ShardMap) -> ImaginedMap:
        shards = {name: Shard(name=name, url="imagined://") for name in SHARDS}
        keyspaces = dict.fromkeys(real.keyspaces, even_keyspace(SHARDS))
        changes = {"shards": shards, "keyspaces": keyspaces, "hidden": {}, "job": ""}
        fields: dict[str, Any] = {**asdict(real), **changes}
        return cls(**fields)

    @cached_property
    def placed(self) -> dict[object, str]:
        """The shards of the current statement's keys. Clear it for each statement."""
        return {}

    def shard_for(self, table: Table, value: object) -> str:
        """Give each new key of the statement the next shard in turn, skipping the first.

        The first shard has the unsharded tables, and a key there would hide a statement that needs
        two shards. Skipping it also keeps a list of keys from looking like a statement for every
        shard.
        """
        key = table.keyspace, value if isinstance(value, Placeholder) else table.position(value)
        return self.placed.setdefault(key, SHARDS[1 + len(self.placed) % (len(SHARDS) - 1)])

    def shards_equal(self, table: Table, value: object) -> tuple[str, ...]:
        if isinstance(value, Placeholder):
            return (self.shard_for(table, value),)
        return super().shards_equal(table, value)

    def shards_between(
        self,
        table: Table,
        low: object,  # noqa: ARG002 - any interval may span shards.
        high: object,  # noqa: ARG002 - likewise.
        *,
        excludes_high: bool = False,  # noqa: ARG002 - likewise.
    ) -> tuple[str, ...]:
        return SHARDS[1:] if self._is_in_key_order(table) else SHARDS


class ImaginedShards(Executor):
    """Sends the planner's questions about types to one real shard, and lets nothing else run."""

    def __init__(self, options: Options, real: ShardMap, session: ShardSession) -> None:
        self.map = ImaginedMap.of(real)
        super().__init__(options, cast("MapWatcher", SimpleNamespace(current=self.map)))
        self._session = session
        self.sessions.opener = _would_run

    def read(self, requests: Sequence[api.Request], *, stream: bool = False) -> list[api.Result]:  # noqa: ARG002 - the answers are short.
        """Answer the planner's queries from the real shard, with NULL for unknown parameters."""
        results = []
        for _, sql, parameters in requests:
            result = self._session.execute(sql, _with_nulls(parameters), write=False)
            results.append(api.Result(result.description, list(result.rows)))
        return results


def _would_run(_name: str, _url: str) -> NoReturn:
    """Stands in for opening a shard's session, which happens only to run a statement."""
    raise WouldRun


def _with_nulls(parameters: api.Parameters) -> api.Parameters:
    def known(value: Any) -> Any:
        return None if isinstance(value, Placeholder) else value

    if isinstance(parameters, dict):
        return {name: known(each) for name, each in parameters.items()}
    return parameters and tuple(map(known, parameters))
