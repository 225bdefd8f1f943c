"""Guards that are triggers, and SQLite's own. Its server enforces more than a trigger could."""

from primacy.sharding.guards.base import Guards, Kind, guard_name
from primacy.sharding.query.catalog.model import Relation


def guard_message(table: str, kind: Kind) -> str:
    """The text of the error, which needs no quoting and fits into MySQL's 128 characters."""
    return kind.message.format("".join(each if each.isalnum() else "_" for each in table[:48]))


class TriggerGuards(Guards):
    _triggers: str
    """A query for the table and the name of every trigger."""

    def existing(self) -> dict[tuple[str, str], str]:
        return {
            (table, name): f"DROP TRIGGER IF EXISTS {self.session.quote(name)}"
            for table, name in self.session.query(self._triggers)
            if name.startswith(tuple(kind.prefix for kind in Kind))
        }

    def _trigger(self, name: str, event: str, relation: Relation, body: str) -> str:
        table = self.session.quote(relation.name)
        return f"CREATE TRIGGER {name} BEFORE {event} ON {table} FOR EACH ROW {body}"


class SqliteGuards(TriggerGuards):
    _triggers = "SELECT tbl_name, name FROM sqlite_schema WHERE type = 'trigger'"

    def objects(self, relation: Relation, kind: Kind) -> dict[str, str]:
        name = guard_name(relation, kind)
        if kind is Kind.ABSENT:
            body = f"BEGIN SELECT RAISE(ABORT, '{guard_message(relation.name, kind)}'); END"
            return {name: self._trigger(name, "INSERT", relation, body)}
        # It only marks the table. No such column exists, so it never fires and costs nothing.
        return {name: self._trigger(name, f"UPDATE OF {name}", relation, "BEGIN SELECT 1; END")}
