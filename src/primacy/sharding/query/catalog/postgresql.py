"""Reads a PostgreSQL schema from the system catalogs.

`postgresql_relations.py` reads the tables and views. This module adds all other code that a
statement can run, so that the planner can check which tables it uses. The planner does not resolve
types, so the code of all routines with one name is joined. A domain's checks and a type's casts
count as a routine with the type's name.
"""

from primacy.sharding.query.catalog.model import ROUTINES_TABLE, Catalog, Fetch, is_internal
from primacy.sharding.query.catalog.postgresql_relations import (
    FIRST_USER_OID,
    USER_SCHEMA,
    add_relations,
)
from primacy.sharding.sessions.qualified import qualified

_FUNCTIONS = f"""
SELECT array_agg(lower(proname)) FILTER (WHERE prokind = 'a'),
  array_agg(lower(proname)) FILTER (WHERE provolatile = 'v'),
  array_agg(lower(proname)) FILTER (WHERE provolatile = 's'),
  (SELECT CASE WHEN to_jsonb(d) ->> 'datlocprovider' = 'i' THEN 'icu' ELSE datcollate END
    FROM pg_database d WHERE datname = current_database()),
  to_regclass('primacy_shard.{ROUTINES_TABLE}') IS NOT NULL
FROM pg_proc"""
"""The aggregate, volatile and stable functions, the collation, and whether declarations exist."""

# Compiled functions of extensions are taken to use no tables, except those in analysis/code.py.
_ROUTINES = f"""
SELECT lower(proname),
  CASE WHEN prokind = 'a' THEN (SELECT concat(aggtransfn, '(), ', aggfinalfn, '()')
      FROM pg_aggregate WHERE aggfnoid = p.oid)
    WHEN lanname <> ALL ('{{sql,plpgsql}}') THEN ''
    ELSE concat(coalesce(pg_get_function_sqlbody(p.oid), prosrc), E'\\n;',
      pg_get_expr(proargdefaults, 0)) END,
  CASE WHEN lanname <> ALL ('{{sql,plpgsql,internal}}') AND NOT (lanname = 'c' AND EXISTS (
    SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e')))
    THEN lanname END,
  ARRAY(SELECT lower(coalesce(proargnames[n], ''))
    FROM unnest(coalesce(proallargtypes, proargtypes::oid[])) WITH ORDINALITY a (type, n)
    WHERE prokind = 'p' OR coalesce(proargmodes[n], 'i') = ANY ('{{i,b,v}}') ORDER BY n),
  EXISTS (SELECT FROM pg_type t WHERE t.oid = proargtypes[0] AND typtype = 'c'),
  prokind = 'p' AND proargmodes && '{{o,b}}'
FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace JOIN pg_language l ON l.oid = prolang
WHERE p.oid >= {FIRST_USER_OID} AND {USER_SCHEMA}"""
"""One row for each of the application's routines. `_add_code` names the columns."""

_OTHER_CODE = f"""
SELECT 'name', lower(typname), pg_get_constraintdef(c.oid)
FROM pg_constraint c JOIN pg_type t ON t.oid = contypid WHERE t.oid >= {FIRST_USER_OID}
UNION ALL SELECT 'name', lower(typname), castfunc::regproc || '()'
FROM pg_cast JOIN pg_type t ON t.oid = ANY (ARRAY[castsource, casttarget])
WHERE t.oid >= {FIRST_USER_OID} AND castfunc >= {FIRST_USER_OID}
UNION ALL SELECT 'name', lower(typname), typdefault
FROM pg_type WHERE oid >= {FIRST_USER_OID} AND typdefault IS NOT NULL
UNION ALL SELECT 'default', format_type(oid, NULL), pg_get_expr(typdefaultbin, 0)
FROM pg_type WHERE oid >= {FIRST_USER_OID} AND typdefaultbin IS NOT NULL
UNION ALL SELECT 'materialized', lower(relname), pg_get_viewdef(oid)
FROM pg_class WHERE relkind = 'm'
UNION ALL SELECT 'operator', oprname, lower(proname)
FROM pg_operator JOIN pg_proc p ON p.oid = oprcode WHERE p.oid >= {FIRST_USER_OID}
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))
"""
"""The kind, name and code of what runs without a call: types, materialized views and operators."""

_OTHER_OBJECTS = f"""
SELECT 'function', proname, p.oid::regprocedure::text,
  CASE WHEN prosrc = '' THEN pg_get_functiondef(p.oid) ELSE prosrc END
FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace WHERE {USER_SCHEMA} AND prokind <> 'a'
UNION ALL SELECT 'type', typname, t.oid::regtype::text,
  ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)::text
FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace
  WHERE {USER_SCHEMA} AND typtype = ANY ('{{e,d,r}}')
UNION ALL SELECT 'schema', nspname, nspname, '' FROM pg_namespace n WHERE {USER_SCHEMA}"""
"""The kind, name, label and definition of the objects that are compared between shards."""


def load(catalog: Catalog, fetch: Fetch) -> None:
    add_relations(catalog, fetch)
    _add_other_objects(catalog, lambda sql: fetch(qualified(sql)))


def _add_other_objects(catalog: Catalog, fetch: Fetch) -> None:
    [(*functions, catalog.default_collation, has_declarations)] = fetch(_FUNCTIONS)
    catalog.aggregates, catalog.volatile, catalog.stable = map(set, functions)
    if has_declarations:
        catalog.declare(fetch(f"SELECT * FROM primacy_shard.{ROUTINES_TABLE}"))
    for kind, name, label, definition in fetch(_OTHER_OBJECTS):
        if not is_internal(name):
            catalog.definitions[f"{kind} {label}"] = definition
    _add_code(catalog, fetch)


def _add_code(catalog: Catalog, fetch: Fetch) -> None:
    """Add the rows of `_ROUTINES` and `_OTHER_CODE`.

    `language` is set only if the routine's code cannot be examined. `takes_row` says that its first
    parameter has a composite type, and `assigns` that it is a procedure with OUT parameters.
    """

    def add(name: str, code: str) -> None:
        catalog.routines[name] = f"{catalog.routines.get(name, '')};\n{code}\n"

    for name, code, language, parameters, takes_row, assigns in fetch(_ROUTINES):
        add(name, code)
        catalog.parameters.setdefault(name, []).append(parameters)
        if language:
            catalog.unreadable[name] = f"is written in {language}"
        catalog.assigning.update([name] if assigns else [])
        if takes_row:  # It can be called as if it were a column.
            catalog.implicit.add(name)
    # An object that has just been dropped has no code.
    for kind, name, code in (row for row in fetch(_OTHER_CODE) if None not in row):
        if kind == "operator":
            catalog.operators.append((name, code))
        elif kind == "default":
            catalog.type_defaults[name] = code
        elif kind == "materialized":
            catalog.materialized[name] = code
        else:
            add(name, code)
            catalog.implicit.add(name)
