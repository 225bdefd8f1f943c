"""Reads the tables and views of a PostgreSQL schema, at a cost that follows what has changed.

Printing a definition is slow and waits for the lock of its table. A process therefore remembers the
relations that it has read, each with a stamp of its rows in the system catalogs, and reads again
only those whose stamps differ. Definitions also contain the names of other objects, so a rename
makes it read everything.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from primacy.sharding.map.model import Column
from primacy.sharding.query.catalog.model import (
    Catalog,
    Fetch,
    ForeignKey,
    Relation,
    SchemaChanged,
    UniqueKey,
    is_internal,
)
from primacy.sharding.sessions.qualified import qualified

USER_SCHEMA = "n.nspname !~ '^(pg_|information_schema$|primacy$|primacy_shard$)'"
FIRST_USER_OID = 16384
REMEMBERED_SCHEMAS_MAX = 32

_POINT_OF_VIEW = """
SELECT concat_ws(' ', pg_postmaster_start_time(), inet_server_port(), oid, current_schemas(true),
  ARRAY(SELECT current_setting(name) FROM unnest('{DateStyle, IntervalStyle, TimeZone, bytea_output,
    extra_float_digits, quote_all_identifiers, standard_conforming_strings}'::text[]) name))
FROM pg_database WHERE datname = current_database()"""
"""The database, and the settings on which the text of a definition depends."""

_NAMES = f"""
SELECT oid::text, oid::regclass::text FROM pg_class
  WHERE oid >= {FIRST_USER_OID} AND relkind <> ALL ('{{i,I,t}}') AND relnamespace <> ALL (
    SELECT oid FROM pg_namespace n WHERE NOT {USER_SCHEMA})
UNION ALL SELECT concat(attrelid, '.', attnum), attname::text FROM pg_attribute
  JOIN pg_class c ON c.oid = attrelid WHERE relkind = ANY ('{{c,m,f}}') AND attnum > 0
UNION ALL SELECT oid::text, oid::regtype::text FROM pg_type
  WHERE oid >= {FIRST_USER_OID} AND typrelid = 0 AND typcategory <> 'A'
UNION ALL SELECT oid::text, oid::regprocedure::text FROM pg_proc
  WHERE oid >= {FIRST_USER_OID} AND pronamespace <> ALL (
    SELECT oid FROM pg_namespace n WHERE NOT {USER_SCHEMA})
UNION ALL SELECT oid::text, oid::regoperator::text FROM pg_operator WHERE oid >= {FIRST_USER_OID}
UNION ALL SELECT oid::text, oid::regcollation::text FROM pg_collation WHERE oid >= {FIRST_USER_OID}
UNION ALL SELECT oid::text, oid::regconfig::text FROM pg_ts_config WHERE oid >= {FIRST_USER_OID}
UNION ALL SELECT oid::text, opcname::text FROM pg_opclass WHERE oid >= {FIRST_USER_OID}
UNION ALL SELECT oid::text, nspname::text FROM pg_namespace
UNION ALL SELECT oid::text, enumlabel::text FROM pg_enum"""

_STAMPS = f"""
SELECT relation, sum(hashtidextended(place, creator::text::bigint))::text FROM (
  SELECT oid, ctid, xmin FROM pg_class
  UNION ALL SELECT attrelid, ctid, xmin FROM pg_attribute WHERE attnum > 0
  UNION ALL SELECT adrelid, ctid, xmin FROM pg_attrdef
  UNION ALL SELECT conrelid, ctid, xmin FROM pg_constraint
  UNION ALL SELECT polrelid, ctid, xmin FROM pg_policy
  UNION ALL SELECT ev_class, ctid, xmin FROM pg_rewrite
  UNION ALL SELECT indrelid, ctid, xmin FROM pg_index
  UNION ALL SELECT indrelid, c.ctid, c.xmin FROM pg_index JOIN pg_class c ON c.oid = indexrelid
  UNION ALL SELECT tgrelid, ctid, xmin FROM pg_trigger WHERE NOT tgisinternal
  UNION ALL SELECT tgrelid, p.ctid, p.xmin FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
    WHERE NOT tgisinternal AND NOT starts_with(tgname, '_primacy_')
  UNION ALL SELECT ev_class, c.ctid, c.xmin FROM pg_rewrite r
    JOIN pg_depend ON (classid, objid) = (r.tableoid, r.oid) JOIN pg_class c ON c.oid = refobjid
    WHERE ev_class >= {FIRST_USER_OID}
) version (relation, place, creator) WHERE relation >= {FIRST_USER_OID} AND relation = ANY (
  SELECT oid FROM pg_class WHERE relkind = ANY ('{{r,p,v}}')) GROUP BY relation"""
"""A changed row has another place or creator. The stamp of a view includes its tables."""

_RELATIONS = f"""
SELECT c.oid, n.nspname, c.relname, pg_table_is_visible(c.oid),
  CASE WHEN c.relispartition THEN pg_partition_root(c.oid)::oid END, parents,
  c.oid = ANY (
    SELECT objid FROM pg_depend WHERE deptype = 'e' AND classid = 'pg_class'::regclass::oid),
  c.relrowsecurity, CASE WHEN c.relkind = 'v' AND NOT EXISTS (
    SELECT FROM pg_options_to_table(c.reloptions)
    WHERE CASE WHEN option_name = 'security_invoker' THEN option_value::boolean END)
  THEN pg_get_userbyid(c.relowner)::text ELSE '' END
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace LEFT JOIN (
  SELECT inhrelid, array_agg(inhparent ORDER BY inhseqno) parents FROM pg_inherits GROUP BY inhrelid
) inheriting ON inhrelid = c.oid
WHERE c.relkind = ANY ('{{r,p,v}}') AND {USER_SCHEMA} ORDER BY c.oid"""

# In the following queries, %s stands for the relations to read. Printing a definition opens its
# table, which fails if that is being dropped, as the tables of a move can be at any time.
_VIEWS = """
SELECT oid, pg_get_viewdef(oid, true) FROM pg_class WHERE relkind = 'v' AND oid = ANY (%s)"""

_COLUMNS = """
SELECT attrelid, attnum, attname, format_type(atttypid, atttypmod), coalesce(collname, ''),
  NOT attnotnull, pg_get_expr(adbin, adrelid), attgenerated <> '', attidentity <> ''
FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
  LEFT JOIN pg_collation c ON c.oid = attcollation
WHERE attrelid = ANY (%s) AND attnum > 0 AND NOT attisdropped ORDER BY attrelid, attnum"""

# The planner expects 1,000 rows of generate_series() and 10 of unnest(). That higher cost, or the
# cost of a subquery for each index, would make the server spend seconds compiling these queries.
_INDEXES = """
SELECT indrelid, c.relname, pg_get_indexdef(indexrelid) || CASE WHEN indisvalid THEN '' ELSE
  ' INVALID' END, indisprimary, indisunique OR indisexclusion, coalesce(compared.names, '{}')
FROM pg_index JOIN pg_class c ON c.oid = indexrelid LEFT JOIN (
  SELECT indexrelid AS index_oid, array_agg(attname::text ORDER BY n) AS names
  FROM pg_index CROSS JOIN unnest(indkey::int2[]) WITH ORDINALITY k (number, n)
    JOIN pg_attribute ON (attrelid, attnum) = (indrelid, number)
    LEFT JOIN pg_collation l ON l.oid = indcollation[n - 1]
    LEFT JOIN pg_constraint ON conindid = indexrelid AND contype <> 'f'
    LEFT JOIN pg_operator o ON o.oid = conexclop[n]
  WHERE indrelid = ANY (%s) AND n <= indnkeyatts
    AND (attcollation = indcollation[n - 1] OR collisdeterministic)
    AND (oprname IS NULL OR oprname = '=') GROUP BY indexrelid
) compared ON index_oid = indexrelid WHERE indrelid = ANY (%s)"""

_CONSTRAINTS = """
SELECT conrelid, conname, pg_get_constraintdef(oid), confrelid,
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY(conkey)
    ORDER BY array_position(conkey, attnum)),
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = confrelid AND attnum = ANY(confkey)
    ORDER BY array_position(confkey, attnum)),
  confupdtype = ANY ('{c,n,d}') OR confdeltype = ANY ('{n,d}'), confdeltype = 'c'
