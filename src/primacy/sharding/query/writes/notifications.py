"""Finds PostgreSQL's notifications, which cannot be part of a prepared transaction.

A statement that does nothing but notify becomes a `Notification`, which the client holds back until
the commit.
"""

from dataclasses import dataclass

from primacy.sharding.query.analysis.code import reach
from primacy.sharding.query.catalog.model import Catalog
from primacy.sharding.query.sql.lexer import find, split_list, top_level


@dataclass(frozen=True, slots=True)
class Notification:
    statement: str
    """NOTIFY, or the query for the channel and the payload of pg_notify()."""
    column: str = ""
    """The name of the result of pg_notify(), as SQL."""
    has_rows: bool = False
    """Whether it notifies once for each row of a FROM or WHERE clause."""


def may_notify(catalog: Catalog, text: str) -> bool:
    """Whether the statement, or a routine or trigger that it reaches, can notify."""
    if not (catalog.mentions_notify or "notify" in text.lower()):
        return False
    uses = reach(catalog, text)
    return "pg_notify" in uses.calls or "NOTIFY" in uses.commands


def notification_of(text: str) -> Notification | None:
    """Recognize a query whose only result is a call of pg_notify()."""
    # `SELECT pg_notify(a, b) AS n` has five parts, since the parentheses are one group.
    parts = top_level(text, "postgresql")
    if [each.keyword or each.text for each in parts[1:3]] == ["PG_CATALOG", "."]:
        del parts[1:3]
    end = find(parts, "FROM", "WHERE")
    rest = text[parts[end].start :] if end < len(parts) else ""
    if "notify" in rest.lower() or find(parts, "UNION", "INTERSECT", "EXCEPT") < len(parts):
        return None
    del parts[end:]
    outline = [each.keyword or each.kind for each in parts]
    has_alias = len(parts) == 5 and outline[3] == "AS"
    if outline[:3] != ["SELECT", "PG_NOTIFY", "group"] or not (len(parts) == 3 or has_alias):
        return None
    arguments = split_list(parts[2].text[1:-1], "postgresql")
    if len(arguments) != 2 or "notify(" in parts[2].text.lower():
        return None
    query = f"SELECT {', '.join(f'({each})::pg_catalog.text' for each in arguments)} {rest}"
    return Notification(query, parts[4].text if has_alias else "pg_notify", bool(rest))
