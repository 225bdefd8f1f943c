"""Refuses to prepare an XA transaction on whose locks a replica could wait for ever.

A replica searches a table without a key for each changed row. If it meets a row that a prepared
transaction has locked, it never reaches the commit that would release it.

The server answers no question between XA END and XA PREPARE, so the tables are examined before the
former, and the verdict is kept for the latter.
"""

from collections.abc import Iterable

from primacy.routing.mysql_hazards.verdicts import Server, lacks_key, worded
from primacy.sqlwire.table_names import TableName

TABLES_MAX = 1000

Action = str | TableName
"""A write to this table, or the verb of an XA statement in lower case."""


class XaWatch:
    def __init__(self) -> None:
        self.written: frozenset[TableName] | None = None
        """The open transaction's tables that may lack a key. It is None outside a transaction."""
        self._keyed: set[TableName] = set()
        self._blocking: frozenset[TableName] = frozenset()

    def _follow(self, actions: Iterable[Action]) -> dict[str, frozenset[TableName] | None]:
        """Return `written` as it is at each verb, and under an empty key as it is at the end."""
        written, at = self.written, dict[str, frozenset[TableName] | None]()
        for each in actions:
            if isinstance(each, str):
                at[each] = (at.get(each) or frozenset()) | (written or frozenset())
                if each in ("start", "begin"):
                    written = written or frozenset()
                elif each in ("prepare", "commit", "rollback"):
                    written = None
            elif written is not None and each not in self._keyed and len(written) < TABLES_MAX:
                written |= {each}
        return at | {"": written}

    def on_sent(self, actions: Iterable[Action]) -> None:
        self.written = self._follow(actions)[""]

    def needs_review(self, actions: Iterable[Action]) -> bool:
        at = self._follow(actions)
        return bool(at.get("end") or self._blocking.intersection(at.get("prepare") or ()))

    async def refusal(self, actions: list[Action], server: Server) -> str:
        if ended := self._follow(actions).get("end"):
            self._blocking = frozenset(
                [it for it in sorted(ended) if await self._blocks(it, server)]
            )
        if not (tables := self._blocking.intersection(self._follow(actions).get("prepare") or ())):
            return ""
        return worded(
            f"{min(tables)} has no primary key, so the replicas could wait for this prepared"
            " transaction for ever. Roll it back and give the table a primary key, or use"
            " XA COMMIT ... ONE PHASE."
        )

    async def _blocks(self, table: TableName, server: Server) -> bool:
        """Whether it has no key, and another writer can avoid the rows that a replica would meet.

        Under REPEATABLE READ, that takes another index than the one that the replica chooses.
        """
        if not await lacks_key(table, server):
            if len(self._keyed) < TABLES_MAX:
                self._keyed.add(table)
            return False
        prefix = "tx" if server.syntax.engine == "mariadb" else "transaction"
        if await server.rows(f"SELECT 1 FROM DUAL WHERE @@{prefix}_isolation LIKE 'READ%' LIMIT 1"):
            return True
        indexes = await server.rows(f"SHOW INDEX FROM {table.quoted} WHERE Seq_in_index = 1")
        return len(indexes or ()) > 1