FROM pg_constraint WHERE contype = ANY ('{f,c}') AND conparentid = 0
  AND conrelid = ANY (%s)"""

_TRIGGERS = """
SELECT tgrelid, tgname, pg_get_triggerdef(t.oid), prosrc, lower(proname)
FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid WHERE NOT tgisinternal
  AND tgrelid = ANY (%s) AND NOT starts_with(tgname, '_primacy_')"""

_POLICIES = """
SELECT polrelid, polname::text, polrelid::regclass::text, pg_get_expr(polqual, polrelid),
  pg_get_expr(polwithcheck, polrelid) FROM pg_policy WHERE polrelid = ANY (%s)"""

_RULES = """
SELECT ev_class, rulename, substring(pg_get_ruledef(oid) FROM ' DO .*')
FROM pg_rewrite WHERE ev_class = ANY (%s) AND ev_type <> '1'"""


@dataclass
class _Entry:
    """Once it has been read, it is shared by all catalogs of the process and must not change."""

    stamp: object
    relation: Relation
    definitions: dict[str, str] = field(default_factory=dict)
    column_names: dict[int, str] = field(default_factory=dict)


_remembered: dict[str, tuple[dict[str, str], dict[int, _Entry]]] = {}
"""By point of view, the names of all objects and the relations, each under its OID."""


def add_relations(catalog: Catalog, fetch: Fetch) -> None:
    """The stamps are read first, so a concurrent change leaves an entry with an outdated one."""
    [(point_of_view,)] = fetch(qualified(_POINT_OF_VIEW))
    old_names, known = _remembered.get(point_of_view, ({}, {}))
    names: dict[str, str] = {row[0]: row[1] for row in fetch(qualified(_NAMES))}
    stamps: dict[int, str] = {row[0]: row[1] for row in fetch(qualified(_STAMPS))}
    rows = {row[0]: row for row in fetch(qualified(_RELATIONS)) if not is_internal(row[2])}
    if _has_renames(old_names, names):
        known = {}
    entries = _updated(fetch, rows, stamps, known)
    changed = (oid for oid in known.keys() & entries.keys() if entries[oid] is not known[oid])
    if any(_has_renames(known[oid].column_names, entries[oid].column_names) for oid in changed):
        entries = _updated(fetch, rows, stamps, {})
    _remembered.pop(point_of_view, None)
    _remembered[point_of_view] = names, entries
    for oldest in list(_remembered)[:-REMEMBERED_SCHEMAS_MAX]:
        _remembered.pop(oldest, None)
    for oid, (_, schema, name, is_visible, *_) in rows.items():
        catalog.add(entries[oid].relation, name, schema, "" if is_visible else schema)
        catalog.definitions |= entries[oid].definitions


def _has_renames(old: dict[Any, str], new: dict[Any, str]) -> bool:
    return any(new.get(key, name) != name for key, name in old.items())


def _updated(
    fetch: Fetch, rows: dict[int, Sequence[Any]], stamps: dict[int, str], known: dict[int, _Entry]
) -> dict[int, _Entry]:
    names = {oid: f"{row[1]}.{row[2]}".removeprefix("public.") for oid, row in rows.items()}
    changed = {}
    for oid, row in rows.items():
        # A relation that was created after the stamps were read gets one that nothing equals.
        stamp = stamps.get(oid) or object(), row
        if oid not in known or known[oid].stamp != stamp:
            root, parents, is_of_extension, has_row_security, view_owner = row[4:]
            relation = Relation(
                names[oid],
                parent=names.get(root, ""),
                inherits=[names[each] for each in parents or () if each in names],
                is_of_extension=is_of_extension,
                oid=oid,
                has_row_security=has_row_security,
                view_owner=view_owner,
            )
            changed[oid] = _Entry(stamp, relation)
    if changed:
        restricted = _restricted(fetch, changed)
        _add_columns(restricted, changed)
        _add_constraints(restricted, changed, names)
        _add_code(restricted, changed)
    return {oid: changed.get(oid) or known[oid] for oid in rows}


def _restricted(fetch: Fetch, oids: Collection[int]) -> Fetch:
    array = f"'{{{','.join(map(str, oids))}}}'::pg_catalog.oid[]"
    return lambda sql: fetch(qualified(sql).replace("%s", array))


def _add_columns(fetch: Fetch, entries: dict[int, _Entry]) -> None:
    for oid, view in fetch(_VIEWS):
        relation = entries[oid].relation
        if view is None:
            raise SchemaChanged(f"the view {relation.name} has been dropped or replaced")
        relation.view = view.rstrip(";")
    for oid, number, name, declared, collation, is_nullable, default, *rest in fetch(_COLUMNS):
        is_generated, is_identity = rest
        is_auto = is_identity or (default or "").startswith("nextval(")
        relation = entries[oid].relation
        relation.columns.append(
            Column(name, declared, collation, is_nullable, default, is_generated, is_auto)
        )
        relation.expressions += f"({default or 'NULL'})::{declared};"
        entries[oid].column_names[number] = name
    for entry in entries.values():
        relation = entry.relation
        label = f"{'view' if relation.view else 'table'} {relation.name}"
        entry.definitions[label] = relation.view or repr(relation.columns)


def _add_constraints(fetch: Fetch, entries: dict[int, _Entry], names: dict[int, str]) -> None:
    for oid, name, definition, is_primary, is_unique, columns in fetch(_INDEXES):
        relation = entries[oid].relation
        entries[oid].definitions[f"index {relation.name}.{name}"] = definition
        if is_primary:
            relation.primary_key = tuple(columns)
        if is_unique:
            relation.unique_keys.append(UniqueKey(name, tuple(columns)))
    for oid, name, definition, parent, ours, theirs, changes, cascades in fetch(_CONSTRAINTS):
        relation = entries[oid].relation
        entries[oid].definitions[f"constraint {relation.name}.{name}"] = definition
        if parent in names:
            columns = tuple(ours), names[parent], tuple(theirs)
            relation.foreign_keys.append(ForeignKey(*columns, changes, changes or cascades))
        elif not parent:
            relation.expressions += f"{definition};"


def _add_code(fetch: Fetch, entries: dict[int, _Entry]) -> None:
    """An object that has just been dropped has no code."""
    for oid, name, definition, code, function in fetch(_TRIGGERS):
        if definition is not None:
            relation = entries[oid].relation
            relation.triggers[name] = code
            relation.trigger_functions[name] = function
            condition = definition.partition(" WHEN ")[2].partition(" EXECUTE ")[0]
            relation.expressions += f"{condition};"
            entries[oid].definitions[f"trigger {relation.name}.{name}"] = definition
    for oid, name, table, *conditions in fetch(_POLICIES):
        given = list(filter(None, conditions))
        if not is_internal(name):
            entries[oid].definitions[f"policy {table}.{name}"] = "".join(given)
        if (relation := entries[oid].relation).has_row_security:
            relation.policies[name] = " AND ".join(f"({each})" for each in given)
    for oid, name, code in fetch(_RULES):
        if code is not None:
            entries[oid].relation.triggers[name] = code
