"""Reads a PostgreSQL schema from the system catalogs."""

from primacy.sharding.map.model import Column
from primacy.sharding.query.catalog.model import (
    Catalog,
    Fetch,
    ForeignKey,
    Relation,
    UniqueKey,
    is_internal,
)

_USER_SCHEMA = "n.nspname !~ '^(pg_|information_schema$|primacy$|primacy_shard$)'"
_FIRST_USER_OID = 16384

_RELATIONS = f"""
SELECT c.oid, n.nspname, c.relname, pg_table_is_visible(c.oid),
  CASE c.relkind WHEN 'v' THEN pg_get_viewdef(c.oid, true) ELSE '' END,
  CASE WHEN c.relispartition THEN pg_partition_root(c.oid)::oid END
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p', 'v') AND {_USER_SCHEMA} ORDER BY c.oid"""

_COLUMNS = f"""
SELECT attrelid, attname, format_type(atttypid, atttypmod), coalesce(collname, ''), NOT attnotnull,
  pg_get_expr(adbin, adrelid), attgenerated <> '', attidentity <> ''
FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
  LEFT JOIN pg_collation c ON c.oid = attcollation
WHERE attrelid >= {_FIRST_USER_OID} AND attnum > 0 AND NOT attisdropped ORDER BY attrelid, attnum"""

_INDEXES = f"""
SELECT indrelid, c.relname, pg_get_indexdef(indexrelid) || CASE WHEN indisvalid THEN '' ELSE
  ' INVALID' END, indisprimary, indisunique OR indisexclusion,
  ARRAY(SELECT attname::text FROM generate_series(0, indnkeyatts - 1) n
    JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[n])
    WHERE (attcollation = indcollation[n]
        OR (SELECT collisdeterministic FROM pg_collation WHERE oid = indcollation[n]))
      AND NOT EXISTS (SELECT FROM pg_constraint JOIN pg_operator o ON o.oid = conexclop[n + 1]
        WHERE conindid = indexrelid AND oprname <> '=') ORDER BY n)
FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid >= {_FIRST_USER_OID}"""

_CONSTRAINTS = """
SELECT conrelid, conname, pg_get_constraintdef(oid), confrelid,
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY(conkey)
    ORDER BY array_position(conkey, attnum)),
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = confrelid AND attnum = ANY(confkey)
    ORDER BY array_position(confkey, attnum)),
  confupdtype IN ('c', 'n', 'd') OR confdeltype IN ('n', 'd')
FROM pg_constraint WHERE contype IN ('f', 'c') AND conparentid = 0"""

_TRIGGERS = """
SELECT tgrelid, tgname, pg_get_triggerdef(t.oid), prosrc
FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid WHERE NOT tgisinternal"""

_FUNCTIONS = """
SELECT array_agg(lower(proname)) FILTER (WHERE prokind = 'a'),
  array_agg(lower(proname)) FILTER (WHERE provolatile = 'v'),
  (SELECT CASE WHEN to_jsonb(d) ->> 'datlocprovider' = 'i' THEN 'icu' ELSE datcollate END
    FROM pg_database d WHERE datname = current_database())
FROM pg_proc"""

_OTHER_OBJECTS = f"""
SELECT 'function', proname, p.oid::regprocedure::text,
  coalesce(nullif(prosrc, ''), pg_get_functiondef(p.oid))
FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace WHERE {_USER_SCHEMA} AND prokind <> 'a'
UNION ALL SELECT 'type', typname, t.oid::regtype::text,
  ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)::text
FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace
  WHERE {_USER_SCHEMA} AND typtype IN ('e', 'd', 'r')
UNION ALL SELECT 'relation', relname, c.oid::regclass::text, relkind::text
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE {_USER_SCHEMA} AND relkind IN ('S', 'c', 'm', 'f')
UNION ALL SELECT 'policy', polname, polrelid::regclass || '.' || polname,
  concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) FROM pg_policy
UNION ALL SELECT 'schema', nspname, nspname, '' FROM pg_namespace n WHERE {_USER_SCHEMA}"""


def load(catalog: Catalog, fetch: Fetch) -> None:
    relations = _relations(catalog, fetch)
    _add_constraints(catalog, fetch, relations)
    for oid, name, definition, code in fetch(_TRIGGERS):
        if (relation := relations.get(oid)) and not is_internal(name):
            relation.triggers[name] = code
            catalog.definitions[f"trigger {relation.name}.{name}"] = definition
    [(*functions, catalog.default_collation)] = fetch(_FUNCTIONS)
    catalog.aggregates, catalog.volatile = map(set, functions)
    for kind, name, label, definition in fetch(_OTHER_OBJECTS):
        if not is_internal(name):
            catalog.definitions[f"{kind} {label}"] = definition
            if kind == "function":
                catalog.routines[name.lower()] = (
                    f"{catalog.routines.get(name.lower(), '')}\n{definition}"
                )


def _relations(catalog: Catalog, fetch: Fetch) -> dict[int, Relation]:
    relations: dict[int, Relation] = {}
    rows = [row for row in fetch(_RELATIONS) if not is_internal(row[2])]
    names = {row[0]: f"{row[1]}.{row[2]}".removeprefix("public.") for row in rows}
    for oid, schema, name, is_visible, view, root in rows:
        relations[oid] = Relation(
            names[oid], view=(view or "").rstrip(";"), parent=names.get(root, "")
        )
        catalog.add(relations[oid], name, schema, "" if is_visible else schema)
    for oid, name, declared, collation, is_nullable, default, is_generated, is_identity in fetch(
        _COLUMNS
    ):
        if oid in relations:
            is_auto = is_identity or (default or "").startswith("nextval(")
            relations[oid].columns.append(
                Column(name, declared, collation, is_nullable, default, is_generated, is_auto)
            )
    for each in relations.values():
        catalog.definitions[f"{'view' if each.view else 'table'} {each.name}"] = each.view or repr(
            each.columns
        )
    return relations


def _add_constraints(catalog: Catalog, fetch: Fetch, relations: dict[int, Relation]) -> None:
    for oid, name, definition, is_primary, is_unique, columns in fetch(_INDEXES):
        if relation := relations.get(oid):
            catalog.definitions[f"index {relation.name}.{name}"] = definition
            if is_primary:
                relation.primary_key = tuple(columns)
            if is_unique:
                relation.unique_keys.append(UniqueKey(name, tuple(columns)))
    for oid, name, definition, parent, ours, theirs, changes in fetch(_CONSTRAINTS):
        if relation := relations.get(oid):
            catalog.definitions[f"constraint {relation.name}.{name}"] = definition
            if parent in relations:
                relation.foreign_keys.append(
                    ForeignKey(tuple(ours), relations[parent].name, tuple(theirs), changes)
                )
