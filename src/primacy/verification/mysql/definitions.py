"""Hashes the definitions of schemas, tables, views, stored programs and accounts.

They are read from `information_schema`, because the text of `SHOW CREATE TABLE` depends on how a
table was created, which differs on a replica after `CREATE TABLE ... SELECT`.

On MariaDB, a view is hashed without its columns, because describing those can call its functions.
"""

from contextlib import ExitStack
from hashlib import sha256

from primacy.verification.model import Key, Range, TableName, key_of, values_of
from primacy.verification.mysql.session import Session

Name = tuple[str, str, str]
"""The kind of an object, its schema or host, and its name."""

LOCAL_SCHEMAS = (
    *("information_schema", "performance_schema", "mysql", "sys"),
    *("primacy", "primacy_site"),
)
"""Each server writes these by itself, at least in part."""

_OBJECTS = tuple(
    f"SELECT '{kind}', {schema}, {name} FROM information_schema.{view} WHERE {schema} NOT IN %s"
    for kind, view, schema, name in (
        ("schema", "SCHEMATA", "SCHEMA_NAME", "''"),
        ("table", "TABLES", "TABLE_SCHEMA", "TABLE_NAME"),
        ("routine", "ROUTINES", "ROUTINE_SCHEMA", "ROUTINE_NAME"),
        ("event", "EVENTS", "EVENT_SCHEMA", "EVENT_NAME"),
    )
)
_ACCOUNTS = """
SELECT 'account', Host, User FROM mysql.user
WHERE LEFT(User, 8) <> 'primacy_' AND LEFT(User, 6) <> 'mysql.' AND User <> 'mariadb.sys'"""

_TABLE = "TABLE_SCHEMA = %s AND TABLE_NAME = %s"
_IS_TABLE = f"SELECT 1 FROM information_schema.TABLES WHERE {_TABLE} AND TABLE_TYPE <> 'VIEW'"
_CONSTRAINT = "CONSTRAINT_SCHEMA = %s AND TABLE_NAME = %s"
_PROGRAM = "DEFINER SQL_MODE"
_SOURCES: dict[str, tuple[tuple[str, str, str], ...]] = {
    "schema": (("SCHEMATA", "SCHEMA_NAME = %s AND '' = %s", "DEFAULT_COLLATION_NAME"),),
    "table": (
        ("TABLES", _TABLE, "TABLE_TYPE ENGINE TABLE_COLLATION TABLE_COMMENT"),
        (
            "COLUMNS",
            _TABLE,
            "COLUMN_NAME ORDINAL_POSITION COLUMN_DEFAULT IS_NULLABLE COLUMN_TYPE COLLATION_NAME"
            " EXTRA COLUMN_COMMENT GENERATION_EXPRESSION SRS_ID",
        ),
        (
            "STATISTICS",
            _TABLE,
            "INDEX_NAME NON_UNIQUE SEQ_IN_INDEX COLUMN_NAME COLLATION SUB_PART INDEX_TYPE"
            " IS_VISIBLE IGNORED EXPRESSION",
        ),
        ("TABLE_CONSTRAINTS", _TABLE, "CONSTRAINT_NAME CONSTRAINT_TYPE ENFORCED"),
        (
            "KEY_COLUMN_USAGE",
            _TABLE,
            "CONSTRAINT_NAME COLUMN_NAME ORDINAL_POSITION REFERENCED_TABLE_SCHEMA"
            " REFERENCED_TABLE_NAME REFERENCED_COLUMN_NAME",
        ),
        ("REFERENTIAL_CONSTRAINTS", _CONSTRAINT, "CONSTRAINT_NAME UPDATE_RULE DELETE_RULE"),
        (
            "PARTITIONS",
            _TABLE,
            "PARTITION_NAME SUBPARTITION_NAME PARTITION_METHOD PARTITION_EXPRESSION"
            " SUBPARTITION_METHOD SUBPARTITION_EXPRESSION PARTITION_DESCRIPTION",
        ),
        ("VIEWS", _TABLE, "VIEW_DEFINITION CHECK_OPTION DEFINER SECURITY_TYPE"),
        (
            "TRIGGERS",
            "EVENT_OBJECT_SCHEMA = %s AND EVENT_OBJECT_TABLE = %s",
            "TRIGGER_NAME EVENT_MANIPULATION ACTION_ORDER ACTION_STATEMENT ACTION_TIMING"
            f" {_PROGRAM}",
        ),
    ),
    "routine": (
        (
            "ROUTINES",
            "ROUTINE_SCHEMA = %s AND ROUTINE_NAME = %s",
            "ROUTINE_TYPE DTD_IDENTIFIER ROUTINE_DEFINITION IS_DETERMINISTIC SQL_DATA_ACCESS"
            f" SECURITY_TYPE ROUTINE_COMMENT {_PROGRAM}",
        ),
        (
            "PARAMETERS",
            "SPECIFIC_SCHEMA = %s AND SPECIFIC_NAME = %s",
            "ROUTINE_TYPE ORDINAL_POSITION PARAMETER_MODE PARAMETER_NAME DTD_IDENTIFIER",
        ),
    ),
    "event": (  # A replica has every event disabled.
        (
            "EVENTS",
            "EVENT_SCHEMA = %s AND EVENT_NAME = %s",
            f"EVENT_DEFINITION EVENT_TYPE INTERVAL_VALUE INTERVAL_FIELD ON_COMPLETION {_PROGRAM}",
        ),
    ),
}
"""For each kind: a view, the condition for one object, and the columns that replication keeps."""

