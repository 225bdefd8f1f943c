"""Reads the shards' types when a session needs to translate their OIDs.

Each shard has its own OIDs for user-defined types, and clients know only those of the first shard.
`oids.py` does the translation. The types are cached in the schema that sessions share.
"""

from collections.abc import Callable, Iterable

from primacy.gateway.postgresql import oids
from primacy.gateway.postgresql.oids import Types, UnknownType
from primacy.gateway.postgresql.planning import Planner
from primacy.gateway.postgresql.values import Parameter
from primacy.sharding.sessions import Result
from primacy.sharding.sessions.group import SessionGroup


class Translator:
    """Call `between` before a statement whose parameters may be translated in other threads."""

    def __init__(
        self, planner: Planner, sessions: SessionGroup, ask: Callable[[str, str], Result]
    ) -> None:
        """`ask` runs a query on a shard."""
        self._planner = planner
        self._sessions = sessions
        self._ask = ask
        self._read: dict[str, Types] = {}
        """The types that the current statement has read, by shard."""

    def between(self, source: str, target: str, used: Iterable[int]) -> tuple[Types, Types]:
        """Return the types of two shards, read again if they lack any OID in `used` of `source`."""
        pair = self._types_of(source), self._types_of(target)
        try:
            for each in used:
                pair[0].oid_in(pair[1], each)
        except UnknownType:  # It may have been created on the shards directly.
            self._read.clear()
            self._planner.schema().types.clear()
            return self._types_of(source), self._types_of(target)
        return pair

    def for_shard(self, shard: str, parameter: Parameter) -> Parameter:
        """Return a client's parameter with this shard's OIDs, also inside a binary value."""
        if not oids.may_differ(parameter.type):
            return parameter
        first, own = self._types_of(self._sessions.map.first_shard), self._types_of(shard)
        data = parameter.data
        if data and parameter.format:
            data = first.value_in(own, parameter.type, data)
        return Parameter(first.oid_in(own, parameter.type), data, parameter.format)

    def end_statement(self) -> None:
        self._read.clear()

    def _types_of(self, shard: str) -> Types:
        types = self._read.get(shard) or self._planner.schema().types.get(shard)
        if types is None:
            types = Types(self._ask(shard, oids.QUERY).rows)
            self._planner.writable_schema().types[shard] = self._read[shard] = types
        return types
