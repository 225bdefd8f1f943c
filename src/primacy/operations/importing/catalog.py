"""Reads which tables a database has, and a digest that shows any change of its schema."""

from typing import NamedTuple

from psycopg.sql import Identifier

from primacy.operations.importing.servers import NAME, Connection, value

USER_SCHEMAS = "SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'"
RELATIONS = f"""
SELECT c.oid FROM pg_class c WHERE relnamespace IN ({USER_SCHEMAS}) AND NOT EXISTS (
  SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')"""

_HAS_IDENTITY = """
EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indimmediate
  AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> ''
    AND (relreplident = 'f' OR attnum = ANY(indkey))))"""
"""Publishing any other table would make its updates fail on the source, or stop the subscriber."""
_DESCRIPTIONS = f"""
SELECT nspname, relname, relkind::text, pg_table_size(c.oid), relispopulated,
  relkind = 'r' AND relpersistence = 'p' AND {_HAS_IDENTITY},
  EXISTS (SELECT FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid
    WHERE prrelid = c.oid AND pubname = '{NAME}'),
  EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = '{NAME}' AND tgenabled = 'A'),
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0
    AND NOT attisdropped AND attgenerated = '' ORDER BY attname COLLATE "C")
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid IN ({RELATIONS}) AND nspname <> '{NAME}' AND strpos(%s, relkind::text) > 0
ORDER BY c.oid"""

_OF_RELATIONS = {
    "pg_attrdef": "adrelid",
    "pg_trigger": "tgrelid",
    "pg_rewrite": "ev_class",
    "pg_policy": "polrelid",
    "pg_inherits": "inhrelid",
    "pg_sequence": "seqrelid",
}
_OF_SCHEMAS = {
    "pg_namespace": "oid",
    "pg_proc": "pronamespace",
    "pg_type": "typnamespace",
    "pg_constraint": "connamespace",
    "pg_operator": "oprnamespace",
    "pg_collation": "collnamespace",
    "pg_statistic_ext": "stxnamespace",
}
_VERSIONS = (
    *(f"{name} WHERE {key} IN (TABLE relations)" for name, key in _OF_RELATIONS.items()),
    *(f"{name} WHERE {key} IN ({USER_SCHEMAS})" for name, key in _OF_SCHEMAS.items()),
    "pg_attribute WHERE attnum > 0 AND attrelid IN (TABLE relations)",
    *("pg_enum", "pg_extension", "pg_default_acl", "pg_cast"),
)
"""The version of a row counts, since `ALTER COLUMN ... USING` changes data and no definition."""
_DIGEST = f"""
WITH relations AS MATERIALIZED (
  SELECT oid FROM pg_class WHERE oid IN ({RELATIONS}) AND relkind NOT IN ('i', 'I'))
SELECT count(*) || '/' || coalesce(sum(hashtextextended(line COLLATE "C", 0)), 0) FROM (
  SELECT concat_ws(' ', oid, relname, relnamespace, relowner, relacl, relpersistence, relreplident,
    relrowsecurity, relforcerowsecurity, reloptions) FROM pg_class WHERE oid IN (TABLE relations)
  UNION ALL SELECT concat_ws(' ', indrelid, indkey, indisunique, indisreplident) FROM pg_index
    WHERE indrelid IN (TABLE relations) AND indisvalid
  UNION ALL SELECT r.xmin || ' ' || prrelid FROM pg_publication_rel r
    JOIN pg_publication p ON p.oid = prpubid WHERE pubname = '{NAME}'
  UNION ALL SELECT xmin::text FROM pg_publication WHERE pubname = '{NAME}'
  {" ".join(f"UNION ALL SELECT xmin::text FROM {each}" for each in _VERSIONS)}) AS lines (line)"""


class Relation(NamedTuple):
    schema: str
    name: str
    kind: str
    size_bytes: int
    is_populated: bool
    can_be_published: bool
    is_published: bool
    has_gate: bool
    columns: list[str]
    """Without generated ones, and in the order of their names, which a dump keeps."""

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    @property
    def sql(self) -> Identifier:
        return Identifier(self.schema, self.name)


def relations(server: Connection, kinds: str) -> list[Relation]:
    """Return the users' relations whose `relkind` is among `kinds`, oldest first."""
    return [Relation(*row) for row in server.execute(_DESCRIPTIONS, [kinds])]


def schema_digest(server: Connection) -> str:
    return str(value(server, _DIGEST))