_MARIADB_CHECKS = (
    f"SELECT CONSTRAINT_NAME, CHECK_CLAUSE FROM information_schema.CHECK_CONSTRAINTS"
    f" WHERE {_CONSTRAINT}"
)
_MYSQL_CHECKS = (
    "SELECT CONSTRAINT_NAME, CHECK_CLAUSE FROM information_schema.TABLE_CONSTRAINTS"
    " JOIN information_schema.CHECK_CONSTRAINTS USING (CONSTRAINT_SCHEMA, CONSTRAINT_NAME)"
    f" WHERE {_TABLE} AND CONSTRAINT_TYPE = 'CHECK'"
)
_GRANT_TABLES = ("user", "db", "tables_priv", "columns_priv", "procs_priv", "proxies_priv")
_LOCAL_GRANT_COLUMNS = ("TIMESTAMP", "GRANTOR", "PASSWORD_LAST_CHANGED", "ACCOUNT_LOCKED")
"""The agent locks an account on the primary alone if it acknowledges without being a node."""


def names_in(session: Session, within: Range) -> list[Name]:
    """List the objects of a range in order."""
    listed = [row for query in _OBJECTS for row in session.rows(query, LOCAL_SCHEMAS)]
    names = {(kind, _text(a), _text(b)) for kind, a, b in (*listed, *session.rows(_ACCOUNTS))}
    after, until = (key and values_of(key) for key in (within.after, within.until))
    return sorted(
        name for name in names if (not after or name > after) and (not until or name <= until)
    )


def boundary(session: Session, within: Range, units: int) -> Key | None:
    names = names_in(session, within)
    return key_of(names[units - 1]) if len(names) > units else None


def shown(name: Name) -> str:
    kind, outer, inner = name
    if kind == "account":
        return f"account {inner!r}@{outer!r}"
    return f"{kind} {outer}.{inner}" if inner else f"{kind} {outer}"


def hash_of(session: Session, name: Name) -> str:
    kind, *where = name
    parts: list[list[object]] = []
    if kind == "account":
        parts += _account(session, *where)
    for view, condition, columns in _SOURCES.get(kind, ()):
        # Some other columns of these two would open a view. Elsewhere, a server may lack a column.
        outputs = ", ".join(columns.split()) if view in ("TABLES", "VIEWS") else "*"
        with ExitStack() as stack:
            if view == "COLUMNS" and session.is_mariadb:
                stack.enter_context(session.freezing(TableName("", *where)))
                if not session.rows(_IS_TABLE, *where):
                    continue
            rows = session.named_rows(
                f"SELECT {outputs} FROM information_schema.{view} WHERE {condition}", *where
            )
        parts.append([[row.get(column) for column in columns.split()] for row in rows])
    if kind == "table":
        checks = _MARIADB_CHECKS if session.is_mariadb else _MYSQL_CHECKS
        parts.append(list(session.rows(checks, *where)))
    return sha256(ascii([sorted(map(ascii, rows)) for rows in parts]).encode()).hexdigest()[:16]


def _account(session: Session, host: str, user: str) -> list[list[object]]:
    by_owner = "WHERE Host = %s AND User = %s"
    sources = [f"{table} {by_owner}" for table in _GRANT_TABLES]
    if session.is_mariadb:
        sources.append(f"roles_mapping {by_owner}")
    else:
        sources += [f"global_grants {by_owner}", f"default_roles {by_owner}"]
        sources.append("role_edges WHERE TO_HOST = %s AND TO_USER = %s")
    return [
        [
            [value for column, value in row.items() if column not in _LOCAL_GRANT_COLUMNS]
            for row in session.named_rows(f"SELECT * FROM mysql.{source}", host, user)
        ]
        for source in sources
    ]


def _text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value
