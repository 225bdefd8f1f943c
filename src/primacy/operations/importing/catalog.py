"""Reads which relations a database has, and whether its catalogs have changed.

The schemas and extensions that the user has excluded from the import are settings of the
connection, so that every query which is built on `USER_SCHEMAS`, `RELATIONS` or `EXTENSIONS` skips
them. `NAME` is the prefix of those settings, and the name of the import's own schema and triggers.
"""

from collections.abc import Sequence
from typing import NamedTuple

from psycopg.sql import SQL, Identifier

from primacy.operations.importing.servers import NAME, Connection, column, composed

# The oids of the schemas to import: all but PostgreSQL's, the import's own and the excluded ones.
USER_SCHEMAS = f"""
SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$|{NAME}$)'
  AND nspname <> ALL (current_setting('{NAME}.schemas')::name[])"""
EXTENSIONS = f"""
SELECT * FROM pg_extension WHERE extname <> ALL (current_setting('{NAME}.extensions')::name[])"""
# The oids of the relations in those schemas, except the ones that belong to an extension.
RELATIONS = f"""
SELECT c.oid FROM pg_class c WHERE relnamespace IN ({USER_SCHEMAS}) AND NOT EXISTS (
  SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')"""

_HAS_IDENTITY = """
EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indimmediate
  AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> ''
    AND (relreplident = 'f' OR attnum = ANY(indkey))))"""
"""Whether the table `c` has an index by which logical replication can identify its rows. Publishing
any other table would make its updates fail on the source, or stop the subscriber."""
OWNER_CAN_APPLY = """
relkind = 'r' AND relpersistence = 'p'
AND NOT (relrowsecurity AND relforcerowsecurity
  AND relowner NOT IN (SELECT oid FROM pg_roles WHERE rolbypassrls))
AND NOT EXISTS (SELECT FROM (SELECT (aclexplode(relacl)).* UNION ALL
    SELECT (aclexplode(attacl)).* FROM pg_attribute WHERE attrelid = c.oid) AS grants
  WHERE NOT has_table_privilege(relowner, c.oid, privilege_type))"""
"""A subscription writes as the table's owner, who must be able to do all that other roles can."""
_COLUMNS = """
ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0
  AND NOT attisdropped AND attgenerated = '' ORDER BY attname COLLATE "C")"""
# Its columns are the fields of `Relation`, in order.
_DESCRIPTIONS = f"""
SELECT nspname, relname, relkind::text, {_COLUMNS}, '', pg_table_size(c.oid), relispopulated,
  {OWNER_CAN_APPLY} AND {_HAS_IDENTITY},
  EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = '{NAME}' AND tgenabled = 'A'),
  relacl IS NULL OR relacl @> acldefault(translate(relkind::text, 'Smp', 'srr')::"char", relowner)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid IN ({RELATIONS}) AND strpos(%s, relkind::text) > 0 ORDER BY c.oid"""

# A FROM clause with the tables whose rows an extension has marked for dumps.
_CONFIGURATION = f"""
({EXTENSIONS}) AS kept, unnest(extconfig, extcondition) AS marked (id, condition)
JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace"""
_CAN_BE_COPIED = """
has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(id, 'SELECT') AND NOT relrowsecurity"""
"""Row security guards rows that confer rights. A job of pg_cron, for example, names its role."""
UNCOPIED_CONFIGURATION = f"""
SELECT id::regclass::text FROM {_CONFIGURATION} WHERE NOT ({_CAN_BE_COPIED})"""
_CATALOGS = """
SELECT relname FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r'
  AND NOT relisshared AND has_table_privilege(oid, 'SELECT')
  AND relname !~ '^pg_(largeobject|statistic$|statistic_ext_data)' ORDER BY 1"""


class Relation(NamedTuple):
    schema: str
    name: str
    kind: str
    """Its `relkind`, such as `r` for a table, `S` for a sequence or `m` for a materialized view."""
    columns: list[str]
    """Without generated ones, and in the order of their names, which a dump keeps."""
    condition: str
    """A clause that selects the rows to copy, such as `WHERE NOT is_standard`."""
    size_bytes: int = 0
    is_populated: bool = True
    can_be_followed: bool = False
    """Whether logical replication can carry its changes."""
    has_gate: bool = False
    """Whether it has the trigger by which the import can stop its writes."""
    has_full_owner: bool = True
    """Whether its owner has kept all its rights."""

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    @property
    def sql(self) -> Identifier:
        return Identifier(self.schema, self.name)


def relations(server: Connection, kinds: str) -> list[Relation]:
    """Return the users' relations whose `relkind` is among `kinds`, oldest first."""
    return [Relation(*row) for row in server.execute(_DESCRIPTIONS, [kinds])]


def configuration_relations(server: Connection) -> list[Relation]:
    """Return the tables and sequences whose contents their extensions have marked for dumps."""
    fields = f"nspname, relname, relkind::text, {_COLUMNS}, condition"
    rows = server.execute(f"SELECT {fields} FROM {_CONFIGURATION} WHERE {_CAN_BE_COPIED}")
    return [Relation(*row) for row in rows]


def leave_out(source: Connection, schemas: Sequence[str], extensions: Sequence[str]) -> None:
    for kind, names in (("schemas", schemas), ("extensions", extensions)):
        query = f"SELECT set_config('{NAME}.{kind}', %s::text[]::text, false)"
        source.execute(query, [list(names)])


def catalog_version(server: Connection) -> object:
    """Return a value that changes whenever a row of any catalog is added, replaced or removed."""
    summary = "(SELECT count(*) || '/' || sum(xmin::text::int8) FROM {})"
    summaries = (composed(summary, name) for name in column(server, _CATALOGS))
    return server.execute(composed("SELECT {}", SQL(", ").join(summaries))).fetchone()
