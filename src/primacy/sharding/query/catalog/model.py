"""A shard's schema, in the same form for all engines.

Each engine's module in this package fills a `Catalog`. The planner uses it to resolve names, and to
find the stored code that a statement can run. It says nothing about where rows are, which is the
shard map's part.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.model import INTERNAL_PREFIX, Column, Table
from primacy.sharding.query.sql.lexer import fold_ascii, name_key

Fetch = Callable[[str], Iterable[Sequence[Any]]]
"""Runs a query on a shard, and returns its rows."""

ROUTINES_TABLE = f"{INTERNAL_PREFIX}routines"
"""The table that has a row for each `RoutineDeclaration`."""


class SchemaChanged(Exception):
    """An object was dropped while the catalog was being read."""


@dataclass(frozen=True)
class UniqueKey:
    name: str
    columns: tuple[str, ...]
    """The columns that it compares whole and under their own collation."""


@dataclass(frozen=True)
class ForeignKey:
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    """Empty for the parent's primary key."""
    changes_child: bool = False
    """Whether a referential action can assign to `columns`."""
    has_action: bool = field(default=False, repr=False)
    """Whether a change of the parent can change or delete rows of the child."""


@dataclass(frozen=True)
class RoutineDeclaration:
    """What the user has declared about a routine, a trigger or a policy."""

    name: str
    table: str = ""
    """It uses one key of this table and those co-located with it. If empty, no sharded table."""
    parameter: str = ""
    """The parameter that holds the key. If empty, it is the key of the row that it runs for."""

    def position(self, parameters: list[str]) -> int | None:
        """The index of the key among a routine's parameters."""
        if self.parameter.isdecimal():
            return index if 0 <= (index := int(self.parameter) - 1) < len(parameters) else None
        return parameters.index(self.parameter) if self.parameter in parameters else None


@dataclass
class Relation:
    """A table or view."""

    name: str
    columns: list[Column] = field(default_factory=list)
    primary_key: tuple[str, ...] = ()
    unique_keys: list[UniqueKey] = field(default_factory=list)
    foreign_keys: list[ForeignKey] = field(default_factory=list)
    triggers: dict[str, str] = field(default_factory=dict)
    """The code that each trigger runs."""
    view: str = ""
    """The query of a view. It is empty for a table, and a space if the user may not see it."""
    parent: str = ""
    """The table of which this is a partition."""
    invisible: set[str] = field(default_factory=set)
    """The columns that `*` leaves out."""
    on_update: dict[str, str] = field(default_factory=dict)
    """The ON UPDATE expressions of MySQL columns."""
    json_columns: set[str] = field(default_factory=set)
    """MariaDB's JSON columns, whose type is given as text."""
    trigger_functions: dict[str, str] = field(default_factory=dict)
    """On PostgreSQL, the name of each trigger's function."""
    policies: dict[str, str] = field(default_factory=dict)
    """The conditions of each row security policy."""
    expressions: str = ""
    """The defaults, checks and other expressions that a write evaluates."""
    inherits: list[str] = field(default_factory=list)
    """On PostgreSQL, the tables from which it inherits or of which it is a direct partition."""
    is_of_extension: bool = False
    """Whether a PostgreSQL extension has created it, and so filled it on every shard."""
    has_row_security: bool = field(default=False, compare=False)
    view_owner: str = field(default="", compare=False)
    """On PostgreSQL, the role whose policies apply inside a view, unless that is the caller."""
    oid: int = field(default=0, compare=False)
    """On PostgreSQL, a number that renaming does not change."""

    @property
    def visible_columns(self) -> list[Column]:
        return [each for each in self.columns if each.name not in self.invisible]

    @cached_property
    def map_table(self) -> Table:
        """The table as the shard map records it. Use it only once it has been read completely."""
        return Table(name=self.name, columns=tuple(self.columns), primary_key=self.primary_key)


