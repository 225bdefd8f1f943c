"""Declares which rows a routine, trigger or policy uses, where the planner cannot tell.

The planner refuses stored code that might use rows of another shard. With `primacy shard function`,
the user promises that it does not, for example because one parameter is the shard key of all the
rows that it uses. Each shard keeps these *declarations* in its own database, and they are read as
part of the catalog.
"""

from dataclasses import replace
from functools import partial

from primacy.errors import AlreadyDone, Rejected
from primacy.sharding.admin.schema import record_schema
from primacy.sharding.admin.tables import NAME_CHARACTERS_MAX, find_table
from primacy.sharding.control import Control, require_idle
from primacy.sharding.guards import schema_locked
from primacy.sharding.guards.declarations import store_declarations
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import RoutineDeclaration


def declare_routine(
    wanted: RoutineDeclaration, control: Control, *, withdraw: bool = False
) -> RoutineDeclaration:
    """Record the declaration on all shards, or remove the one of that name. Safe to repeat."""
    # Declarations are kept by the bare name: `public."Total"` becomes `total`.
    name = wanted.name.replace('"', "").rpartition(".")[2].lower()
    if not 0 < len(name) <= NAME_CHARACTERS_MAX or not name.isprintable():
        hint = f"Use up to {NAME_CHARACTERS_MAX} characters."
        raise Rejected("the function's name is not valid", hint=hint)
    wanted = replace(wanted, name=name, parameter=wanted.parameter.lower())
    control.require_no_ddl()
    with schema_locked(control):
        require_idle(control.map)
        catalog = control.catalog(control.map.first_shard)
        declarations = dict(catalog.declarations)
        if not withdraw:
            declarations[name] = wanted = _checked(wanted, control, catalog)
        elif declarations.pop(name, None) is None:
            raise AlreadyDone(f"{name} is not declared")
        for shard in reversed(control.map.shards):  # Routers read the first shard's.
            session = control.session(shard)
            control.retry(partial(store_declarations, session, declarations.values()))
        record_schema(control)
    return wanted


def _checked(wanted: RoutineDeclaration, control: Control, catalog: Catalog) -> RoutineDeclaration:
    """Check the declaration's table and parameter, and return it with the map's table name.

    A declaration without a table needs no check.
    """
    if not wanted.table:
        return wanted
    table = find_table(control.map, catalog, wanted.table)
    if not table.is_sharded:
        hint = "Declare it first with `primacy shard table`."
        raise Rejected(f"{table.name} is not a sharded table", hint=hint)
    if wanted.parameter and control.map.engine == "sqlite":
        raise Rejected("SQLite has no stored functions", hint="Use --per-row for a trigger.")
    # Each overload of the function has its own list of parameter names.
    for names in catalog.parameters.get(wanted.name, ()) if wanted.parameter else ():
        if wanted.position(names) is None:
            raise Rejected(
                f"{wanted.name} has no parameter {wanted.parameter!r}",
                hint=f"Give a position from 1, or one of: {', '.join(filter(None, names))}.",
            )
    return replace(wanted, table=table.name)


def list_declarations(control: Control) -> list[RoutineDeclaration]:
    declarations = control.catalog(control.map.first_shard).declarations
    return [declarations[name] for name in sorted(declarations)]
