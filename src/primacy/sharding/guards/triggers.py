"""Guards that are triggers, which refuse inserts.

A *guard* keeps an unsharded table from being used on a shard that does not hold its rows. The
SQLite server also refuses every other statement on a table that has one.
"""

from primacy.sharding.guards.base import Guards, guard_name
from primacy.sharding.query.catalog.model import Relation
from primacy.sqlwire.shards import GUARD_MESSAGE, GUARD_PREFIX


def guard_message(table: str) -> str:
    """The text of the error, with nothing in it that would need quoting."""
    return GUARD_MESSAGE.format("".join(each if each.isalnum() else "_" for each in table[:48]))


class TriggerGuards(Guards):
    _triggers: str
    """A query for the table and the name of every trigger."""
    _action: str
    """The trigger's body, with braces in place of the error message."""

    def existing(self) -> dict[tuple[str, str], str]:
        return {
            (table, name): f"DROP TRIGGER IF EXISTS {self.session.quote(name)}"
            for table, name in self.session.query(self._triggers)
            if name.startswith(GUARD_PREFIX)
        }

    def create(self, relation: Relation) -> str:
        return (
            f"CREATE TRIGGER {guard_name(relation)} BEFORE INSERT"
            f" ON {self.session.quote(relation.name)} FOR EACH ROW"
            f" {self._action.format(guard_message(relation.name))}"
        )


class SqliteGuards(TriggerGuards):
    _triggers = "SELECT tbl_name, name FROM sqlite_schema WHERE type = 'trigger'"
    _action = "BEGIN SELECT RAISE(ABORT, '{}'); END"