@dataclass
class Catalog:
    engine: str
    relations: dict[str, Relation] = field(default_factory=dict)
    """By the name that the shard map uses."""
    definitions: dict[str, str] = field(default_factory=dict)
    """A comparable description of every object, under a label such as "index by_name"."""
    aggregates: set[str] = field(default_factory=set)
    volatile: set[str] = field(default_factory=set)
    """The functions that may return another value on every call."""
    stable: set[str] = field(default_factory=set)
    """On PostgreSQL, those whose value can depend on the session, the server or the time."""
    routines: dict[str, str] = field(default_factory=dict)
    """The code of the application's functions and procedures."""
    unreadable: dict[str, str] = field(default_factory=dict)
    """For the routines whose code cannot be examined, the reason."""
    parameters: dict[str, list[list[str]]] = field(default_factory=dict)
    """For each routine and each of its overloads, the names of the arguments in a call."""
    assigning: set[str] = field(default_factory=set)
    """The procedures that have OUT or INOUT parameters."""
    implicit: set[str] = field(default_factory=set)
    """The names in `routines` whose code runs without call syntax, such as that of a domain."""
    operators: list[tuple[str, str]] = field(default_factory=list)
    """The application's operators, each with the name of its function."""
    materialized: dict[str, str] = field(default_factory=dict)
    """The queries of materialized views that were there before the database was sharded."""
    type_defaults: dict[str, str] = field(default_factory=dict)
    """The defaults of PostgreSQL's domains."""
    declarations: dict[str, RoutineDeclaration] = field(default_factory=dict)
    default_collation: str = ""
    database: str = ""
    """On MariaDB and MySQL, its name. The code of other databases is not examined."""
    foreign_views: set[tuple[str, str]] = field(default_factory=set)
    """The views of those other databases, by database and name."""
    sees_triggers: bool = True
    """Whether the user has the privilege to see all triggers."""
    foreign_syntax: str = field(default="", compare=False)
    """A setting of the session under which the server reads statements unlike the planner."""
    has_summer_time: bool = field(default=False, compare=False)
    """On MariaDB and MySQL, whether the session's time zone may repeat an hour."""
    _paths: dict[tuple[str, str], Relation] = field(default_factory=dict)
    """The relations by schema and name, as a statement may write them."""

    def add(self, relation: Relation, name: str, *schemas: str) -> None:
        """Register a relation under `name` in each schema. "" stands for an unqualified name."""
        self.relations[relation.name] = relation
        for schema in schemas:
            self._paths[self._path(schema, name)] = relation

    def include(self, other: Catalog) -> None:
        """Add the relations and definitions of another catalog."""
        self.relations |= other.relations
        self.definitions |= other.definitions
        self._paths |= other._paths

    def declare(self, rows: Iterable[Sequence[Any]]) -> None:
        self.declarations = {row[0]: RoutineDeclaration(*row) for row in rows}

    def find(self, schema: str, name: str) -> Relation | None:
        return self._paths.get(self._path(schema, name))

    def candidates(self, schema: str, name: str) -> list[Relation]:
        """The relations that a name may denote in a routine, which has its own search path."""
        if schema and (relation := self.find(schema, name)):
            return [relation]
        return [] if schema else self._by_bare_name.get(self._path("", name)[1], [])

    @cached_property
    def _by_bare_name(self) -> dict[str, list[Relation]]:
        relations: dict[str, dict[str, Relation]] = {}
        for (_, name), relation in self._paths.items():
            relations.setdefault(name, {})[relation.name] = relation
        return {name: list(each.values()) for name, each in relations.items()}

    @cached_property
    def mentions_notify(self) -> bool:
        """A quick test that spares most statements the search for notifications."""
        triggers = (code for each in self.relations.values() for code in each.triggers.values())
        return any("notify" in code.lower() for code in (*self.routines.values(), *triggers))

    def changed_with(self, relation: Relation) -> list[Relation]:
        """A table, and the partitions and children whose rows a write to it can change."""
        reached = {relation.name: relation}
        pending = [relation]
        while pending:
            for child in self._dependents.get(pending.pop().name, ()):
                if child.name not in reached:
                    reached[child.name] = child
                    pending.append(child)
        return list(reached.values())

    @cached_property
    def _dependents(self) -> dict[str, list[Relation]]:
        """By table name, the tables that inherit from it or have a referential action on it."""
        children: dict[str, list[Relation]] = {}
        for child in self.relations.values():
            # Use the catalog's name for each parent, or the key's own spelling if it is unknown.
            parents = (self.find("", k.parent) or k for k in child.foreign_keys if k.has_action)
            names = [each.name if isinstance(each, Relation) else each.parent for each in parents]
            for name in (*child.inherits, *names):
                children.setdefault(name, []).append(child)
        return children

    def column(self, relation: Relation, name: str) -> Column | None:
        key = name_key(name, self.engine)
        return next((c for c in relation.columns if name_key(c.name, self.engine) == key), None)

    def default_of(self, column: Column) -> str:
        return column.default or self.type_defaults.get(column.type, "")

    def map_tables(self) -> list[Table]:
        """The tables as the shard map records them, without views and partitions."""
        return [
            each.map_table for each in self.relations.values() if not (each.view or each.parent)
        ]

    def _path(self, schema: str, name: str) -> tuple[str, str]:
        if DIALECTS[self.engine].ignores_table_name_case:
            return fold_ascii(schema), fold_ascii(name)
        return schema, name


def is_internal(name: str) -> bool:
    return name.startswith("_primacy_")
